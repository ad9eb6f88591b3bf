"""Compares the sites' data without disclosing them: equal tables, the test set, and the labels' numbering."""

from __future__ import annotations

import json
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl import data
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.parties import BLINDED_FINGERPRINTS, CLASS_FLAGS
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.data.fingerprint import digest, rounded_content
from hpc_fl.data.local import label_offset_warning
from hpc_fl.data.provenance import INFERRED_CLASSES, Provenance
from hpc_fl.engine.plan.data.data_privacy import (
    is_private,
    needs_guarantee,
    require_guarantee,
    unbounded_steps,
)
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.errors import DataError, few
from hpc_fl.privacy.statistics import statistics_sum

_DIGIT_BITS: Final = 8
_COUNT_BITS: Final = 32
_NOT_COMPARED: Final = (
    "warning: the ranks do not check that they read different data and the same data.test, which needs "
    "cryptography on every rank: pip install 'hpc_fl[privacy]'"
)

_CLASSES_OF_SOME_SITE: Final = Provenance(
    across_parties=(f"{INFERRED_CLASSES} (set data.classes, or pass classes to from_arrays or from_torch)",)
)


Metadata = Mapping[str, Any]


class AnySite:
    """Finds out whether any site sets a flag. Under masks, no rank learns which sites do, or how many."""

    def __init__(self, transport: Transport, *, secure: bool) -> None:
        self._sum = statistics_sum(declare(transport, CLASS_FLAGS), secure=secure)
        self.secure = secure

    def __call__(self, flags: Sequence[bool] | NDArray[np.bool_]) -> NDArray[np.bool_]:
        """Return where any rank's flag is set. Every rank must call this with as many flags."""
        # Random factors keep the sum from showing how many sites have set a flag.
        factors = np.frombuffer(secrets.token_bytes(8 * len(flags)), np.int64) if self.secure else 1
        is_set: NDArray[np.bool_] = self._sum(np.asarray(flags, np.int64) * factors) != 0
        return is_set

    def maximum(self, number: int) -> int:
        """Return the largest of the ranks' numbers, found digit by digit. Every rank must call this."""
        largest = 0
        digits = np.arange(1, 1 << _DIGIT_BITS)
        for shift in range(_COUNT_BITS - _DIGIT_BITS, -1, -_DIGIT_BITS):
            # Each flag asks whether a number reaches one value of this digit, from 1 to 255. The count of
            # flags that any rank sets is therefore the digit of the maximum.
            largest += int(self(number >= largest + (digits << shift)).sum()) << shift
        return largest


class SiteComparison:
    """The steps of gathering the parties that only sites need. Every rank must build one."""

    def __init__(
        self, config: Config, local_data: data.LocalData, transport: Transport, before: ResumeInfo
    ) -> None:
        self._config = config
        self._local_data = local_data
        self._transport = transport
        self._before = before
        self._private = is_private(config)
        self._any_site = AnySite(transport, secure=config.exchange.secure is not None)

    def conceal(self, metadata: Metadata) -> Metadata:
        """Return this site's metadata, under secure aggregation without its largest label (collective)."""
        if needs_guarantee(self._config) and not self._before.resumed:
            self._require_declared_classes()
        # A preprocessing names the classes of all sites, so their number shows nothing of this site.
        if not self._any_site.secure or self._local_data.recipe is not None:
            return metadata
        return _with_pooled_classes(
            metadata, max(self._local_data.classes or 0, self._before.classes), self._any_site
        )

    def _require_declared_classes(self) -> None:
        """Refuse the run before any site sends a number of classes that it has read off its labels."""
        steps = self._local_data.provenance.across_parties if self._local_data.parties else ()
        if self._any_site([any(step.startswith(INFERRED_CLASSES) for step in steps)])[0]:
            require_guarantee(self._config, unbounded_steps(self._config, _CLASSES_OF_SOME_SITE, None))

    def compare(self, sites: Sequence[Metadata], parties: Sequence[Metadata], classes: int) -> list[str]:
        """Check the sites' data against each other, and return warnings (collective)."""
        notes = site_warning_notices(sites, self._transport.rank)
        notes += compare_data(self._local_data, sites, parties, self._transport, private=self._private)
        if not self._private and not self._before.resumed:  # Asking again would show who had answered.
            notes += label_offset_notes(self._local_data, classes, self._any_site)
        return notes


