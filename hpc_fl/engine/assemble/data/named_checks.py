"""Checks that ``{party: dataset}`` means what the user expects: one split on all ranks, and the same ids."""

from collections.abc import Sequence
from typing import Final
from zlib import crc32

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.data.local import NamedParties
from hpc_fl.data.pytorch.membership import sample_checksums, subset_checksum
from hpc_fl.errors import DataError, few

SEED_THE_SPLIT: Final = (
    "If the data are split at random, seed the split alike on all ranks, as in "
    "random_split(..., generator=torch.Generator().manual_seed(0))."
)
_GLANCED_SAMPLES: Final = 8
_DISTINCT_SHARE: Final = 0.75


def check_same_split(
    named: NamedParties, transport: Transport, *, private: bool, resumed: bool
) -> tuple[str, ...]:
    """Compare the samples that the ranks give each party, and return warnings. Every rank must call this.

    Args:
        named: The parties. Those that a function opens are not compared.
        transport: The ranks that host parties.
        private: Compare only indices, and nothing that is computed from the samples.
        resumed: The run continues as it began, so a different split is only a warning.

    Raises:
        DataError: On every rank, if the ranks have split the data differently.
    """
    if transport.size == 1:
        return ()
    indices = {
        f"{role} of {owner}": found
        for owner, sets in named.datasets.items()
        for role, dataset in sets.items()
        if (found := subset_checksum(dataset)) is not None
    }
    what, certain, differing = "Subset indices", True, _differing(indices, transport)
    if not differing and not private and _compare_samples(named, transport, _GLANCED_SAMPLES)[0]:
        what, (differing, certain) = "samples", _compare_samples(named, transport, None)
    if not differing:
        return ()
    message = (
        f"from_torch: the ranks have different {what} for {few(differing, 4)}, so parties may overlap and "
        f"train on test samples. {SEED_THE_SPLIT}"
    )
    if certain and not resumed:
        raise DataError(message)
    return (f"warning: {message}",)


def _compare_samples(named: NamedParties, transport: Transport, most: int | None) -> tuple[list[str], bool]:
    """Return the owners whose samples differ between ranks, and whether all ranks divide the same samples.

    Ranks that do not may hold placeholders for each other's parties, which is harmless.
    """
    found = {
        owner: [one for dataset in sets.values() for one in sample_checksums(dataset, most)]
        for owner, sets in named.datasets.items()
    }
    pooled = [one for checksums in found.values() for one in checksums]
    # Checksums that often repeat, such as those of bare labels, do not tell samples apart.
    total = sum(pooled) if len(set(pooled)) >= _DISTINCT_SHARE * len(pooled) else None
    totals = set(allgather_json(transport, total))
    differing = _differing({owner: sum(checksums) for owner, checksums in found.items()}, transport)
    return differing, len(totals) == 1 and None not in totals


def _differing(mine: dict[str, int], transport: Transport) -> list[str]:
    """Return the keys for which two ranks have different values. Ranks that agree send only a checksum."""
    if len(set(allgather_json(transport, crc32(repr(mine).encode())))) == 1:
        return []
    values: dict[str, set[int]] = {}
    for theirs in allgather_json(transport, mine):
        for name, value in theirs.items():
            values.setdefault(name, set()).add(value)
    return [name for name, found in values.items() if len(found) > 1]


def order_warnings(given: Sequence[str], names: Sequence[str]) -> tuple[str, ...]:
    """Return a warning if the run's ``names``, by id, are in another order than the ``given`` keys."""
    ids = {name: party for party, name in enumerate(names)}
    found = [ids[name] for name in given if name in ids]
    moved = [party for party, expected in zip(sorted(found), found, strict=True) if party != expected]
    if not moved:
        return ()
    return (
        "warning: from_torch numbers the parties in the sorted order of their keys, which is not the "
        f"dictionary's order: {few([f'{names[party]} is party {party}' for party in moved], 4)}. Lists of "
        "weights, fixed cohorts, numbered graph nodes and context.party use these ids. Sort the dictionary, "
        "or use keys that sort as you mean, such as numbers with leading zeros.",
    )
