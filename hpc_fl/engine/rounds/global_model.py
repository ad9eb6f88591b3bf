"""Rounds in which all parties share one global model.

The parties of the cohort train until the deadline closes the round, their updates are exchanged, and every
rank applies the same aggregate. The scheduler decides from which model version each party starts, the
executor does the local training, and the strategy defines what is sent and how the aggregate is applied.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import STATISTICS
from hpc_fl.core.multidevice import concatenate
from hpc_fl.core.state import PartyStates
from hpc_fl.engine.addons import compression_addon
from hpc_fl.engine.callbacks.server import ServerCallback
from hpc_fl.engine.rounds.asynchronous.scheduler import Scheduler
from hpc_fl.engine.rounds.deadline import RoundDeadline
from hpc_fl.engine.rounds.lent_aggregate import LentAggregate
from hpc_fl.engine.rounds.placement import model_placement
from hpc_fl.engine.rounds.registry import RoundState
from hpc_fl.engine.rounds.rounds import Rounds, TrainedRound
from hpc_fl.engine.rounds.selection import Selection
from hpc_fl.engine.rounds.visits import Visits
from hpc_fl.errors import ModelError
from hpc_fl.exchange import Exchange, ExchangeResult, Updates
from hpc_fl.exchange.delivery import Delivery
from hpc_fl.strategies.step_ahead import USUAL_SHIFT, Shift
from hpc_fl.strategies.strategy import Strategy
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.context import Round, round_of, with_round
from hpc_fl.training.evaluation.evaluate import Evaluator, Scores
from hpc_fl.training.evaluation.measure import loading_weights
from hpc_fl.training.executor import LocalWork, Received, StepHook, Trained, starting_rows
from hpc_fl.training.executors.function import LARGEST_WEIGHT
from hpc_fl.training.hooks import chain_hooks
from hpc_fl.training.optim import preserve_values

FullGradients = Callable[[Sequence[int], Received, int], Mapping[int, Tensor]]
"""Computes the gradients of parties over all their samples, given their start models and the round."""


class LocalModels(Protocol):
    """Models that parties keep between rounds because a sparsifier sends only some of their elements."""

    def bind(self, params: Tensor, parties: PartyStates) -> bool:
        """Receive the global model and the parties' state. Return whether parties are evaluated on theirs."""
        return False

    def start(self, parties: Sequence[int]) -> list[Tensor]:
        """Return the model (n,) from which each party starts. Empty if the parties keep none."""
        return []

    def arrived(self, update: Tensor) -> None:
        """Receive the round's mean update before it is applied."""

    def take(self, parties: Sequence[int]) -> None:
        """Merge the new global model into the models of the parties whose updates counted."""


class _NoLocalModels(LocalModels):
    """Parties keep no model between rounds."""


@dataclass(frozen=True, kw_only=True)
class _RoundPlan:
    """What is settled before a round's parties train.

    Attributes:
        number: The round's number, from 0.
        cohort: The round's parties, on all ranks.
        local_parties: The parties of the cohort that this rank trains.
        total_weight: The sum of the cohort's weights in the aggregate.
        context: What the strategy and the exchange know about the round.
        strategy: The run's strategy, bound to ``context``.
        states_before: The local parties' states, if the exchange may alter their updates.
    """

    number: int
    cohort: tuple[int, ...]
    local_parties: Sequence[int]
    total_weight: float
    context: Round
    strategy: Strategy
    states_before: PartyStates