def label_offset_notes(local_data: data.LocalData, classes: int, any_site: AnySite) -> list[str]:
    """Warn if some sites number the classes from 0 and others from 1. Every rank must call this."""
    top = classes - 1
    if top < 2:
        return []
    labels = {name: data.labels_of(party) for name, party in local_data.parties.items()}
    from_0, from_1 = (
        [name for name, party_labels in labels.items() if party_labels == [*range(start, start + top)]]
        for start in (0, 1)
    )
    # A party that has both 0 and the top label shows that these really are different classes.
    has_both_ends = any({0, top} <= {*party_labels} for party_labels in labels.values())
    if any_site([bool(from_0), bool(from_1), has_both_ends]).tolist() != [True, True, False]:
        return []
    low, high = (few(names, 4) or "another site" for names in (from_0, from_1))
    return [label_offset_warning(top, low, high)]


def compare_data(
    local_data: data.LocalData,
    sites: Sequence[Metadata],
    parties: Sequence[Metadata],
    transport: Transport,
    *,
    private: bool,
) -> list[str]:
    """Check that the parties' data differ, and that the ranks share one test set. Every rank must call this.

    Args:
        local_data: This rank's data.
        sites: The metadata of all ranks.
        parties: The metadata of all parties, by id.
        transport: The ranks.
        private: Compare the parties' held-out samples, because nothing may depend on their training samples.

    Returns:
        Warnings.

    Raises:
        DataError: If two parties have the same training samples, or the ranks have different test sets.
    """
    # A party without samples to compare, or with random ones, gets a random fingerprint that equals no other.
    sources = [party.held_out if private else party.train for party in local_data.parties.values()]
    fingerprints = [
        ((digest(source) if source else None) or secrets.token_hex()).encode() for source in sources
    ]
    test_content = None if local_data.test is None else rounded_content(local_data.test)
    fingerprints.append(json.dumps(test_content).encode())

    warnings = []
    if transport.size > 1 and all(site["compares"] for site in sites):
        from hpc_fl.privacy.equality import first_equal

        # first[rank][i] locates the first of all fingerprints that equals the rank's i-th one. Equal entries
        # thus mean equal data, and no fingerprint is disclosed.
        first = first_equal(declare(transport, BLINDED_FINGERPRINTS), fingerprints)
        # Each rank's last fingerprint is that of its test set.
        differing_rank = next((rank for rank, places in enumerate(first) if places[-1] != first[0][-1]), 0)
        if differing_rank:
            raise DataError(
                f"{local_data.name}: the held-out set for all is not the same on all ranks: the labels or "
                f"values of rank {differing_rank} differ from those of rank 0"
            )
        keys: dict[str, object] = {party["name"]: first[party["rank"]][party["place"]] for party in parties}
    else:  # Only this rank's own parties can be compared.
        keys = {
            party["name"]: fingerprints[party["place"]]
            for party in parties
            if party["rank"] == transport.rank
        }
        warnings = [_NOT_COMPARED] if transport.size > 1 else []

    names_by_content: dict[object, list[str]] = {}
    for party in parties:
        if party["name"] in keys:
            names_by_content.setdefault((party["samples"], keys[party["name"]]), []).append(party["name"])
    equal = [alike for alike in names_by_content.values() if len(alike) > 1]
    if equal and not private:
        raise DataError(
            f"{local_data.name}: {equal[0][0]} and {equal[0][1]} are the same data. Under data.local each "
            "rank brings its own: give it a path of its own, or leave data.local out"
        )
    return warnings + [
        f"warning: {few(alike)} have the same test samples and equally many training samples. If they read "
        "the same data, epsilon is too small: it counts each sample at one party only"
        for alike in equal
    ]


def site_warning_notices(sites: Sequence[Metadata], rank: int) -> list[str]:
    """Name the other sites that have warnings about their data, whose text stays with them."""
    names = [site["warns"] for site_rank, site in enumerate(sites) if site.get("warns") and site_rank != rank]
    notice = f"warning: {few(names, 8)}: see the warnings in the site's own output and run folder"
    return [notice] if names else []


def _with_pooled_classes(metadata: Metadata, classes: int, any_site: AnySite) -> Metadata:
    """Replace all that shows this site's largest label by what holds for all sites (collective)."""
    # The step that says "the classes were inferred" is replaced by one that any site may have caused. A site
    # without a provenance takes part in the collectives too.
    provenance = metadata["provenance"] and Provenance(**metadata["provenance"])
    steps = provenance.across_parties if provenance else ()
    others = tuple(step for step in steps if not step.startswith(INFERRED_CLASSES))
    inferred = _CLASSES_OF_SOME_SITE.across_parties if any_site([others != steps])[0] else ()
    provenance = provenance and asdict(replace(provenance, across_parties=others + inferred))
    return {**metadata, "classes": any_site.maximum(classes), "provenance": provenance}
