"""Gossip rounds, in which every party keeps its own model and mixes it with its neighbours'.

The cohort's parties train from their own models, and then each buffer is mixed by the round's matrix. The
strategy fills and reads the buffers, the topology defines the neighbours, and the mixers encode and send.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.checkpoint.lazy import copy_into, materialize
from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import STATISTICS
from hpc_fl.core.multidevice import concatenate, place_like
from hpc_fl.core.state import PartyStates, State
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.engine.features.gossip.mean_model import EstimatedMeanModel
from hpc_fl.engine.features.gossip.regrouping import group_numbers, has_outdated_copies
from hpc_fl.engine.rounds.placement import model_placement
from hpc_fl.engine.rounds.registry import RoundState
from hpc_fl.engine.rounds.rounds import FinishedRound, Rounds, TrainedRound
from hpc_fl.exchange import GossipExchange, Transforms
from hpc_fl.exchange.gossip import LocalTotals
from hpc_fl.exchange.mixing_probe import MixingProbe
from hpc_fl.exchange.outbox import download_and_check, finite_rows
from hpc_fl.gossip.drift import DriftWatch, warn_of_drift
from hpc_fl.strategies.decentralised import MODEL, Decentralised, LocalWorkResult, Own, allocate_mixed_buffers
from hpc_fl.training.context import round_of, with_round
from hpc_fl.training.evaluation.evaluate import ConsensusEvaluator, Scores
from hpc_fl.training.executor import LocalWork, Trained

_REGROUPED: Final = (
    "the groups of the hierarchical topology follow the ranks and have changed, so the state of the "
    "compression was reset. The parties keep their models."
)


@dataclass(frozen=True)
class LocalRound:
    """One rank's results of a round, before the ranks have combined their statistics.

    Attributes:
        totals: The statistics of the hosted parties.
        causes: The reason for each hosted party that was excluded.
        measured: The entries for the record that need no other rank.
        mixing: The terms of the probe, if it has measured the round.
    """

    cohort: tuple[int, ...]
    totals: LocalTotals
    causes: Mapping[int, str]
    measured: Mapping[str, Any]
    mixing: NDArray[np.float64] | None

    @property
    def counted(self) -> bool:
        """Whether the update of any hosted party has counted."""
        return bool(self.totals.sums[0])  # The first sum is the weight of those updates.


@dataclass(kw_only=True, eq=False)
class GossipRounds(Rounds):
    """Runs decentralised training over a topology; see :class:`Rounds`.

    ``params`` is the consensus model, the mean of all parties' models. Parties outside the cohort neither
    train nor mix. A party whose local result is not finite keeps its model, mixes it, and is reported as
    excluded.

    Attributes:
        samples: Every party's number of samples.
        mean_model: Lets :meth:`estimate` score an estimate of the consensus model. None keeps it exact.
        probe: Measures how well a compressed method mixes.
        choice: The record's entries about the method's momentum, and the rule that has chosen it.
        rows: The hosted parties' mixed buffers (B, length) by name.
    """

    samples: NDArray[np.int64]
    work: LocalWork
    strategy: Decentralised
    exchange: GossipExchange
    evaluator: ConsensusEvaluator
    transforms: Transforms
    mean_model: EstimatedMeanModel | None = None
    probe: MixingProbe | None = None
    choice: Mapping[str, str | float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        super().__post_init__()
        model = self.model
        # The flat model is laid out as [shared parameters | personal parameters | BatchNorm statistics]. The
        # first part ends at ``model.shared``, and the second at ``model.trainable``.
        count = len(self.hosted)
        self._place = {party: place for place, party in enumerate(self.hosted)}
        self.rows = allocate_mixed_buffers(self.strategy, model.values[: model.shared], count)
        statistics = model.values[model.trainable :].expand(count, -1).clone()
        self._statistics = {STATISTICS: statistics} if model.buffer_segments else {}
        mixed = self.rows | self._statistics
        # Each party's ``Own`` has views of its rows, and a dictionary for the state that it does not send.
        self._party_states = {
            party: Own({name: rows[place] for name, rows in mixed.items()}, {})
            for party, place in self._place.items()
        }
        for party_state in self._party_states.values():
            self.strategy.init(party_state)
        self._rollback = self.registry.rollback
        self.exchange.agree({MODEL: model.values[: model.shared]})
        self._gone: frozenset[int] = frozenset()  # The parties that have left the run.
        self._stored_groups: Tensor | None = None
        self._measured: Mapping[str, Any] = {}
        self._drift = {party: DriftWatch(self._report_drift) for party in self.hosted}
        self._register_state()
        if self.mean_model is not None:
            self.mean_model.start_from(self.params, self._models())

    def _register_state(self) -> None:
        registry = self.registry
        model = self.model
        exchange = self.exchange
        # A checkpoint may be timed, so it must not restart the estimate of the mean.
        saved_mean = partial(self._mean, restart=False)
        registry.add_tensor("params", saved_mean, partial(copy_into, self.params), derived=True)
        registry.add_tensor(
            "gone", lambda: torch.tensor(sorted(self._gone), dtype=torch.int64), self._restore_gone
        )
        self._register_local_training(self.work.optimizer)
        self._register_transforms(self.transforms)
        mixed = {party: dict(party_state.mixed) for party, party_state in self._party_states.items()}
        registry.add_party_dict("own", mixed, in_place=True)
        kept = {party: party_state.kept for party, party_state in self._party_states.items()}
        placement = model_placement(model, self.strategy.host_state)
        registry.add_party_dict("strategy", kept, placement, in_place=True, rollback=True)
        if groups := exchange.schedule.groups:
            registry.add_shared("groups", lambda: {"numbers": group_numbers(groups)}, self._restore_groups)
        registry.add_parties("exchange", exchange.state, self._restore_exchange)
        registry.add_parties(
            "drift",
            lambda: {party: watch.state() for party, watch in self._drift.items()},
            self._restore_drift,
        )

    def _restore_drift(self, states: PartyStates) -> None:
        for party, watch in self._drift.items():
            watch.restore(states.get(party, {}))

    def _report_drift(self, text: str) -> None:
        """Warn once for all hosted parties. Only rank 0 writes the run's events."""
        if sum(watch.has_warned for watch in self._drift.values()) == 1:
            if self.exchange.transport.rank:
                warn_of_drift(recorded(text))
            else:
                self.warnings.append(text)

    def restore(self, state: RoundState) -> None:
        super().restore(state)
        if self.mean_model is None:
            return
        if "params" in state.shared:
            self.mean_model.start_from(self.params, self._models())
        else:  # The state of an elastic run's commit lacks the mean.
            self.mean_model.models_changed()
            self.mean_model.exact(self._models())

    def _restore_groups(self, state: State) -> None:
        self._stored_groups = state.get("numbers")

    def _restore_exchange(self, states: PartyStates) -> None:
        present = frozenset(range(len(self.samples))) - self._gone
        if has_outdated_copies(self.exchange, self._stored_groups, states, present):
            self.exchange.reset()
            self.warnings.append(_REGROUPED)
        else:
            self.exchange.restore(states)

    def _restore_gone(self, parties: Tensor) -> None:
        self._gone = frozenset(materialize(parties).tolist())

    def remove(self, parties: Iterable[int]) -> None:
        """Drop ``parties`` from the graph from the next round on. Every rank must call it with the same ids.

        The mixing weights are recomputed, and compression state and strategy corrections are reset. The
        consensus model still includes the last models of removed parties whose rank is alive.
        """
        self._gone |= frozenset(parties)
        self.exchange.reset()
        for party, party_state in self._party_states.items():
            if party not in self._gone:
                self.strategy.parties_gone(party_state)

    @property
    def _ranks(self) -> Transport:
        return self.evaluator.transport

    def train_round(self, round_: int) -> TrainedRound:
        (finished,) = self.combine([self.advance(round_)])
        return finished.cohort, finished.result

    def advance(self, round_: int) -> LocalRound:
        """Train and mix one round, waiting only for neighbours. A later :meth:`combine` completes it."""
        cohort = tuple(party for party in self.cohort(round_) if party not in self._gone)
        present = None if len(cohort) == len(self.samples) else frozenset(cohort)  # None means all parties.
        equal_weights = np.ones(len(cohort), np.float32)
        parties = float(len(self.samples))
        context = round_of(self.work, round_, cohort, self.samples, equal_weights, parties)
        self.transforms.serve(context)
        strategy = with_round(self.strategy, context)

        # With overlap, copies of the buffers are mixed while the parties train.
        mixed = {name: rows.clone() for name, rows in self.rows.items()} if self.strategy.overlap else None
        if self.mean_model is not None:
            self.mean_model.models_changed()
        if mixed is not None and self.probe is not None:
            self.probe.before_mixing(mixed[MODEL], round_)
        in_flight = None if mixed is None else self.exchange.start(mixed, round_, present)

        # Train the hosted parties, and apply their updates to the buffers.
        rates: dict[int, float] = {}  # Each party's learning rate times its number of steps.
        sums = np.zeros(3)  # The weight, the loss and the number of the parties that count.
        left_out = list[int]()
        self.causes = {}
        for group in self._train(strategy, cohort, round_):
            with self.spans("encode"):
                update = {"update": group.update[:, : self.model.shared]}
                self.transforms.per_party(update, group.party_ids, round_)
                for party, local, loss in self._apply_local_results(strategy, group, context.local_lr):
                    rates[party] = local.rate
                    if local.sound:
                        sums += (1.0, loss, 1.0)
                    else:
                        left_out.append(party)

        with self.spans("communicate"):
            # Mix now, or with overlap wait for the mixing that began before training.
            self.transforms.adapt()
            if mixed is None and self.probe is not None:
                self.probe.before_mixing(self.rows[MODEL], round_)
            if in_flight is None:
                left_out_by_mixing = self.exchange.mix(self.rows, round_, present)
            else:
                left_out_by_mixing = in_flight.wait()
            if self._statistics:
                left_out_by_mixing += self.exchange.mix(self._statistics, round_, present)
            model = (self.rows if mixed is None else mixed)[MODEL]
            matrix = self.exchange.schedule.matrix(round_, present)
            mixing = None if self.probe is None else self.probe.measure(model, matrix, round_)

        with self.spans("decode"):
            # Let the strategy turn each party's mixed buffers into its next model.
            for party, rate in rates.items():
                party_state = self._party_states[party]
                strategy.after_mixing(party_state, model[self._place[party]], rate)
                self._drift[party].after_mixing(party_state.model)
                for statistics in self._statistics.values():
                    statistics[self._place[party]].div_(strategy.mass(party_state))

        totals = self.exchange.totals(sums, sorted({*left_out, *left_out_by_mixing}))
        return LocalRound(cohort, totals, self.causes, self._describe_step(round_, present), mixing)

    def _describe_step(self, round_: int, present: frozenset[int] | None) -> dict[str, Any]:
        """Return the record's entries about the gossip step of the round."""
        exchange = self.exchange
        mixer = self.exchange.mixers[MODEL]
        entries: dict[str, Any] = {
            "gossip_method": mixer.method,
            "gossip_step": mixer.step_size,
            **self.choice,
        }
        if exchange.transport.size == 1:
            entries["bytes_simulated"] = exchange.simulated_bytes(
                self.rows | self._statistics, round_, present
            )
        return entries

    def combine(self, rounds: Sequence[LocalRound], *, stop: bool = False) -> list[FinishedRound]:
        """Complete the ``rounds`` since the last call with all ranks' statistics (collective)."""
        with self.spans("communicate"):
            results = self.exchange.combine([local.totals for local in rounds], stop)
            self.exchange.settle(self.rows)
            terms = [local.mixing for local in rounds]
            shares = [None] * len(rounds) if self.probe is None else self.probe.shares(terms)
        for watch in self._drift.values():
            watch.check()

        finished = []
        for local, result, share in zip(rounds, results, shares, strict=True):
            counted = tuple(party for party in local.cohort if party not in result.left_out)
            entries = {**local.measured, "mixing_share": share}
            self._measured = {key: value for key, value in entries.items() if value is not None}
            finished.append(
                FinishedRound(local.cohort, replace(result, counted=counted), local.causes, self._measured)
            )
        return finished

    def measured(self) -> Mapping[str, Any]:
        return self._measured

    def _train(self, strategy: Decentralised, cohort: tuple[int, ...], round_: int) -> Iterator[Trained]:
        hook = self._rollback.guard(
            strategy.hook({party: party_state.kept for party, party_state in self._party_states.items()})
        )
        local_parties = [party for party in cohort if party in self._place]
        self._rollback.begin(local_parties)
        hosted_models = self._models()
        models = [hosted_models[self._place[party]] for party in local_parties]
        return self.spans.each("train", self.executor.train(local_parties, models, round_, hook))

    def _models(self) -> Tensor:
        """Return the hosted parties' models (B, n). Their personal parameters are kept in ``buffers``."""
        rows = self.rows[MODEL]
        model = self.model
        personal = self.params[model.shared : model.trainable].expand(len(rows), -1)
        if model.n > model.shared:
            return concatenate([rows, personal, *self._statistics.values()])
        return rows

    def _apply_local_results(
        self, strategy: Decentralised, trained: Trained, rate: float
    ) -> Iterator[tuple[int, LocalWorkResult, float]]:
        """Apply a trained group's updates to the parties' buffers, and yield (party, result, loss)."""
        finite = [True] * len(trained.party_ids)
        losses, are_all_finite = download_and_check(trained.loss, [trained.update])
        if not are_all_finite:
            finite = (finite_rows(trained.update) & trained.loss.isfinite()).tolist()
        steps = (trained.steps * finite).tolist()  # An excluded party has taken no steps.
        counted = [party for party, is_finite in zip(trained.party_ids, finite, strict=True) if is_finite]
        self._rollback.end(trained.party_ids, counted)

        for place, party in enumerate(trained.party_ids):
            update = trained.update[place]
            party_state = self._party_states[party]
            if not finite[place]:
                self.causes[party] = self.model.why_left_out(update)
                update.zero_()
            # The three parts are the shared parameters, the personal ones and the BatchNorm statistics.
            update, _, change = update.tensor_split([self.model.shared, self.model.trainable])
            for statistics in self._statistics.values():
                # The statistics are mixed times the party's push-sum mass. ``advance`` divides it out again.
                statistics[self._place[party]].add_(change).mul_(strategy.mass(party_state))
            local = LocalWorkResult(update, rate * steps[place], finite[place])
            self._drift[party].before_mixing(party_state.model, update, local.rate)
            strategy.before_mixing(party_state, local)
            yield party, local, float(losses[place])

    def _mean(self, *, restart: bool = True) -> Tensor:
        """Return the exact mean (n,) of all models, and ``restart`` any estimate from it (collective)."""
        if self.mean_model is None:
            return self.evaluator.mean(self._models())
        exact = self.mean_model.exact if restart else self.mean_model.exact_aside
        return place_like(exact(self._models()), self.params)

    def evaluate(self) -> Scores:
        return self._score(self._mean())

    def evaluate_in_full(self, rounds_done: int, has_time: Callable[[float], bool]) -> Scores | None:
        # The last evaluation has left the mean in ``params``, which saves a dense allreduce.
        return self.evaluator.in_full(
            rounds_done, has_time, lambda: self.evaluator(self._models(), self.params)
        )

    def estimate(self) -> Scores:
        if self.mean_model is None or (mean := self.mean_model.estimate(self._models())) is None:
            return self.evaluate()
        return self._score(mean, self.mean_model.distance(self._models())).as_estimate()

    def restart_estimate(self) -> None:
        if self.mean_model is not None:
            self._mean()

    def _score(self, mean: Tensor, distance: float | None = None) -> Scores:
        scores = self.evaluator(self._models(), mean, distance)
        self.params.copy_(self.model.values)
        return scores

    def reset_params(self) -> None:
        """Set ``params`` to the parties' mean, without what evaluation wrote to the module (collective)."""
        self.params.copy_(self._mean())

    def close(self) -> None:
        self.exchange.close()
        if self.probe is not None:
            self.probe.close()
