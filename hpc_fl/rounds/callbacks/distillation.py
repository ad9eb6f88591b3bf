"""What follows the averaging of parameters in a round of :mod:`hpc_fl.strategies.distil`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.comm.transport import Transport
from hpc_fl.data.parties import PartyStore
from hpc_fl.exchange.outbox import finite_rows
from hpc_fl.flat import FlatModel
from hpc_fl.rounds.callbacks.base import Callback
from hpc_fl.rounds.pupil import Pupil, Samples, samples_of_parties
from hpc_fl.strategies.distil import Distil
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.telemetry.spans import Spans
from hpc_fl.training.context import Round
from hpc_fl.training.executor import LocalWork, Trained
from hpc_fl.training.measure import Measure


@dataclass(eq=False, kw_only=True)
class Distillation(Callback):
    """Brings one model to the answers of the parties' models, each weighed like its update.

    ``placement``: each rank's party ids; ``sizes``: samples of every party; ``shared``: the samples that all
    ranks have, or None: then those of ``store``. With ``shared`` the answers travel, once a round; without it
    the models do, as "broadcast".
    """

    options: Distil
    model: FlatModel
    work: LocalWork
    transport: Transport
    ledger: Ledger
    spans: Spans
    placement: Sequence[Sequence[int]]
    sizes: NDArray[np.int64]
    store: PartyStore
    shared: Tensor | None
    _taken: dict[int, tuple[float, Tensor]] = field(default_factory=dict, init=False)

    def __post_init__(self) -> None:
        self._measure = Measure(self.model, self.work.loss, self.transport, self.ledger)
        self._pupil = Pupil(
            model=self.model,
            work=self.work,
            measure=self._measure,
            steps=self.options.steps,
            temperature=self.options.temperature,
        )

    def on_trained(self, trained: Trained, params: Tensor, weights: NDArray[np.float32]) -> None:
        """Keep each party's model and weight as a teacher, unless its update or loss is not finite."""
        sound = (finite_rows(trained.update).cpu() & trained.loss.isfinite().cpu()).tolist()
        for party, row, weight, good in zip(trained.party_ids, trained.update, weights, sound, strict=True):
            if good and weight > 0:
                self._taken[party] = float(weight), params + row

    def after_server_step(self, params: Tensor, round_: Round) -> None:
        """Train the global model on the teachers' mean outputs."""
        with self.spans("train"):
            samples = self._samples()
            answers = self._answers(samples.x, round_.cohort)
            self.model.load(params)
            self._pupil.learn(samples, answers, round_.number)
            params[: self.model.trainable] = self.model.params

    def _samples(self) -> Samples:
        if self.shared is None:
            return samples_of_parties(self.store, self.sizes)
        rows = np.arange(len(self.shared))
        return Samples(self.shared, np.where(rows % self.transport.size == self.transport.rank, rows, -1))

    @torch.no_grad()
    def _answers(self, x: Tensor, cohort: Sequence[int]) -> Tensor:
        """The weighted mean of the outputs of all models taken, for each of ``x``."""
        self.model.module.eval()
        weight, total = torch.zeros(1, dtype=torch.float64), torch.zeros(0)
        for share, model in self._models(cohort):
            self.model.load(model)
            outputs = torch.cat([*self._measure.outputs(x)]) * share if len(x) else torch.zeros(0)
            total = total + outputs if len(total) else outputs
            weight += share
        if self.shared is not None:
            if not len(total):
                total = torch.cat([*self._measure.outputs(x)]) * 0
            total = total.cpu()
            self._measure.reduce(total, "allreduce")
            self._measure.reduce(weight, "headers")
        return (total / weight.item()).float().to(x.device)

    def _models(self, cohort: Sequence[int]) -> Iterator[tuple[float, Tensor]]:
        """Yield the weight and flat values of each teacher that this rank evaluates.

        With shared samples, these are the rank's own parties. Otherwise every model of the cohort is
        broadcast and yielded in host memory.
        """
        taken, self._taken = self._taken, {}
        if self.shared is not None:
            yield from taken.values()
            return
        hosts = {party: rank for rank, ids in enumerate(self.placement) for party in ids}
        for party in cohort:
            share, model = taken.pop(party, (0.0, torch.zeros(self.model.n)))
            message = torch.cat([model.cpu(), torch.tensor([share])])
            self.transport.broadcast(message, hosts[party])
            self.ledger.add("broadcast", message.nbytes if self.transport.rank == hosts[party] else 0)
            if message[-1] > 0:
                yield float(message[-1]), message[:-1]
