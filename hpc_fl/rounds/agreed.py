"""Rounds in which all parties agree on one model.

The parties of the cohort train from the current parameters until the clock closes the round; the updates of
those that count are exchanged; every rank applies the mean. What the parties do is the executor's, what
travels and what is done with it is the strategy's, how it travels is the exchange's.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from hpc_fl.exchange import Exchange, Mixed, Updates
from hpc_fl.exchange.elements import OwnElements
from hpc_fl.flat import STATISTICS
from hpc_fl.multidevice import concatenate
from hpc_fl.rounds.clock import Clock
from hpc_fl.rounds.distil import Distiller
from hpc_fl.rounds.pace import Pace
from hpc_fl.rounds.placement import model_placement
from hpc_fl.rounds.prune import Pruning
from hpc_fl.rounds.registry import RoundState
from hpc_fl.rounds.rounds import Rounds
from hpc_fl.rounds.selection import Selection
from hpc_fl.state import PartyStates
from hpc_fl.strategies import earlier
from hpc_fl.strategies.dual import Dual
from hpc_fl.strategies.strategy import Strategy
from hpc_fl.training.cocoa import Cocoa
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.context import Round, round_of, serving
from hpc_fl.training.evaluate import Evaluator, Scores
from hpc_fl.training.executor import LocalWork, Received, StepHook, Trained, rows_of
from hpc_fl.training.optim import unmoved
from hpc_fl.training.whole_gradient import WholeGradients


@dataclass(kw_only=True, eq=False)
class AgreedRounds(Rounds):
    """See :class:`Rounds`. ``samples``: how many each party has; ``tokens``: how many are in each, where
    parties count by them. ``params`` holds the agreed values.
    """

    samples: NDArray[np.int64]
    work: LocalWork
    clock: Clock
    strategy: Strategy
    exchange: Exchange
    evaluator: Evaluator
    whole_gradients: WholeGradients | None = None
    distiller: Distiller | None = None
    selection: Selection | None = None
    pruning: Pruning | None = None
    elements: OwnElements | None = None
    dual: Cocoa | None = None
    pace: Pace | None = None
    tokens: int = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        self._here = self.hosted if isinstance(self.hosted, range) else frozenset(self.hosted)
        self.strategy = earlier.agreed(self.strategy)
        self._state = self._initial_server_state()
        self._parties: PartyStates = {}
        self._kept = self.registry.rollback
        self._own = self.strategy.own_hook(self.params) is not None
        self.evaluator.own = self._parties if self._own or type(self.elements) is OwnElements else {}
        if self.elements is not None:
            self.elements.agreed, self.elements.parties = self.params, self._parties
        self._seen: set[int] = set()
        self._facts: dict[str, float] = {}
        self._draws: dict[int, int] | None = None
        self._ages: dict[int, int] = {}
        self._version = -1
        self.renew(self.cohort)
        self._register_state()

    def _initial_server_state(self) -> dict[str, Tensor]:
        """Call ``strategy.init``. It takes one device, so a multi-device model's state starts on the host."""
        model, strategy = self.model, self.strategy
        if len(model.layout.devices) == 1:
            return strategy.init(model.shared, model.device)
        state = strategy.init(model.shared, torch.device("cpu"))
        return model_placement(model, strategy.host_state).apply(state)

    def _register_state(self) -> None:
        registry, model, exchange = self.registry, self.model, self.exchange
        registry.add_tensor("params", lambda: self.params)
        placement = model_placement(model, self.strategy.host_state)
        registry.add_shared_dict("server", self._state, placement)
        registry.add_party_dict("strategy", self._parties, placement, rollback=True)
        self._register_local_training(self.work.optimizer)
        self._register_transforms(exchange.transforms)
        registry.add_parties("exchange", exchange.state, exchange.restore)
        if (pruning := self.pruning) is not None:
            registry.add_tensor("mask", lambda: pruning.mask)
            registry.add_tensor("rewound", lambda: pruning.rewound)
        if self.pace is not None:
            registry.add_shared("version", self.pace.state, self.pace.restore, model_placement(model))
        if self.selection is not None:
            placement = model_placement(model, self.selection.host_state)
            registry.add_shared_dict("selection", self.selection.shared, placement)
            registry.add_party_dict("selection", self.selection.parties, placement)

    def renew(self, cohort: Cohort) -> None:
        super().renew(cohort)
        self._total = float(self.strategy.weights(self.samples * self.tokens).sum())

    def step(self, round_: int, *, stop: bool) -> tuple[tuple[int, ...], Mixed]:
        if self.pace is not None and self._version != round_:
            if not self.pace.virtual:  # parties begin before it is known who will be in the round
                beginning = serving(self.strategy, Round(agreed=self.params))
                self.pace.hook = beginning.hook(self._state, self._parties)
            self.pace.publish(round_, self.params)
        with self.spans("train"):  # in real time parties train meanwhile
            cohort = self.cohort(round_)
        if self.selection is not None:
            cohort = self.selection.before(cohort, self.params)
        self._draws = self.cohort.draws(round_)
        if self.pace is not None:
            began = self.pace.version(round_).began
            self._ages = {party: round_ - began[party] for party in cohort}
        self.causes, weights = {}, self._weights(cohort, self.samples[list(cohort)])
        total, mine = float(weights.sum()), [party for party in cohort if party in self._here]
        context = round_of(self.work, round_, cohort, self.samples, weights, self._total)
        context = replace(context, agreed=self.params, expected=self.cohort.expected())
        if self.pace is not None:
            context = self._in_time(context)
        strategy = serving(self.strategy, context)
        self.exchange.serve(context, lambda left_out: context.ended(self._came(cohort), frozenset(left_out)))
        updates: Iterable[Updates] = self._updates(strategy, mine, round_)
        if self.selection is not None:
            updates = self.selection.after(updates, cohort, round_)
        mixed = self.exchange(updates, round_, total=total, stop=stop)
        kept = frozenset(mixed.counted)
        if self.selection is not None and self.selection.sent is not None:
            kept |= frozenset(cohort) - self.selection.sent  # who need not send has trained all the same
        self._kept.end(mine, kept)
        if self.elements is not None:
            self.elements.arrived(mixed.buffers["update"])
        if mixed.changes:  # by zeros the server's momentum would go on
            self._apply(strategy, context, mixed, total)
            if self.elements is not None:
                self.elements.take([party for party in mine if party in mixed.counted])
        if self.pace is not None:
            self._version = round_ + 1
            self.pace.publish(self._version, self.params, cohort)
        return cohort, mixed

    def _apply(self, strategy: Strategy, context: Round, mixed: Mixed, total: float) -> None:
        """What every rank does with the means, alike."""
        round_, parameters = context.number, self.params[: self.model.shared]
        if self.selection is not None:
            means = {name: mean for name, mean in mixed.buffers.items() if name != STATISTICS}
            self.selection.complete(means, mixed.weight / total)
        with self.spans("decode"), unmoved(self._without_gradient(mixed.buffers)):
            ended = replace(context, counted=mixed.counted)
            if self.dual is not None or self._adds:
                mixed.buffers["update"].mul_(ended.share)
            serving(strategy, ended).apply(parameters, mixed.buffers, self._state)
            if STATISTICS in mixed.buffers:  # where few arrive at once, they do not speak for all
                some = self.pace is not None and self.pace.few
                statistics = self.params[self.model.trainable :]
                statistics.lerp_(mixed.buffers[STATISTICS], ended.share if some else 1.0)
        if self.distiller is not None:
            with self.spans("train"):
                self.distiller(self.params, context.cohort, round_)
        if self.pruning is not None:
            self.pruning(self.params, round_)
        if self.dual is not None:
            self._facts["duality_gap"] = self.dual.gap(self.params)

    def _in_time(self, context: Round) -> Round:
        """The round with the ages of what parties began with."""
        assert self.pace is not None
        self._facts["staleness"] = sum(self._ages.values()) / max(1, len(self._ages))
        if self.pace.virtual:
            self._facts["virtual_seconds"] = self.pace.version(context.number).seconds
        return replace(context, ages=self._ages)

    @property
    def _adds(self) -> bool:
        """Whether parties arrive one by one, and a round of all is the sum of what they add, which the
        algorithm does not see to itself.
        """
        return self.pace is not None and self.pace.adds and not isinstance(self.strategy, Dual)

    def _came(self, cohort: tuple[int, ...]) -> frozenset[int]:
        """Who was in time, and sent something."""
        if self.selection is not None and self.selection.sent is not None:
            return self.selection.sent
        return self.clock.came if self.clock.early else frozenset(cohort)

    def _weights(self, parties: Sequence[int], samples: NDArray[Any]) -> NDArray[np.float32]:
        """Of each party: as often as it was drawn, or what the strategy says; less if it comes late."""
        if self._draws is None:
            weights = self.strategy.weights(samples * self.tokens)
            if self.pace is not None and self.pace.from_start:
                weights = weights * np.array([self._ages[party] + 1 for party in parties], np.float32) ** -0.5
            return weights
        return np.array([self._draws[party] for party in parties], np.float32)

    def _without_gradient(self, mixed: Mapping[str, Tensor]) -> list[Tensor]:
        """Where gradients travel, the values and server state of the parameters that nobody had one for."""
        if not self.strategy.gradient_only:
            return []
        shared, grads = self.model.shared, mixed["update"]
        unused = [segment for segment in self.model.shared_segments if not segment.of(grads).any()]
        flat = [self.params, *(tensor for tensor in self._state.values() if tensor.numel() == shared)]
        return [segment.of(tensor) for tensor in flat for segment in unused]

    def _updates(self, strategy: Strategy, mine: Sequence[int], round_: int) -> Iterator[Updates]:
        """What the parties hosted here bring, as they finish."""
        self._seen.update(mine)
        self._kept.begin(mine)
        hook = self._kept.guard(strategy.hook(self._state, self._parties))
        turns = self.clock.turns(mine, round_, self.executor.side_by_side)
        training = (self._train(strategy, turn, round_, hook) for turn in turns)
        for trained in self.clock(self.spans.each("train", chain.from_iterable(training))):
            weights = self._weights(trained.party_ids, trained.samples)
            if self.distiller is not None:
                self.distiller.take(trained, self.params, weights)
            with self.spans("encode"):
                travelling = self._travelling(strategy, trained)
            yield Updates(trained.party_ids, travelling, weights, trained.loss)
            for party in set(self.exchange.left_out) - self.causes.keys():
                self.causes[party] = self._cause(travelling, trained.party_ids.index(party))
            del trained, travelling  # its memory is free before the next parties train

    def _train(
        self, strategy: Strategy, parties: Sequence[int], round_: int, hook: StepHook | None
    ) -> Iterator[Trained]:
        received = self._received(strategy, parties)
        gradients = self.whole_gradients and self.whole_gradients(parties, received, round_)
        for trained in self.executor.train(parties, received, round_, hook):
            trained.gradients = gradients or {}
            yield trained
        if self._own:
            self._train_own(strategy, parties, round_)

    def _train_own(self, strategy: Strategy, parties: Sequence[int], round_: int) -> None:
        """The models that these parties have besides; one that is not finite stays as it was."""
        models = [self._parties.get(party, {}).get("model", self.params) for party in parties]
        before = dict(zip(parties, models, strict=True))
        hook = strategy.own_hook(self.params[: self.model.shared])
        for trained in self.executor.train(parties, models, round_, hook):
            for party, update in zip(trained.party_ids, trained.update, strict=True):
                if update.isfinite().all():
                    self._parties[party] = {"model": before[party] + update}

    def _received(self, strategy: Strategy, parties: Sequence[int]) -> Received:
        if self.elements is not None:
            return self.elements.start(parties)
        if self.pace is not None:
            starts = [self.pace.start(party, strategy.round.number) for party in parties]
            if any(start is not None for start in starts):
                return [self.params if start is None else start for start in starts]
        return strategy.start(self.params, parties, self._state, self._parties)

    def _travelling(self, strategy: Strategy, trained: Trained) -> Mapping[str, Tensor]:
        """What the exchange takes of these parties, by name.

        Statistics travel as values, not as changes: a mean of variances, none below zero, is not either.
        """
        received = self._received(strategy, trained.party_ids)
        if received is not self.params:
            behind = self.params - rows_of(received, range(len(trained.party_ids)))
            if strategy.from_start or self._adds or (self.pace is not None and self.pace.from_start):
                trained.behind = dict(
                    zip(trained.party_ids, behind[:, : self.model.shared].clone(), strict=True)
                )
                behind[:, : None if self._adds else self.model.trainable] = 0
            trained.update -= behind
        self._kept.writes(trained.party_ids)
        statistics = trained.update[:, self.model.trainable :]
        trained.update = trained.update[:, : self.model.shared]
        travelling = strategy.report(trained, self._state, self._parties)
        if not self.model.buffer_segments:
            return travelling
        return {**travelling, STATISTICS: statistics + self.params[self.model.trainable :]}

    def _cause(self, travelling: Mapping[str, Tensor], place: int) -> str:
        """Explain why the party in row ``place`` was excluded."""
        rows = {name: buffer[place] for name, buffer in travelling.items()}
        personal = torch.zeros_like(self.params[self.model.shared : self.model.trainable])
        rest = concatenate([personal, rows.pop(STATISTICS, self.params[:0])])
        return self.model.why_left_out(*(concatenate([row, rest]) for row in rows.values()))

    def measured(self) -> Mapping[str, Any]:
        left = {} if self.pruning is None else {"weights_left": self.pruning.left}
        return (
            left
            | self._times()
            | self._facts
            | {name: float(tensor) for name, tensor in self._state.items() if not tensor.dim()}
        )

    def _times(self) -> dict[str, Any]:
        """Of each party of the cohort, how old its version was, and from when to when it trained."""
        if self.pace is None:
            return {}
        spans = self.pace.version(self._version - 1).spans
        times = [[round(at, 4) for at in spans[party]] for party in self._ages if spans]
        return {"ages": [*self._ages.values()], **({"spans": times} if times else {})}

    def module(self) -> nn.Module:
        return self.evaluator.module()

    def evaluate(self) -> Scores:
        self.model.load(self.params)
        return self.evaluator()

    def state(self) -> RoundState:
        """Return the registered state, listing every party that has trained even if it is stateless."""
        state = super().state()
        return RoundState(state.shared, {party: {} for party in self._seen} | state.parties)

    def restore(self, state: RoundState) -> None:
        super().restore(state)
        self._seen.update(state.parties)

    def halt(self) -> None:
        if self.pace is not None:
            self.pace.close()

    def close(self) -> None:
        self.halt()
        self.clock.close()
