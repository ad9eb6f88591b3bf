"""The result of an evaluation: the scores that all ranks share, and those that stay on this rank."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

import numpy as np

from hpc_fl.training.evaluation.auroc_interval import Census
from hpc_fl.training.evaluation.binary_metrics import BinaryRows, Integers
from hpc_fl.training.evaluation.measure import Spread, Values, scores_of
from hpc_fl.training.evaluation.targets import Target, TargetRows, exact_scores

_NOT_RECORDED: Final = ("told", "party_scores_on", "local", "repeated", "in_unit_range")
_OF_CONSENSUS: Final = ("loss", "accuracy", "f1", "metrics", "consensus_distance")


@dataclass(frozen=True)
class PartyScores:
    """The scores of one hosted party on its own samples.

    Attributes:
        name: The party's name.
        loss: The loss.
        accuracy: The accuracy; None for regression.
        people: The codes of the distinct people among the samples.
        targets: Each target's further scores.
        censuses: Each target's numbers of rows and people.
    """

    name: str
    loss: float
    accuracy: float | None
    people: Integers
    targets: Sequence[Mapping[str, Any]] = ()
    censuses: Sequence[Census] = ()

    @classmethod
    def of(
        cls,
        name: str,
        sums: Values,
        targets: Sequence[Target],
        rows: Sequence[TargetRows],
        people: Integers,
    ) -> PartyScores:
        """Score a party from its sums (3, 2), its predictions for each target, and its samples' people."""
        loss, accuracy, _ = scores_of(sums)
        censuses = [
            Census.of(people, predictions.labels if isinstance(predictions, BinaryRows) else None)
            for predictions in rows
        ]
        distinct_people = np.unique(people)
        target_scores = [*map(exact_scores, targets, rows, censuses)]
        return cls(name, loss, accuracy, distinct_people, target_scores, censuses)


@dataclass(frozen=True)
class LocalScores:
    """The part of an evaluation that was not sent.

    Attributes:
        parties: The scores of the hosted parties that have samples.
        scores_on: Whether those are test samples or training samples.
        targets: The table's targets.
        rows: This rank's predictions for each target, on its part of the test samples.
        censuses: The test samples of all ranks, for each target.
    """

    parties: Sequence[PartyScores]
    scores_on: Literal["train", "test"]
    targets: Sequence[Target] = ()
    rows: Sequence[TargetRows] = ()
    censuses: Sequence[Census] = ()


@dataclass(frozen=True, slots=True)
class Scores:
    """The result of one evaluation.

    If every party has its own model, ``loss`` and ``accuracy`` are those of the consensus model, their mean.

    Attributes:
        loss: The loss on the test samples.
        accuracy: The accuracy on the test samples; None for regression.
        party_accuracy: The spread over parties of each party's accuracy on its own samples.
        consensus_distance: sqrt(1/N sum_i ||x_i - mean||^2). Kong, Lin, Koloskova, Jaggi, Stich: Consensus
            Control for Decentralized Deep Learning, ICML 2021.
        model_accuracy: The spread over parties of their own models' accuracy on the shared test samples.
        model_loss: The same spread for the loss.
        f1: The micro F1 score of a multi-label task.
        by_party: Each named party's accuracy on its own samples, or its loss for regression.
        told: Further scores of a table's targets; see :mod:`hpc_fl.training.evaluation.targets`.
        party_scores_on: Whether the parties' own samples are test samples or training samples.
        metrics: The values of the user's metrics by name.
        withheld: Why scores of all sites together are missing, under secure aggregation.
        withheld_by_party: Why scores of a party are missing, by its name.
        repeated: Whether nothing was summed, because other sites have already evaluated this round.
        local: What only this rank knows, under ``data.local``. The scores above are equal on all ranks.
        estimated: The names of the scores that come from an estimate of the consensus model, if any do.
        own_loss: The test loss of the parties' own models, in a personalised or gossip run.
        own_accuracy: Their test accuracy.
        own_metrics: The values of the user's metrics for them, by name.
        sampled: The names of the parties' scores that come from a fixed sample (``evaluate.samples``).
        validation_loss: The global model's loss on the held-out samples that no party trains on.
        validation_accuracy: Its accuracy on them.
        in_unit_range: Whether all outputs that this rank has scored lie in [0, 1], or None if it has none.
    """

    loss: float
    accuracy: float | None
    party_accuracy: Spread | None
    consensus_distance: float | None = None
    model_accuracy: Spread | None = None
    model_loss: Spread | None = None
    f1: float | None = None
    by_party: Mapping[str, float] | None = None
    told: Mapping[str, Any] | None = None
    party_scores_on: Literal["train", "test"] = "train"
    metrics: Mapping[str, float] | None = None
    withheld: str | None = None
    withheld_by_party: Mapping[str, str] | None = None
    repeated: bool = False
    local: LocalScores | None = field(default=None, compare=False, repr=False)
    estimated: Sequence[str] | None = None
    own_loss: float | None = None
    own_accuracy: float | None = None
    own_metrics: Mapping[str, float] | None = None
    sampled: Sequence[str] | None = None
    in_unit_range: bool | None = field(default=None, compare=False, repr=False)
    validation_loss: float | None = None
    validation_accuracy: float | None = None

    def record(self) -> dict[str, Any]:
        """Return the scores as keys of a metrics record, without those that do not apply."""
        scores = {name: getattr(self, name) for name in self.__slots__ if name not in _NOT_RECORDED}
        return {name: value for name, value in scores.items() if value is not None} | dict(self.told or {})

    def of_own_models(self) -> Scores:
        """Return these scores with the own models' in place of the global model's, for a run without one."""
        assert self.own_loss is not None
        scores = replace(self, loss=self.own_loss, accuracy=self.own_accuracy, metrics=self.own_metrics)
        if self.sampled and "own_loss" in self.sampled:
            return scores.as_sampled([*self.sampled, "loss", "accuracy", "metrics"])
        return scores

    def as_estimate(self) -> Scores:
        """Return these scores with those of the consensus model marked as estimated."""
        return replace(self, estimated=[name for name in _OF_CONSENSUS if getattr(self, name) is not None])

    def as_sampled(self, names: Sequence[str]) -> Scores:
        """Return a copy in which each score in ``names`` that is not None is marked as sampled."""
        return replace(self, sampled=[name for name in names if getattr(self, name) is not None] or None)

    def party_labels(self) -> dict[str, Any]:
        """Return the record keys that say whether the parties' scores are training or test scores."""
        if self.party_accuracy is None:
            return {} if self.by_party is None else {"party_scores_on": self.party_scores_on}
        split = self.party_scores_on
        return {"party_scores_on": split, f"party_{split}_accuracy": self.party_accuracy}
