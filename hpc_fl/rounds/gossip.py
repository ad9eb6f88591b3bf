"""Rounds in which every party keeps a model of its own and mixes it with its neighbours'.

The parties of the cohort train from their own models; then each buffer is mixed by the round's matrix. What
goes into the buffers and comes out is the strategy's, who mixes with whom is the topology's, how it travels
is the mixers'.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.exchange import ExchangeResult, GossipExchange, Transforms
from hpc_fl.exchange.outbox import all_finite, finite_rows
from hpc_fl.flat import STATISTICS
from hpc_fl.multidevice import concatenate
from hpc_fl.resilience.lazy import copy_into, materialize
from hpc_fl.rounds.placement import model_placement
from hpc_fl.rounds.rounds import Rounds
from hpc_fl.strategies import legacy
from hpc_fl.strategies.decentralised import MODEL, Decentralised, LocalWorkResult, Own, rows_of
from hpc_fl.training.context import round_of, with_round
from hpc_fl.training.evaluate import ConsensusEvaluator, Scores
from hpc_fl.training.executor import LocalWork, Trained


@dataclass(kw_only=True, eq=False)
class GossipRounds(Rounds):
    """See :class:`Rounds`. ``samples``: how many each party has. ``params`` is the consensus model, the mean
    of all parties' models. ``rows``: by name, the buffers of the parties hosted here, (B, length).

    Parties outside of the cohort neither train nor mix. A party whose local work is not finite keeps its
    model, mixes it, and is reported as left out.
    """

    samples: NDArray[np.int64]
    work: LocalWork
    strategy: Decentralised
    exchange: GossipExchange
    evaluator: ConsensusEvaluator
    transforms: Transforms

    def __post_init__(self) -> None:
        super().__post_init__()
        self.strategy = legacy.decentralised(self.strategy)
        model, count = self.model, len(self.hosted)
        self._place = {party: place for place, party in enumerate(self.hosted)}
        self.rows = rows_of(self.strategy, model.values[: model.shared], count)
        statistics = model.values[model.trainable :].expand(count, -1).clone()
        self._statistics = {STATISTICS: statistics} if model.buffer_segments else {}
        mixed = self.rows | self._statistics
        self._own = {
            party: Own({name: rows[place] for name, rows in mixed.items()}, {})
            for party, place in self._place.items()
        }
        for own in self._own.values():
            self.strategy.init(own)
        self._kept = self.registry.rollback
        self.exchange.agree({MODEL: model.values[: model.shared]})
        self._gone: frozenset[int] = frozenset()
        self._register_state()

    def _register_state(self) -> None:
        registry, model, exchange = self.registry, self.model, self.exchange
        registry.add_tensor(
            "params", lambda: self.evaluator.mean(self._models()), partial(copy_into, self.params)
        )
        registry.add_tensor(
            "gone", lambda: torch.tensor(sorted(self._gone), dtype=torch.int64), self._restore_gone
        )
        self._register_local_training(self.work.optimizer)
        self._register_transforms(self.transforms)
        mixed = {party: dict(own.mixed) for party, own in self._own.items()}
        registry.add_party_dict("own", mixed, in_place=True)
        kept = {party: own.kept for party, own in self._own.items()}
        placement = model_placement(model, self.strategy.host_state)
        registry.add_party_dict("strategy", kept, placement, in_place=True, rollback=True)
        registry.add_parties("exchange", exchange.state, exchange.restore)

    def _restore_gone(self, parties: Tensor) -> None:
        self._gone = frozenset(materialize(parties).tolist())

    def remove(self, parties: Iterable[int]) -> None:
        """Goes on without ``parties`` from the next round: weights are those of the graph without them. Every
        rank must call it, with the same parties. What was compressed begins anew, and so do corrections. The
        consensus model still counts the last models of those whose rank is there.
        """
        self._gone |= frozenset(parties)
        self.exchange.reset()
        for party, own in self._own.items():
            if party not in self._gone:
                self.strategy.parties_gone(own)

    def step(self, round_: int, *, stop: bool) -> tuple[tuple[int, ...], ExchangeResult]:
        cohort = tuple(party for party in self.cohort(round_) if party not in self._gone)
        present = None if len(cohort) == len(self.samples) else frozenset(cohort)
        alike, parties = np.ones(len(cohort), np.float32), float(len(self.samples))
        context = round_of(self.work, round_, cohort, self.samples, alike, parties)
        self.transforms.serve(context)
        strategy = with_round(self.strategy, context)
        mixed = {name: rows.clone() for name, rows in self.rows.items()} if self.strategy.overlap else None
        under_way = None if mixed is None else self.exchange.start(mixed, round_, present)
        rates: dict[int, float] = {}
        sums, left_out = np.zeros(3), list[int]()
        self.causes = {}
        for group in self._train(strategy, cohort, round_):
            with self.spans("encode"):
                update = {"update": group.update[:, : self.model.shared]}
                self.transforms.per_party(update, group.party_ids, round_)
                for party, local, loss in self._take_in(strategy, group, context.local_lr):
                    rates[party] = local.rate
                    if local.sound:
                        sums += (1.0, loss, 1.0)
                    else:
                        left_out.append(party)
        with self.spans("communicate"):
            self.transforms.adapt()
            left = self.exchange.mix(self.rows, round_, present) if under_way is None else under_way.wait()
            if self._statistics:
                left += self.exchange.mix(self._statistics, round_, present)
        with self.spans("decode"):
            model = (self.rows if mixed is None else mixed)[MODEL]
            for party, rate in rates.items():
                own = self._own[party]
                strategy.after_mixing(own, model[self._place[party]], rate)
                for statistics in self._statistics.values():
                    statistics[self._place[party]].div_(strategy.mass(own))
        with self.spans("communicate"):
            result = self.exchange.report(sums, sorted({*left_out, *left}), stop)
        counted = tuple(party for party in cohort if party not in result.left_out)
        return cohort, replace(result, counted=counted)

    def _train(self, strategy: Decentralised, cohort: tuple[int, ...], round_: int) -> Iterator[Trained]:
        hook = self._kept.guard(strategy.hook({party: own.kept for party, own in self._own.items()}))
        mine = [party for party in cohort if party in self._place]
        self._kept.begin(mine)
        everybody = self._models()
        models = [everybody[self._place[party]] for party in mine]
        return self.spans.each("train", self.executor.train(mine, models, round_, hook))

    def _models(self) -> Tensor:
        """Return the hosted parties' models (B, n). Their personal parameters are kept in ``buffers``."""
        rows, model = self.rows[MODEL], self.model
        personal = self.params[model.shared : model.trainable].expand(len(rows), -1)
        return concatenate([rows, personal, *self._statistics.values()]) if model.n > model.shared else rows

    def _take_in(
        self, strategy: Decentralised, trained: Trained, rate: float
    ) -> Iterator[tuple[int, LocalWorkResult, float]]:
        """Takes what parties have trained into their buffers; gives each with its work and its loss."""
        sound = [True] * len(trained.party_ids)
        if not all_finite(trained.loss, {"update": trained.update}):
            sound = (finite_rows(trained.update) & trained.loss.isfinite()).tolist()
        steps = (trained.steps * sound).tolist()
        counted = [party for party, good in zip(trained.party_ids, sound, strict=True) if good]
        self._kept.end(trained.party_ids, counted)
        for place, party in enumerate(trained.party_ids):
            update, own = trained.update[place], self._own[party]
            if not sound[place]:
                self.causes[party] = self.model.why_left_out(update)
                update.zero_()
            update, _, change = update.tensor_split([self.model.shared, self.model.trainable])
            for statistics in self._statistics.values():
                statistics[self._place[party]].add_(change).mul_(strategy.mass(own))
            local = LocalWorkResult(update, rate * steps[place], sound[place])
            strategy.before_mixing(own, local)
            yield party, local, float(trained.loss[place])

    def evaluate(self) -> Scores:
        scores = self.evaluator(self._models())
        self.params.copy_(self.model.values)
        return scores

    def close(self) -> None:
        self.exchange.close()