@dataclass(kw_only=True, eq=False)
class GlobalModelRounds(Rounds):
    """Trains one global model, ``params``. See :class:`Rounds` for the inherited attributes.

    Attributes:
        samples: The number of samples of every party.
        work: The local training of one party in one round.
        deadline: Closes a round before its whole cohort has finished, if so configured.
        strategy: The federated algorithm.
        exchange: Aggregates the updates of all ranks.
        evaluator: Scores the global model.
        scheduler: Decides from which model version each party starts.
        selection: Narrows the cohort by the parties' losses or updates.
        local_models: The models that parties keep under personal sparsification.
        full_gradients: Supplies ``Trained.gradients`` to the strategies that need them.
        additive: Whether the mean update is scaled by the cohort's share of the total weight.
        tokens: The number of tokens in a sample, where parties are weighted by tokens.
        visits: Names this rank's part of each cohort. With None, parties train on their home ranks.
        ahead_by: The reduction by whose residual training starts ahead of the global model, if it does.
        shift: How far training starts ahead.
        is_lean: Whether the exchange uses the working model as its outbox.
        starts_in_place: Whether only the working model holds the start of a party that starts ahead.
        takes_weights: Whether a local function may give its party the weight 0.
        reclaim_params: Waits for a thread that reads ``params``, before the next round changes them.
    """

    samples: NDArray[np.int64]
    work: LocalWork
    deadline: RoundDeadline
    strategy: Strategy
    exchange: Exchange
    evaluator: Evaluator
    scheduler: Scheduler = field(default_factory=Scheduler)
    selection: Selection = field(default_factory=Selection)
    local_models: LocalModels = field(default_factory=_NoLocalModels)
    full_gradients: FullGradients = lambda *_: {}
    additive: bool = False
    tokens: int = 1
    visits: Visits | None = None
    ahead_by: compression_addon.Compressed | None = None
    shift: Shift = USUAL_SHIFT
    is_lean: bool = False
    starts_in_place: bool = False
    takes_weights: bool = False
    reclaim_params: Callable[[], None] = lambda: None

    def __post_init__(self) -> None:
        super().__post_init__()
        self._hosted: range | frozenset[int]
        if isinstance(self.hosted, range):
            self._hosted = self.hosted
        else:
            self._hosted = frozenset(self.hosted)
        self._server_state = self._initial_server_state()
        self._party_state: PartyStates = {}
        self._rollback = self.registry.rollback
        self._trains_personal_models = self.strategy.own_hook(self.params) is not None
        personal = self.local_models.bind(self.params, self._party_state) or self._trains_personal_models
        self.evaluator.own = self._party_state if personal else {}
        self._seen: set[int] = set()
        self._aggregate = LentAggregate()
        self.renew(self.cohort)
        self._register_state()

    def train_round(self, round_: int) -> TrainedRound:
        """Run one round: draw the cohort, train its parties, exchange their updates, and step the server."""
        self._begin_round(round_)

        # 1. Draw the cohort.
        plan = self._draw_cohort(round_)

        # 2. Train this rank's parties, as a stream. This iterator is lazy, so nothing trains yet: a party
        # (or a batch of parties that train side by side) trains when the exchange asks for the next update.
        # The exchange sums or compresses that update and frees it before it asks again. A list here would
        # hold one dense copy of the model for every party of the rank.
        updates = self._stream_updates(plan)

        # 3. Exchange. This drains the stream, so local training runs inside this call, and then communicates.
        # With a codec, the exchange is a ReducedExchange.
        mixed = self._exchange_updates(plan, updates)

        # 4. Apply the aggregate to the global model.
        self.reclaim_params()
        self.reclaim_params = lambda: None
        if mixed.changes:  # a step with zeros would still move a server optimiser that has momentum
            self._server_step(plan, mixed)

        return plan.cohort, self._end_round(round_, mixed)

    def _begin_round(self, round_: int) -> None:
        """Free the working model of the last aggregate, and let the scheduler start any background work."""
        self._aggregate.reclaim()
        self.scheduler.begin_round(round_, self.params, self._background_hook)

    def _draw_cohort(self, round_: int) -> _RoundPlan:
        """Choose and weigh the round's parties, and tell the strategy and the exchange about them."""
        with self.spans("train"):  # in real time, this waits for parties to finish
            cohort = self.cohort(round_)
        cohort = self.selection.before(cohort, self.params)
        weights = self._weights(round_, cohort, self.samples[list(cohort)])
        total_weight = float(weights.sum())
        local_parties = self._parties_to_train(cohort, round_)
        self.causes = {}

        context = self._round_context(round_, cohort, weights)
        strategy = with_round(self.strategy, context)
        self.exchange.serve(
            context, lambda excluded: context.ended(self._senders(cohort), frozenset(excluded))
        )
        return _RoundPlan(
            number=round_,
            cohort=cohort,
            local_parties=local_parties,
            total_weight=total_weight,
            context=context,
            strategy=strategy,
            states_before=self._tracked_states(local_parties),
        )

    def _stream_updates(self, plan: _RoundPlan) -> Iterator[Updates]:
        """Return the updates that this rank's parties send. Iterating over them trains the parties."""
        trained = self._local_training(plan.strategy, plan.local_parties, plan.number, plan.total_weight)
        updates = self._as_updates(plan.strategy, trained, plan.number)
        return self.selection.after(updates, plan.cohort, plan.number)

    def _exchange_updates(self, plan: _RoundPlan, updates: Iterable[Updates]) -> ExchangeResult:
        """Aggregate the updates of all ranks, and make each party's state match what became of its update."""
        mixed = self.exchange(updates, plan.number, total=plan.total_weight)

        # An excluded party gets its earlier state back. One that was not asked to send keeps the new state.
        keep_their_state = frozenset(mixed.counted) | self.selection.silent(plan.cohort)
        self._rollback.end(plan.local_parties, keep_their_state)
        self._reconcile(plan.strategy, plan.states_before, mixed.deliveries)
        if self.visits is not None:
            self.visits.end(plan.cohort, self._hosted, self._party_state)
        self.local_models.arrived(mixed.buffers["update"])
        if self.takes_weights and 0 < mixed.weight < 1 / LARGEST_WEIGHT:
            raise ModelError(
                f"training.local: the parties' context.weight adds up to less than {1 / LARGEST_WEIGHT:g} in "
                f"round {plan.number + 1}, which float32 cannot average by. Scale all weights up."
            )
        if not mixed.changes and self.takes_weights and self.samples[list(mixed.counted)].any():
            return replace(mixed, is_weightless=True)
        return mixed

    def _server_step(self, plan: _RoundPlan, mixed: ExchangeResult) -> None:
        """Apply the aggregate to the global model, identically on every rank."""
        means = {name: mean for name, mean in mixed.buffers.items() if name != STATISTICS}
        counted_share = mixed.weight / plan.total_weight if plan.total_weight else 0.0
        self.selection.complete(means, counted_share)
        applied = {party: delivery.applied for party, delivery in mixed.deliveries.items()}
        ended = plan.context.updated(counted=mixed.counted, applied=applied)
        # The flat model holds the shared parameters, then the personal ones, then the running statistics.
        shared = self.params
        if self.model.shared != self.model.n:
            shared = self.params[: self.model.shared]

        with ExitStack() as around:
            for callback in self._server_callbacks():
                around.enter_context(callback.around_server_step(self.params))
            around.enter_context(self.spans("decode"))
            if plan.strategy.gradient_only:
                around.enter_context(preserve_values(self._without_gradient(mixed.buffers)))
            if self.additive:
                mixed.buffers["update"].mul_(ended.share)
            with_round(plan.strategy, ended).apply(shared, mixed.buffers, self._server_state)
            if STATISTICS in mixed.buffers:
                statistics = self.params[self.model.trainable :]
                mean = mixed.buffers[STATISTICS].to(statistics.dtype)
                statistics.lerp_(mean, self.scheduler.statistics_rate(ended))

        self.callbacks.after_server_step(self.params, ended)
        self.local_models.take([party for party in plan.local_parties if party in mixed.counted])

    def _end_round(self, round_: int, mixed: ExchangeResult) -> ExchangeResult:
        """Let the callbacks and the scheduler finish the round, and return a result that callers may keep."""
        for callback in self._server_callbacks():
            callback.end_round(round_, self._server_state, self._party_state, replayed=bool(mixed.replayed))
        self.scheduler.end_round(round_, self.params, self._background_hook)
        if self.is_lean:  # The aggregate is in the working model, which an evaluation overwrites.
            return self._aggregate.lend(mixed)
        return mixed

    def _server_callbacks(self) -> list[ServerCallback]:
        return [callback for callback in self.callbacks.members if isinstance(callback, ServerCallback)]

    def _parties_to_train(self, cohort: tuple[int, ...], round_: int) -> Sequence[int]:
        """Return this rank's part of the cohort. Parties that visit from other ranks bring their state."""
        hosted = [party for party in cohort if party in self._hosted]
        self._seen.update(hosted)
        if self.visits is None:
            return hosted
        return self.visits.begin(cohort, round_)

    def _tracked_states(self, parties: Sequence[int]) -> PartyStates:
        """Return the parties' states before training, if :meth:`_reconcile` will need them."""
        if not self.exchange.tracked:
            return {}
        return {party: dict(self._party_state.get(party, {})) for party in parties}

    def _round_context(self, round_: int, cohort: tuple[int, ...], weights: NDArray[np.float32]) -> Round:
        """Return what the strategy and the exchange know about the round before it is trained."""
        return round_of(self.work, round_, cohort, self.samples, weights, self._total_weight).updated(
            agreed=self.params,
            expected=self.cohort.expected(),
            ages=self.scheduler.staleness(round_),
            robust=self.exchange.robust,
            sparse=self.exchange.sparse,
            lookahead=self.exchange.lookahead,
            undelayed=self.exchange.undelayed,
        )

    def _reconcile(self, strategy: Strategy, before: PartyStates, deliveries: Mapping[int, Delivery]) -> None:
        """Make each party's state reflect what the server applies, where the exchange altered its update."""
        for party, delivery in deliveries.items():
            if delivery.forged:  # A simulated attacker keeps the state of its true update.
                continue
            if strategy.paired:
                party_state = self._party_state.setdefault(party, {})
                party_state.update(strategy.reconcile(before[party], delivery, self._server_state))
            self.selection.reconcile(party, delivery)

    def _senders(self, cohort: tuple[int, ...]) -> frozenset[int]:
        """Return the parties that met the deadline and sent an update."""
        on_time = self.deadline.came if self.deadline.early else frozenset(cohort)
        return on_time - self.selection.silent(cohort)

    def _weights(self, round_: int, parties: Sequence[int], samples: NDArray[Any]) -> NDArray[np.float32]:
        """Return the strategy's weights of the parties, adjusted for how they were sampled and scheduled."""
        amounts = self._amounts_of(parties, samples * self.tokens)
        return self.cohort.weights(round_, parties, self.strategy.weights(amounts))

    def _sampling_factors(self, weights: NDArray[np.float32], trained: Trained) -> NDArray[np.float32]:
        """Return the factors by which the cohort's rule has changed the strategy's weights."""
        usual = self.strategy.weights(self._amounts_of(trained.party_ids, trained.samples * self.tokens))
        factors: NDArray[np.float32] = np.divide(weights, usual, out=np.ones_like(weights), where=usual > 0)
        return factors

    def _without_gradient(self, mixed: Mapping[str, Tensor]) -> list[Tensor]:
        """Return the values and server state of parameters that had no gradient in any party."""
        shared = self.model.shared
        grads = mixed["update"]
        unused = [segment for segment in self.model.shared_segments if not segment.of(grads).any()]
        flat = [self.params, *(tensor for tensor in self._server_state.values() if tensor.numel() == shared)]
        return [segment.of(tensor) for tensor in flat for segment in unused]

    def _background_hook(self) -> StepHook | None:
        """Return the step hook for parties that start before their round and its cohort are known."""
        strategy = with_round(self.strategy, Round(agreed=self.params))
        return chain_hooks([strategy.hook(self._server_state, self._party_state), self.callbacks.step_hook()])

    def _local_training(
        self, strategy: Strategy, local_parties: Sequence[int], round_: int, total: float
    ) -> Iterator[Trained]:
        """Begin the parties' rollback, and return an iterator that trains them until the deadline."""
        self._rollback.begin(local_parties)
        hook = self._rollback.guard(strategy.hook(self._server_state, self._party_state))
        hook = chain_hooks([hook, self.callbacks.step_hook()])
        if self.visits is None:
            turns = self.deadline.turns(local_parties, round_, self.executor.side_by_side)
        else:
            turns = self.visits.division.turns(local_parties)

        def train(start: Tensor | None) -> Iterator[Trained]:
            return chain.from_iterable(self._train(strategy, turn, round_, hook, start) for turn in turns)

        finished = self.spans.each("train", self._from_start(train, local_parties, round_, total))
        if self.deadline.early:
            return self.deadline(finished)
        return finished

    def _from_start(
        self, train: compression_addon.Train, local_parties: Sequence[int], round_: int, total: float
    ) -> Iterator[Trained]:
        """Return the parties' training, with step-ahead error feedback if the run has it (collective)."""
        if self.ahead_by is None:
            return train(None)

        rank_weight = 0.0
        if local_parties:
            rank_weight = float(self._weights(round_, local_parties, self.samples[list(local_parties)]).sum())
        # A rank with little weight in this round may hold the residual of heavier parties.
        share = max(rank_weight / (total or 1.0), 1 / self.exchange.transport.size)
        ahead = compression_addon.StartAhead(
            reduction=self.ahead_by,
            shift=self.shift,
            strategy=self.strategy,
            state=self._server_state,
            params=self.params,
            model=self.model,
            exact=self.exchange.exact_rows.ranges,
        )
        if self.starts_in_place:
            return ahead.train_in_place(train, share)
        return train(ahead.stored(share))

    def _as_updates(self, strategy: Strategy, training: Iterator[Trained], round_: int) -> Iterator[Updates]:
        """Yield each result of ``training`` as weighted updates, and note why the exchange excludes any."""
        for trained in training:
            weights = self._weights(round_, trained.party_ids, trained.samples)
            if trained.weight is not None:
                weights = trained.weight * self._sampling_factors(weights, trained)
            self.callbacks.on_trained(trained, self.params, weights)
            with self.spans("encode"):
                buffers = self._outgoing(strategy, trained)
            yield Updates(trained.party_ids, buffers, weights, trained.loss)
            for party in set(self.exchange.left_out) - self.causes.keys():
                self.causes[party] = trained.fault or self._cause(buffers, trained.party_ids.index(party))
            del trained, buffers  # free their memory before the next parties train

    def _train(
        self,
        strategy: Strategy,
        parties: Sequence[int],
        round_: int,
        hook: StepHook | None,
        ahead: Tensor | None,
    ) -> Iterator[Trained]:
        # A deadline stops this generator at its last counted party, so nothing may follow the updates then.
        if self._trains_personal_models and self.deadline.early:
            self._train_personal_models(strategy, parties, round_)
        starts = self._start_models(strategy, parties) if ahead is None else ahead
        gradients = self.full_gradients(parties, starts, round_)
        for trained in self.executor.train(parties, starts, round_, hook):
            trained.gradients = gradients
            trained.update = trained.update.float()  # A difference needs no more digits than float32 has.
            yield trained
        if self._trains_personal_models and not self.deadline.early:
            self._train_personal_models(strategy, parties, round_)

    def _train_personal_models(self, strategy: Strategy, parties: Sequence[int], round_: int) -> None:
        """Train each party's second model (Ditto). An update that is not finite is discarded."""
        models = [self._party_state.get(party, {}).get("model", self.params) for party in parties]
        before = dict(zip(parties, models, strict=True))
        hook = chain_hooks([strategy.own_hook(self.params[: self.model.shared]), self.callbacks.step_hook()])
        for trained in self.executor.train(parties, models, round_, hook):
            for party, update in zip(trained.party_ids, trained.update, strict=True):
                if update.isfinite().all():
                    self._party_state[party] = {"model": before[party] + update}

    def _start_models(self, strategy: Strategy, parties: Sequence[int]) -> Received:
        if local := self.local_models.start(parties):
            return local
        stale = self.scheduler.starts(parties, strategy.round.number)
        return stale or strategy.start(self.params, parties, self._server_state, self._party_state)

    def _outgoing(self, strategy: Strategy, trained: Trained) -> Mapping[str, Tensor]:
        """Return the buffers that these parties hand to the exchange, by name.

        Averaged buffers are sent as values rather than differences, so that variances stay non-negative.
        """
        starts = self._start_models(strategy, trained.party_ids)
        model = self.model
        if starts is not self.params:
            # An update is measured from the global model, unless the method wants it from the party's start.
            drift = self.params - starting_rows(starts, range(len(trained.party_ids)))
            if strategy.from_start or self.additive or self.scheduler.from_start:
                trained.behind = dict(zip(trained.party_ids, drift[:, : model.shared].clone(), strict=True))
                if self.additive:
                    drift.zero_()
                else:
                    drift[:, : model.trainable] = 0
            trained.update -= drift

        self._rollback.writes(trained.party_ids)
        whole = trained.update
        if model.shared != model.n:
            trained.update = whole[:, : model.shared]
        buffers = strategy.report(trained, self._server_state, self._party_state)
        if not model.buffer_segments:
            return buffers
        statistics = whole[:, model.trainable :] + self.params[model.trainable :]
        return {**buffers, STATISTICS: statistics.float()}

    def _cause(self, buffers: Mapping[str, Tensor], row: int) -> str:
        """Explain why the party in ``row`` was excluded."""
        rows = {name: buffer[row] for name, buffer in buffers.items()}
        personal = torch.zeros_like(self.params[self.model.shared : self.model.trainable])
        rest = concatenate([personal, rows.pop(STATISTICS, self.params[:0])])
        return self.model.why_left_out(*(concatenate([values, rest]) for values in rows.values()))

    def _initial_server_state(self) -> dict[str, Tensor]:
        """Call ``strategy.init``. It takes one device, so a multi-device model's state starts on the host."""
        model = self.model
        strategy = self.strategy
        if len(model.layout.devices) == 1:
            return strategy.init(model.shared, model.device)
        state = strategy.init(model.shared, torch.device("cpu"))
        return model_placement(model, strategy.host_state).apply(state)

    def _register_state(self) -> None:
        registry = self.registry
        model = self.model
        exchange = self.exchange
        registry.add_tensor("params", lambda: self.params)
        placement = model_placement(model, self.strategy.host_state)
        registry.add_shared_dict("server", self._server_state, placement)
        registry.add_party_dict("strategy", self._party_state, placement, rollback=True, optional=True)
        self._register_local_training(self.work.optimizer)
        self._register_transforms(exchange.transforms)
        registry.add_parties("exchange", exchange.state, exchange.restore, optional=True)
        registry.add_shared("aggregator", exchange.shared_state, exchange.restore_shared)
        self._register_guard(exchange)
        self.scheduler.register_state(registry, model_placement(model))
        placement = model_placement(model, self.selection.host_state)
        registry.add_shared_dict("selection", self.selection.shared, placement)
        registry.add_party_dict("selection", self.selection.parties, placement, optional=True)

    def renew(self, cohort: Cohort) -> None:
        super().renew(cohort)
        amounts = self._amounts_of(range(len(self.samples)), self.samples * self.tokens)
        self._total_weight = float(self.strategy.weights(amounts).sum())

    @property
    def _ranks(self) -> Transport:
        return self.exchange.transport

    def measured(self) -> Mapping[str, Any]:
        scalars = {name: float(tensor) for name, tensor in self._server_state.items() if not tensor.dim()}
        return self.scheduler.metrics() | scalars

    def module(self) -> nn.Module:
        return self.evaluator.module()

    def evaluate(self) -> Scores:
        self._aggregate.reclaim()
        with loading_weights(self.model.module):
            self.model.load(self.params)
        for callback in self._server_callbacks():
            scores = callback.evaluate(self.evaluator)
            if scores is not None:
                return scores
        return self.evaluator()

    def evaluate_in_full(self, rounds_done: int, has_time: Callable[[float], bool]) -> Scores | None:
        return self.evaluator.in_full(rounds_done, has_time, self.evaluate)

    def state(self) -> RoundState:
        """Return the registered state, listing every party that has trained even if it is stateless."""
        self._aggregate.reclaim()  # A checkpoint loads the global model into the working model.
        state = super().state()
        return RoundState(state.shared, {party: {} for party in self._seen} | state.parties)

    def is_residual(self, name: str) -> bool:
        # Where parties and server keep matching state, a residual is a part of it that has not arrived yet.
        return name.startswith("exchange.") and not (self.strategy.paired or self.exchange.tracked)

    def is_inner_state(self, name: str) -> bool:
        is_unsent = name == "strategy.unsent" and not isinstance(self.local_models, _NoLocalModels)
        return is_unsent or super().is_inner_state(name)

    def restore(self, state: RoundState) -> None:
        super().restore(state)
        self._seen.update(state.parties)

    def halt(self) -> None:
        self.scheduler.close()

    def close(self) -> None:
        self.halt()
        self.deadline.close()
