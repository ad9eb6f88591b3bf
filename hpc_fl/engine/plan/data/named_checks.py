"""Checks that ``{party: dataset}`` means what the user expects: one split on all ranks, and the same ids.

A part is some rows of an underlying data set, as in a ``Subset``. A key is an integer that identifies a
sample: a checksum of what the data set stores for it, together with its index if that is only integers.
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import numpy as np

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.data.loading.forking import in_fork
from hpc_fl.data.loading.seeded import seeded
from hpc_fl.data.local import NamedParties
from hpc_fl.data.pytorch.membership import Part, checksum, parts_of
from hpc_fl.errors import DataError, few

SEED_THE_SPLIT: Final = (
    "If the data are split at random, seed the split alike on all ranks, as in "
    "random_split(..., generator=torch.Generator().manual_seed(0))."
)
_GLANCED_SAMPLES: Final = 8
_SENT_KEYS: Final = 4096
"""Of a larger pool, the ranks compare the uses of about this many samples."""


def splits_differ(named: NamedParties, transport: Transport) -> bool:
    """Return whether the ranks may hold different samples for a party. Every rank must call this."""

    def glance() -> int:
        """Return a checksum of each part's rows, and of the keys of a few evenly spaced samples."""
        datasets = (dataset for by_role in named.datasets.values() for dataset in by_role.values())
        parts = (part for dataset in datasets for part in parts_of(dataset))
        return checksum([(part.rows, part.keys(len(part.rows) // _GLANCED_SAMPLES + 1)) for part in parts])

    return transport.size > 1 and not _all_agree(glance, transport)


def check_overlap(
    named: NamedParties, hosted: Collection[str], transport: Transport, *, private: bool, resumed: bool
) -> tuple[str, ...]:
    """Look for a sample that ranks with different splits use twice, and return notices (collective).

    Only ranks that divide the same samples can prove that. Others may each have loaded their own sites, and
    learn nothing of each other but a checksum.

    Args:
        named: The parties. Those that a function opens are not compared.
        hosted: The names of this rank's parties.
        transport: The ranks that host parties.
        private: The run reports an epsilon, which a sample in two parties would void.
        resumed: The run continues as it began, so an overlap is only a warning.

    Raises:
        DataError: On every rank, if one trains on a sample that another tests on.
    """
    pool = _Pool()
    assumed = " Epsilon assumes that no two parties share a sample." if private else ""
    unproved = (f"from_torch: the ranks' data sets may differ.{assumed} {SEED_THE_SPLIT}",)
    if not _all_agree(partial(pool.fill, named, hosted), transport):
        return unproved

    # All ranks divide the same samples, so a key that two of them use shows an overlap.
    trained = Counter(key for keys in allgather_json(transport, pool.trained) for key in keys)
    tested = Counter(key for keys in allgather_json(transport, pool.tested) for key in keys)
    for keys, problem, is_error in (
        (trained.keys() & tested, "a party trains on samples that another rank tests on", True),
        ({key for key, uses in trained.items() if uses > 1}, "several parties train on one sample", private),
    ):
        # Equal indices prove nothing unless the samples behind them are equal too.
        if keys and _all_agree(partial(pool.contents, sorted(keys)[:_GLANCED_SAMPLES]), transport):
            message = f"from_torch: the ranks have split the data differently, so {problem}. {SEED_THE_SPLIT}"
            if is_error and not resumed:
                raise DataError(message)
            return (f"warning: {message}",)
    return unproved


class _Pool:
    """The samples that this rank divides, and the keys of those that its own parties train and test on."""

    def fill(self, named: NamedParties, hosted: Collection[str]) -> int:
        """Look at all samples, and return a checksum that does not depend on their order or division."""
        uses = Counter[int]()  # How often the data sets of all parties contain each key.
        hosted_keys = {"train": set[int](), "test": set[int]()}
        wholes = {}  # One part for each underlying data set.
        for owner, sets in named.datasets.items():
            for role, dataset in sets.items():
                for part in parts_of(dataset):
                    wholes[id(part.dataset)] = part
                    keys = part.keys()
                    uses.update(keys)
                    # A data set without an owner is shared by all parties.
                    hosted_keys[role].update(keys if owner is None or owner in hosted else ())

        # Copies of a data set, as with and without augmentation, count once.
        copies = {
            tuple(part._replace(rows=np.arange(len(part.dataset))).keys()): part for part in wholes.values()
        }
        counts = Counter(key for keys in copies for key in keys)
        # Keep about ``_SENT_KEYS`` keys, chosen by value so that every rank keeps the same ones.
        step = len(counts) // _SENT_KEYS + 1
        self._places: dict[int, tuple[Part, int]] = {
            key: (part, row)
            for keys, part in copies.items()
            for row, key in enumerate(keys)
            if counts[key] == 1 and key % step == 0  # Equal samples cannot be told apart.
        }

        # A script that itself uses a sample twice means to.
        self.trained = [key for key in hosted_keys["train"] & self._places.keys() if uses[key] == 1]
        self.tested = list(hosted_keys["test"] & self._places.keys())
        return sum(counts.elements())

    def contents(self, keys: Sequence[int]) -> int:
        """Read the samples of ``keys`` that are known only by their index, and return their checksum."""
        places = [(part, row) for part, row in map(self._places.__getitem__, keys) if not part.has_values]
        with seeded(0):
            return in_fork(lambda: checksum([part.dataset[row] for part, row in places])) if places else 0


def _all_agree(probe: Callable[[], Any], transport: Transport) -> bool:
    """Return whether a probe of the user's objects succeeds with one result on all ranks (collective)."""
    result = None
    with suppress(Exception):
        result = probe()
    results = set(allgather_json(transport, result))
    return result is not None and results == {result}


def order_notices(config: Config, given: Sequence[str], names: Sequence[str]) -> tuple[str, ...]:
    """Say if the run's ``names``, by id, are in another order than the ``given`` keys."""
    ids = {name: party for party, name in enumerate(names)}
    given_ids = [ids[name] for name in given if name in ids]
    moved = [party for party, expected in zip(sorted(given_ids), given_ids, strict=True) if party != expected]
    if not moved:
        return ()

    # The notice is a warning if the configuration refers to parties by their ids.
    has_weight_list = isinstance(getattr(config.strategy, "weighting", ""), tuple | list)
    prefix = "warning: " if config.cohort.name == "fixed" or has_weight_list else ""
    return (
        f"{prefix}from_torch numbers the parties by their sorted keys, which is not the "
        f"dictionary's order: {few([f'{names[party]} is party {party}' for party in moved], 4)}. Lists of "
        "weights, fixed cohorts, numbered graph nodes and context.party use these ids. Sort the dictionary, "
        "or use keys that sort as you mean, such as numbers with leading zeros.",
    )
