"""Compares the sites' data without disclosing them: equal tables, the test set, and the labels' numbering."""

from __future__ import annotations

import json
import secrets
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl import data
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.parties import BLINDED_FINGERPRINTS, CLASS_FLAGS
from hpc_fl.comm.transport import Transport
from hpc_fl.data.fingerprint import digest, rounded_content
from hpc_fl.data.local import label_offset_warning
from hpc_fl.errors import DataError, few
from hpc_fl.privacy.statistics import statistics_sum

_DIGIT_BITS: Final = 8
_COUNT_BITS: Final = 32
_NOT_COMPARED: Final = (
    "warning: the ranks do not check that they read different data and the same data.test, which needs "
    "cryptography on every rank: pip install 'hpc_fl[privacy]'"
)

Metadata = Mapping[str, Any]


class AnySite:
    """Finds out whether any site sets a flag. Under masks, no rank learns which sites do, or how many."""

    def __init__(self, transport: Transport, *, secure: bool) -> None:
        self._sum, self.secure = statistics_sum(declare(transport, CLASS_FLAGS), secure=secure), secure

    def __call__(self, flags: Sequence[bool] | NDArray[np.bool_]) -> NDArray[np.bool_]:
        """Return where any rank's flag is set. Every rank must call this with as many flags."""
        words = np.frombuffer(secrets.token_bytes(8 * len(flags)), np.int64) if self.secure else 1
        found: NDArray[np.bool_] = self._sum(np.asarray(flags, np.int64) * words) != 0
        return found

    def maximum(self, number: int) -> int:
        """Return the largest of the ranks' numbers, found digit by digit. Every rank must call this."""
        found, digits = 0, np.arange(1, 1 << _DIGIT_BITS)
        for shift in range(_COUNT_BITS - _DIGIT_BITS, -1, -_DIGIT_BITS):
            found += int(self(number >= found + (digits << shift)).sum()) << shift
        return found


def label_offset_notes(mine: data.LocalData, classes: int, any_site: AnySite) -> list[str]:
    """Warn if some sites number the classes from 0 and others from 1. Every rank must call this."""
    top = classes - 1
    if top < 2:
        return []
    labels = {name: data.labels_of(party) for name, party in mine.parties.items()}
    from_0, from_1 = (
        [name for name, found in labels.items() if found == [*range(start, start + top)]] for start in (0, 1)
    )
    spans = any({0, top} <= {*found} for found in labels.values())
    if any_site([bool(from_0), bool(from_1), spans]).tolist() != [True, True, False]:
        return []
    low, high = (few(names, 4) or "another site" for names in (from_0, from_1))
    return [label_offset_warning(top, low, high)]


def can_compare() -> bool:
    """Return whether this rank can take part in private equality tests."""
    return find_spec("cryptography") is not None


def compare_data(
    mine: data.LocalData,
    sites: Sequence[Metadata],
    parties: Sequence[Metadata],
    transport: Transport,
    *,
    private: bool,
) -> list[str]:
    """Check that the parties' data differ, and that the ranks share one test set. Every rank must call this.

    Args:
        mine: This rank's data.
        sites: The metadata of all ranks.
        parties: The metadata of all parties, by id.
        transport: The ranks.
        private: Compare the parties' held-out samples, because nothing may depend on their training samples.

    Returns:
        Warnings.

    Raises:
        DataError: If two parties have the same training samples, or the ranks have different test sets.
    """
    sources = [party.held_out if private else party.train for party in mine.parties.values()]
    values = [((digest(one) if one else None) or secrets.token_hex()).encode() for one in sources]
    values.append(json.dumps(None if mine.test is None else rounded_content(mine.test)).encode())
    warnings = []
    if transport.size > 1 and all(site["compares"] for site in sites):
        from hpc_fl.privacy.equality import first_equal

        first = first_equal(declare(transport, BLINDED_FINGERPRINTS), values)
        if other := next((rank for rank, places in enumerate(first) if places[-1] != first[0][-1]), 0):
            raise DataError(
                f"{mine.name}: the held-out set for all is not the same on all ranks: the labels or values "
                f"of rank {other} differ from those of rank 0"
            )
        keys: dict[str, object] = {one["name"]: first[one["rank"]][one["place"]] for one in parties}
    else:
        keys = {one["name"]: values[one["place"]] for one in parties if one["rank"] == transport.rank}
        warnings = [_NOT_COMPARED] * (transport.size > 1)
    names: dict[object, list[str]] = {}
    for party in parties:
        if party["name"] in keys:
            names.setdefault((party["samples"], keys[party["name"]]), []).append(party["name"])
    equal = [alike for alike in names.values() if len(alike) > 1]
    if equal and not private:
        raise DataError(
            f"{mine.name}: {equal[0][0]} and {equal[0][1]} are the same data. Under data.local each rank "
            "brings its own: give it a path of its own, or leave data.local out"
        )
    return warnings + [
        f"warning: {few(alike)} have the same test samples and equally many training samples. If they read "
        "the same data, epsilon is too small: it counts each sample at one party only"
        for alike in equal
    ]


def site_warning_notices(sites: Sequence[Metadata], rank: int) -> list[str]:
    """Name the other sites that have warnings about their data, whose text stays with them."""
    names = [site["warns"] for at, site in enumerate(sites) if site.get("warns") and at != rank]
    return [f"warning: {few(names, 8)}: see the warnings in the site's own output and run folder"] * bool(
        names
    )


def has_warnings(notes: Sequence[str]) -> bool:
    """Return whether any note is a warning."""
    return any("warning: " in note for note in notes)
