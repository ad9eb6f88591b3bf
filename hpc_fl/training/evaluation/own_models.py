"""Scores the models that the parties really hold, as opposed to their mean, on test samples."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from math import isfinite, isnan

import numpy as np
from torch import Tensor

from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import HpcFlError
from hpc_fl.training.evaluation.measure import Measure, download_sums, scores_of
from hpc_fl.training.evaluation.nan_metrics import NanMetrics
from hpc_fl.training.evaluation.pooling import Pooling
from hpc_fl.training.evaluation.sampling import part_of_test_set
from hpc_fl.training.evaluation.scores import Scores
from hpc_fl.training.evaluation.user_metrics import UserMetrics

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class OwnTest:
    """The test samples on which the parties' own models are scored.

    Attributes:
        shared: Whether they are the shared test set, and not each party's own test samples.
        parts: Each model takes one of this many parts of the shared test set.
        monitored: Whether the run watches a user's metric of the own models, which therefore must not fail.
    """

    shared: bool
    parts: int = 1
    monitored: bool = False


class OwnModelScores:
    """Collects the scores of one own model after the other, and then combines those of all ranks.

    On the parties' own test samples, all predictions are pooled, so that a metric is defined even if a party
    has a single class. On the shared test set, each model gets its metrics separately, and they are averaged.
    Either way the ranks only add sums, under masks if the run has them. Without ``test``, the sums are
    returned but not recorded. They stay on the model's device, so that no model waits for the one before.
    """

    def __init__(
        self,
        test: OwnTest | None,
        measure: Measure,
        pooling: Pooling,
        metrics: UserMetrics | None,
        name_of: Callable[[int], str],
    ) -> None:
        self._is_recorded = test is not None
        self._test = test or OwnTest(shared=True)
        self._measure = measure
        self._pooling = pooling
        self._metrics = metrics if self._is_recorded and not pooling.withheld else None
        self._sums = list[Tensor]()
        self._by_model = list[dict[str, float]]()
        self._name_of = name_of
        self._nan_metrics = NanMetrics(pooling.transport)

    def on_own_samples(self, store: PartyStore, party: int) -> Tensor:
        """Return the loaded model's sums (3, 2) on its party's samples.

        The sums are recorded if the parties' own samples are the test set.
        """
        is_test_set = not self._test.shared
        observe = self._metrics.observe if is_test_set and self._metrics is not None else None
        sums = self._measure.party_on_device(store, party, observe)
        if is_test_set and self._is_recorded:
            self._sums.append(sums)
        return sums

    def on_shared_test(self, test: PartyStore, party: int, parts: int) -> Tensor:
        """Return the loaded model's sums (3, 2) on its one of the shared test set's ``parts``.

        The sums are recorded if own models are tested on that set.
        """
        is_test_set = self._test.shared
        metrics = self._metrics.alone() if is_test_set and self._metrics is not None else None
        test_part = part_of_test_set(test, party % parts, parts)
        sums = self._measure.total_on_device(test_part, observe=None if metrics is None else metrics.observe)
        if is_test_set and self._is_recorded:
            self._sums.append(sums)
        with suppress(HpcFlError):  # A metric can be undefined for one model, or on one part.
            if metrics is not None:
                self._by_model += [metrics.compute()]
                for name, value in self._by_model[-1].items():
                    if isnan(value):
                        self._nan_metrics.warn(name, f"the own model of party {self._name_of(party)}")
        return sums

    def add_to(self, scores: Scores) -> Scores:
        """Return ``scores`` with those of all own models since the last call. Every rank must call this."""
        sums = download_sums(self._sums).sum(0)
        self._sums = []
        if not self._is_recorded or self._pooling.withholds_all:
            return scores
        loss, accuracy, _ = scores_of(self._pooling.add(sums))
        return replace(scores, own_loss=loss, own_accuracy=accuracy, own_metrics=self._metric_values())

    def _metric_values(self) -> dict[str, float] | None:
        """Return the own models' metrics (collective). A failure turns them off, unless one is monitored."""
        if self._metrics is None:
            return None
        try:
            if self._test.shared:
                return self._mean_over_models(self._metrics.names)
            return self._metrics.compute()
        except HpcFlError as error:  # It is raised on every rank.
            if self._test.monitored:
                raise
            text = recorded("warning: the metrics are not recorded for the parties' own models")
            _log.warning(f"{text}: {error}")  # The error may quote a sample.
            self._metrics = None
            return None

    def _mean_over_models(self, names: tuple[str, ...]) -> dict[str, float]:
        """Return each metric's mean over all ranks' models for which it is finite (collective)."""
        by_model = self._by_model
        self._by_model = []
        values_by_metric = [
            [scores[name] for scores in by_model if isfinite(scores.get(name, np.nan))] for name in names
        ]
        sums_and_counts = [[sum(values), len(values)] for values in values_by_metric]
        totals = self._pooling.add(np.array(sums_and_counts, np.float64))
        return {
            name: total / models if models else float("nan")
            for name, (total, models) in zip(names, totals.tolist(), strict=True)
        }
