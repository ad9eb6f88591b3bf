"""Combines the ranks' evaluation sums into the scores of a global model, with or without masks."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.scores import SITE_SCORES
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.training.evaluation.auroc_interval import Census
from hpc_fl.training.evaluation.binary_metrics import Integers
from hpc_fl.training.evaluation.measure import Measure, Sum, Values, ratios, scores_of
from hpc_fl.training.evaluation.scores import PartyScores, Scores
from hpc_fl.training.evaluation.targets import (
    Target,
    TargetRows,
    add_party_areas,
    areas_of,
    exact_scores,
    target_censuses,
    target_record,
)


class ScoreMasking(Protocol):
    """The masks under which sites sum their scores, and the rule for which totals may be formed at all."""

    @property
    def add(self) -> Sum:
        """Sums over the ranks under masks."""

    @property
    def least(self) -> int:
        """The minimum count of people behind a total."""

    def hides_all(self, census: Census) -> bool:
        """Return whether the test samples belong to too few people for any score."""

    def withheld(self, census: Census, targets: Sequence[Target], censuses: Sequence[Census]) -> str | None:
        """Return which scores of all sites together are withheld and why, or None."""

    def scores(self, target: Target, rows: TargetRows, census: Census) -> dict[str, Any]:
        """Return a target's scores over all ranks' rows (collective)."""


@dataclass(eq=False)
class Pooling:
    """Turns each rank's sums into the scores of all ranks. Every rank must make the same calls.

    Attributes:
        measure: Reduces without masks.
        transport: The ranks that evaluate together.
        ledger: Counts the bytes that are sent.
        targets: A table's targets.
        classifies: Whether the task has an accuracy.
        masking: Set if the sites hide their data from each other. No party's scores are then sent.
        census: The test samples of all ranks, once :meth:`count` has run.
        censuses: Those samples by class, for each target.
    """

    measure: Measure
    transport: Transport
    ledger: Ledger
    targets: Sequence[Target]
    classifies: bool
    masking: ScoreMasking | None

    def __post_init__(self) -> None:
        self.add = self.measure.sum if self.masking is None else self.masking.add
        self.census = Census(0, 0)
        self.censuses = list[Census]()

    def count(self, share: PartyStore, people: Integers) -> None:
        """Count the test samples of all ranks, given this rank's and their people."""
        if self.targets or self.masking is not None:
            by_class = target_censuses(self.targets, share.y, people) if self.targets else []
            local_censuses = [Census.of(people), *by_class]
            totals = self.add(np.array(local_censuses)).tolist()
            self.census, *self.censuses = (Census(*counts) for counts in totals)

    @property
    def withheld(self) -> str | None:
        """The overall scores that are withheld, with the reason, or None."""
        if self.masking is None:
            return None
        return self.masking.withheld(self.census, self.targets, self.censuses)

    @property
    def withholds_all(self) -> bool:
        """Whether there is no score of all sites together."""
        return self.masking is not None and self.masking.hides_all(self.census)

    def masked_scores(self, sums: Values, rows: Sequence[TargetRows]) -> Scores:
        """Combine the ranks' sums (3, 2) and their predictions for each target under masks."""
        assert self.masking is not None
        if self.withholds_all:
            return Scores(float("nan"), None, None, withheld=self.withheld)

        target_scores = [
            self.masking.scores(target, predictions, census)
            for target, predictions, census in zip(self.targets, rows, self.censuses, strict=True)
        ]
        loss, accuracy, f1 = scores_of(self.add(sums))
        target_entries = target_record(self.targets, target_scores) or None
        return Scores(loss, accuracy, None, f1=f1, told=target_entries, withheld=self.withheld)

    def open_scores(
        self,
        sums: Values,
        rows: Sequence[TargetRows],
        store: PartyStore,
        table: Values | None,
        parties: Sequence[PartyScores],
    ) -> Scores:
        """Combine the ranks' sums, predictions and parties' scores without masks.

        Args:
            sums: This rank's sums (3, 2).
            rows: Its predictions for each target.
            store: The samples on which its parties were scored.
            table: The sums (B, 3, 2) of those parties that have samples, or None if no party is scored.
            parties: Their scores, if there are targets.
        """
        target_scores = [
            exact_scores(target, predictions, census, self.add)
            for target, predictions, census in zip(self.targets, rows, self.censuses, strict=True)
        ]
        # (B, 2): the sums' row 1, which is the accuracy, or for regression row 0, the loss.
        party_sums = np.zeros((0, 2)) if table is None else table[:, int(self.classifies)]
        total, (accuracies,) = self.measure.together(sums.ravel(), [ratios(party_sums)])
        by_party = None if table is None else self.measure.by_party(store, party_sums)

        # A binary target also gets each party's AUROC.
        if by_party and any(target.positive for target in self.targets):
            hosted_areas = {party.name: areas_of(party.targets) for party in parties}
            areas_by_rank = allgather_site_scores(self.transport, self.ledger, hosted_areas)
            areas = {name: area for rank_areas in areas_by_rank for name, area in rank_areas.items()}
            add_party_areas(target_scores, {name: areas[name] for name in by_party})

        loss, accuracy, f1 = scores_of(total.reshape(sums.shape))
        target_entries = target_record(self.targets, target_scores) or None
        party_accuracy = accuracies if self.classifies else None
        return Scores(loss, accuracy, party_accuracy, f1=f1, by_party=by_party, told=target_entries)


def allgather_site_scores(transport: Transport, ledger: Ledger, value: object) -> list[Any]:
    """Return every rank's JSON ``value``, which is sent without masks, in the order of ranks (collective)."""
    ledger.add("control", (transport.size - 1) * len(json.dumps(value)))
    return allgather_json(declare(transport, SITE_SCORES), value)
