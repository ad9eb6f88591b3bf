"""Streaming DiLoCo rounds, in which fragments of the model are exchanged while the parties train.

A round is trained in parts, between the steps at which :mod:`hpc_fl.strategies.streams` sends or applies a
fragment. Each party continues from its own model, or from the global model if it missed the last round.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.checkpoint.lazy import read_range
from hpc_fl.checkpoint.split.resharding import EARLY
from hpc_fl.collectives import dense_bytes
from hpc_fl.comm.transport import Transport
from hpc_fl.core.state import PartyStates
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.engine.rounds.placement import model_placement
from hpc_fl.engine.rounds.registry import RoundState
from hpc_fl.engine.rounds.rounds import Rounds, TrainedRound
from hpc_fl.exchange import Exchange, ExchangeResult
from hpc_fl.exchange.outbox import gather_party_ids, gather_round_totals
from hpc_fl.strategies.streams import PartyModel, Streams
from hpc_fl.training.context import Round, round_of
from hpc_fl.training.evaluation.evaluate import Evaluator, Scores
from hpc_fl.training.evaluation.measure import loading_weights
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.executors.loop import LoopExecutor


@dataclass(kw_only=True, eq=False)
class StreamingRounds(Rounds):
    """Runs Streaming DiLoCo; see :class:`Rounds`. ``params`` is the global model.

    Attributes:
        samples: Every party's number of samples.
        last: The number of rounds in the run.
        tokens: The number of tokens per sample if parties are weighted by tokens, otherwise 1.
    """

    executor: LoopExecutor
    transport: Transport
    samples: NDArray[np.int64]
    work: LocalWork
    streams: Streams
    evaluator: Evaluator
    ledger: Ledger
    last: int
    tokens: int = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        self.params = self.streams.agreed
        self.streams.left_out = self._exclude
        self._party_models: dict[
            int, PartyModel
        ] = {}  # The local models of the hosted parties of the cohort.
        self._register_state()

    def _register_state(self) -> None:
        registry = self.registry
        model = self.model
        registry.add_tensor("params", lambda: self.params)
        # Saving the streams waits for the fragments in flight, so it must precede saving their exchanges.
        registry.add_shared("streams", self.streams.shared_state, self.streams.restore_shared)
        registry.add_parties("own", self._local_models, self._restore_local_models, model_placement(model))
        self._register_local_training(self.work.optimizer)
        for number, fragment in enumerate(self.streams.fragments):
            exchange = fragment.exchange
            registry.add_parties(f"exchange.{number}", exchange.state, exchange.restore)
            self._register_transforms(exchange.transforms, f"transforms.{number}", fragment.place)
            self._register_guard(exchange, f"guard.{number}")

    def _local_models(self) -> PartyStates:
        return {party: {"model": local_model.model} for party, local_model in self._party_models.items()}

    def _restore_local_models(self, states: PartyStates) -> None:
        self._party_models = {party: PartyModel(state["model"]) for party, state in states.items()}

    @property
    def _ranks(self) -> Transport:
        return self.transport

    def train_round(self, round_: int) -> TrainedRound:
        # Draw the cohort, and compute its weights.
        cohort = self.cohort(round_)
        hosted = frozenset(self.hosted)
        strategy = self.streams.strategy
        counts = self._amounts_of(range(len(self.samples)), self.samples * self.tokens)
        weights = self.cohort.weights(round_, cohort, strategy.weights(counts[list(cohort)]))
        total_weight = strategy.weights(counts).sum()
        context = round_of(self.work, round_, cohort, self.samples, weights, float(total_weight))
        senders = frozenset(cohort)
        total = float(weights.sum())

        def serve(exchange: Exchange) -> None:
            exchange.serve(context, lambda left_out: context.ended(senders, frozenset(left_out)))

        self.streams.serve = serve
        # A party continues from its own model, or from the global model if it missed the last round.
        models = {party: local_model.model for party, local_model in self._party_models.items()}
        local_parties = [party for party in cohort if party in hosted]
        self._party_models = {
            party: PartyModel(models.get(party, self.params).clone()) for party in local_parties
        }
        self.causes = {}

        # Train in parts, up to each step at which a fragment is sent or applied.
        every = self.streams.every  # The local steps of a round.
        done = 0
        losses = dict.fromkeys(local_parties, 0.0)
        for step in range(1, every + 1):
            now = round_ * every + step  # The steps since the start of the run.
            if self.streams.meets(now) or step == every:
                with self.spans("train"):
                    self._train(round_, done, step)
                for party, local_model in self._party_models.items():
                    losses[party] += local_model.losses.item() * (step - done) / every
                done = step
                with self.spans("communicate"):
                    self.streams.meet(now, self._party_models, round_, total)

        if round_ + 1 == self.last:  # No later round could apply the fragments that are in flight.
            self.streams.finish(now, self._party_models, round_, total)
        return cohort, self._round_result(context, losses)

    def _train(self, round_: int, done: int, until: int) -> None:
        """Take the round's local steps ``done`` to ``until`` - 1 for every hosted party of the cohort."""
        self.executor.part = slice(done, until)
        models = [local_model.model for local_model in self._party_models.values()]
        for trained in self.executor.train(list(self._party_models), models, round_):
            local_model = self._party_models[trained.party_ids[0]]
            local_model.model += trained.update[0]
            base = self.streams.strategy.weights(
                self._amounts_of(trained.party_ids, trained.samples * self.tokens)
            )
            local_model.weights = self.cohort.weights(round_, list(trained.party_ids), base)
            local_model.losses = trained.loss.clone()

    def _exclude(self, party: int, update: Tensor) -> None:
        """Note why the party's update is excluded, and drop its optimiser state."""
        self.causes.setdefault(party, self.model.why_left_out(update))
        self.executor.optimizers.pop(party, None)

    def _round_result(self, context: Round, losses: dict[int, float]) -> ExchangeResult:
        """Combine the ranks' losses, exclusions and stop requests into the round's result (collective)."""
        sums = np.zeros(3)  # The weight, the weighted loss and the number of the parties that count.
        for party, local_model in self._party_models.items():
            if party not in self.causes:
                weight = float(local_model.weights[0])
                sums += weight, weight * losses[party], 1
        totals = gather_round_totals(self.transport, self.ledger, sums, len(self.causes))
        left_out = gather_party_ids(self.transport, [*self.causes]) if totals.left_out else ()
        weight, loss, parties = totals.sums.sum(0).tolist()
        return ExchangeResult(
            buffers={},
            weight=weight,
            loss=loss / weight if weight > 0 else float("nan"),
            parties=round(parties),
            left_out=left_out,
            dense_bytes=dense_bytes(self.model.shared, self.transport.size),
            counted=context.ended(frozenset(context.cohort), frozenset(left_out)).counted,
        )

    def evaluate(self) -> Scores:
        with loading_weights(self.model.module):
            self.model.load(self.params)
        return self.evaluator()

    def evaluate_in_full(self, rounds_done: int, has_time: Callable[[float], bool]) -> Scores | None:
        return self.evaluator.in_full(rounds_done, has_time, self.evaluate)

    def is_residual(self, name: str) -> bool:
        return name.startswith("exchange.")

    def is_inner_state(self, name: str) -> bool:
        return name == "own.model" or super().is_inner_state(name)

    def restore(self, state: RoundState) -> None:
        """Restore, then apply the updates in flight whose fragments are gone under a new model split."""
        super().restore(state)
        if EARLY in state.shared:
            for start, stop in state.shared[EARLY].tolist():
                update = read_range(state.shared["streams.update"], start, stop)
                self.streams.apply_now(slice(start, stop), update, self._party_models)

    def close(self) -> None:
        """Do nothing, because this mode holds no resources."""
