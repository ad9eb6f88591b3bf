"""Decides on which test sets the user's evaluation function is called, and combines its scores."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from math import isnan, nan
from typing import Final, NamedTuple

import numpy as np
import torch

from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.data.source import Source
from hpc_fl.data.stores.on_demand import store_of
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import EvaluationError, FailedStopError, ModelError
from hpc_fl.training.evaluation.function import EvaluationBatches, IsolatedFunction
from hpc_fl.training.evaluation.measure import Spread, spread_of
from hpc_fl.training.evaluation.nan_metrics import NanMetrics
from hpc_fl.training.evaluation.own_models import OwnTest
from hpc_fl.training.evaluation.pooling import allgather_site_scores
from hpc_fl.training.evaluation.scores import Scores
from hpc_fl.training.stopped_calls import repeated_after_stop

_BUILT_IN: Final = ("loss", "accuracy")


class Call(NamedTuple):
    """The result of one call of the function: its party, the size of its test set, and its scores."""

    party: int | None
    samples: int
    scores: dict[str, float]


class Calls(NamedTuple):
    """The calls of one evaluation.

    Attributes:
        shared_model: Those with the global or the mean model, which give the run's scores.
        own_samples: Those with a party's model on its own test samples.
        shared_test: Those with a party's own model on the shared test set.
        validation: Those with the global model on a party's validation samples.
    """

    shared_model: list[Call]
    own_samples: list[Call]
    shared_test: list[Call]
    validation: list[Call]


@dataclass(eq=False, kw_only=True)
class FunctionScorer:
    """Scores models with the user's function, which gets a whole test set in each call.

    Rank 0 takes the shared test set, and a party's rank takes the party's own. Every rank receives all
    results and averages them in the order of the parties, so no score depends on the ranks.

    Attributes:
        function: The user's function.
        test: The shared test set. If None, the run's scores are the mean over the parties' test sets.
        store: The hosted parties' own samples.
        device: The device of the batches.
        batch_size: The size of the batches. None gives a test set in one batch.
        as_loader: Whether the batches stay as a DataLoader yields them.
        cast_for: The module in whose dtype the batches hold their floats, if any.
        scores_parties: Whether single parties are scored too.
        has_made_no_call: Whether the run has never called the model, which may then not be initialised.
        transport: The ranks that evaluate together.
        ledger: Counts the bytes that are sent.
        names: The names of the function's metrics, once it has been called.
        has_accuracy: Whether it has returned an accuracy.
        is_resumed: Whether :meth:`resume` has supplied those two.
    """

    function: IsolatedFunction
    test: Source | None
    store: PartyStore
    device: torch.device
    batch_size: int | None
    as_loader: bool = False
    cast_for: torch.nn.Module | None = None
    scores_parties: bool
    has_made_no_call: bool
    transport: Transport
    ledger: Ledger
    names: tuple[str, ...] = field(default=(), init=False)
    has_accuracy: bool = field(default=False, init=False)
    is_resumed: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        self._calls = Calls([], [], [], [])
        self._failure: str | None = None
        self._nan_metrics = NanMetrics(self.transport)

    def resume(self, initial: Scores) -> None:
        """Take the names of the function's scores from the stored ``initial`` ones, in place of a call."""
        self.names = tuple(initial.metrics or ())
        self.has_accuracy = initial.accuracy is not None
        self.has_made_no_call = False  # The first call was checked when the run began.
        self.is_resumed = True

    def higher_is_better(self, _name: str) -> bool | None:
        """Return None, because a number does not say which direction is better."""
        return None

    @cached_property
    def _shared_test(self) -> PartyStore:
        assert self.test is not None
        return store_of(self.test, np.arange(len(self.test)), self.device)

    @property
    def _parties_with_samples(self) -> list[int]:
        counts = zip(self.store.party_ids, self.store.counts, strict=True)
        return [party for party, count in counts if count]

    def score_shared_model(self) -> None:
        """Call the function with the loaded model on this rank's test sets."""
        if self.test is None:
            for party in self._parties_with_samples:
                self._call(self._calls.shared_model, self.store, party, party)
        elif self.transport.rank == 0:
            self._call(self._calls.shared_model, self._shared_test, 0, None)

    def score_validation(self, store: PartyStore) -> None:
        """Call the function with the loaded model on each hosted party's samples in ``store``."""
        for party in np.asarray(store.party_ids, int)[store.counts > 0].tolist():
            self._call(self._calls.validation, store, party, party)

    def score_parties(
        self,
        load_each: Callable[[], Iterable[int]] | None,
        own_test: OwnTest | None,
        *,
        on_shared_test: bool = False,
        has_validated: bool = False,
    ) -> None:
        """Call the function for each hosted party. Training samples are never scored.

        Args:
            load_each: Yields each hosted party while its own model is loaded. None if all parties have the
                loaded model, on which :meth:`score_shared_model` has been called.
            own_test: Where the parties' own models are tested, if anywhere.
            on_shared_test: Whether the own models get the shared test set in any case.
            has_validated: Whether :meth:`score_validation` has been called on the parties' own samples.
        """
        on_own_samples = self.scores_parties and self.store.held_out
        on_shared_test = on_shared_test and self.scores_parties and self.test is not None
        if own_test is not None and own_test.shared:
            on_shared_test = True
        if load_each is None and self.test is None:  # score_shared_model has made these very calls.
            if on_own_samples:
                self._calls.own_samples.extend(self._calls.shared_model)
            return
        if load_each is None and on_own_samples and has_validated:  # That has made these very calls too.
            self._calls.own_samples.extend(self._calls.validation)
            on_own_samples = False
        if not (on_own_samples or on_shared_test):
            return

        parties = self._parties_with_samples if load_each is None else load_each()
        for party in parties:
            if on_own_samples and self.store.samples(party):
                self._call(self._calls.own_samples, self.store, party, party)
            if on_shared_test:
                self._call(self._calls.shared_test, self._shared_test, 0, party)

    def _call(self, calls: list[Call], store: PartyStore, owner: int, party: int | None) -> None:
        """Score the samples of ``owner`` in ``store`` as ``party``, and append the result to ``calls``.

        A ModelError, or a failure after a stop signal, is kept until :meth:`combine` for all ranks to raise.
        """
        if self._failure is not None:
            return
        if self.as_loader:
            store = store.as_loader()
        batches = EvaluationBatches(store, owner, self.batch_size, self.device, self.cast_for)
        name = None if party is None else self.store.name_of(party)
        call = partial(self.function, batches, party, name, is_first_call=self.has_made_no_call)
        try:
            scores = repeated_after_stop(call, "evaluate.function")
        except (ModelError, FailedStopError) as error:
            self._failure = str(error)
            return
        calls.append(Call(party, len(batches.dataset), scores))
        for metric, value in scores.items():
            if name is not None and _is_left_out(metric, value):
                self._nan_metrics.warn(metric, f"party {name}")
        self.has_made_no_call = False

    def combine(self, own_test: OwnTest | None = None, *, shares_nothing: bool = False) -> Scores:
        """Return the scores of all ranks' calls since the last time. Every rank must call this.

        If the run ``shares_nothing``, its scores are those of the own models.

        Raises:
            EvaluationError: On every rank, if the function has returned or done something invalid on one.
        """
        calls = self._gather()
        self.has_made_no_call = False
        own_means = _means(calls.shared_test if own_test and own_test.shared else calls.own_samples)
        means = own_means if shares_nothing else _means(calls.shared_model)
        metrics = _metrics(means)
        self.names = tuple(metrics or ())
        self.has_accuracy = "accuracy" in means
        validation_means = _means(calls.validation)
        scores = Scores(
            loss=means.get("loss", nan),
            accuracy=means.get("accuracy"),
            metrics=metrics,
            party_accuracy=_spread(calls.own_samples, "accuracy"),
            by_party=self._by_party(calls.own_samples),
            party_scores_on="test",
            model_accuracy=_spread(calls.shared_test, "accuracy"),
            model_loss=_spread(calls.shared_test, "loss"),
            validation_loss=validation_means.get("loss"),
            validation_accuracy=validation_means.get("accuracy"),
        )
        if own_test is None:
            return scores
        return replace(
            scores,
            own_loss=own_means.get("loss"),
            own_accuracy=own_means.get("accuracy"),
            own_metrics=_metrics(own_means),
        )

    def _gather(self) -> Calls:
        """Return all ranks' calls in the order of the parties, and forget this rank's (collective)."""
        message = self._failure, self._calls
        self._calls = Calls([], [], [], [])
        self._failure = None

        calls = Calls([], [], [], [])
        for failure, rank_calls in allgather_site_scores(self.transport, self.ledger, message):
            if failure is not None:
                raise EvaluationError(failure)
            for calls_of_kind, received in zip(calls, rank_calls, strict=True):
                calls_of_kind.extend(Call(*call) for call in received)
        for calls_of_kind in calls:
            calls_of_kind.sort(key=lambda call: call.party or 0)
        return calls

    def _by_party(self, calls: Sequence[Call]) -> dict[str, float] | None:
        """Return each party's accuracy by its name, or else its loss. None if the parties have no names."""
        if not self.store.names or not calls:
            return None
        score = "accuracy" if self.has_accuracy else "loss"
        return {
            self.store.names[call.party]: call.scores[score]
            for call in calls
            if call.party is not None and score in call.scores
        }


def _is_left_out(name: str, value: float) -> bool:
    """Return whether a score is undefined, as an AUROC is for one class. A NaN loss is a fault, and stays."""
    return name != "loss" and isnan(value)


def _calls_with(calls: Sequence[Call], name: str) -> list[Call]:
    return [call for call in calls if name in call.scores and not _is_left_out(name, call.scores[name])]


def _means(calls: Sequence[Call]) -> dict[str, float]:
    """Return each score's mean over the calls that have returned it, weighted by their samples."""
    means = {}
    for name in dict.fromkeys(name for call in calls for name in call.scores):
        scored = _calls_with(calls, name)
        samples = sum(call.samples for call in scored)
        means[name] = sum(call.samples / samples * call.scores[name] for call in scored) if scored else nan
    return means


def _metrics(scores: dict[str, float]) -> dict[str, float] | None:
    return {name: value for name, value in scores.items() if name not in _BUILT_IN} or None


def _spread(calls: Sequence[Call], name: str) -> Spread | None:
    return spread_of(np.array([call.scores[name] for call in _calls_with(calls, name)]))
