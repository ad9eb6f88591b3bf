"""The distillation that follows the averaging in each round of :mod:`hpc_fl.strategies.distil`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import PARTY_MODELS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.rounds.student import Samples, StudentTrainer, samples_of_parties
from hpc_fl.exchange.outbox import finite_rows
from hpc_fl.exchange.robust.consensus import median_over_ranks
from hpc_fl.exchange.robust.median import FEWEST_FOR_MEDIAN, Median
from hpc_fl.strategies.distil import Distil
from hpc_fl.training.batching.rows import Rows
from hpc_fl.training.context import Round
from hpc_fl.training.evaluation.measure import Measure, loading_weights
from hpc_fl.training.executor import LocalWork, Trained
from hpc_fl.training.objectives.losses import CrossEntropy
from hpc_fl.training.objectives.objective import standard_loss
from hpc_fl.training.party_attributes import PartyAttributes


@dataclass(eq=False, kw_only=True)
class Distillation(Callback):
    """Trains the averaged model to match the outputs of the round's party models, the teachers.

    A teacher is the global model plus the party's update as the server accepted it, so clipping, robust rules
    and simulated attacks apply to it too. The target is the weighted mean of the teachers' outputs, or their
    coordinate-wise median under a robust rule.

    Attributes:
        options: The strategy, with the number of steps and the temperature.
        model: The working model.
        attributes: The parties' attributes in that model, which the distillation must not change.
        work: The optimiser, the loss and the batch size.
        transport: The ranks that take part.
        ledger: Counts the bytes that are sent.
        spans: The timers.
        placement: The ids of the parties that each rank hosts.
        sizes: The number of samples of every party.
        store: The samples of the hosted parties.
        shared: Samples that every rank has, for which the teachers' outputs are sent. With None, the parties'
            own samples are used, and every teacher is broadcast.
    """

    options: Distil
    model: FlatModel
    attributes: PartyAttributes
    work: LocalWork
    transport: Transport
    ledger: Ledger
    spans: Spans
    placement: Sequence[Sequence[int]]
    sizes: NDArray[np.int64]
    store: PartyStore
    shared: Tensor | None
    # The weight and the flat model of each hosted party, and the global model from which they started.
    _teachers: dict[int, tuple[float, Tensor]] = field(default_factory=dict, init=False)
    _start: Tensor | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self.transport = declare(self.transport, PARTY_MODELS)
        self._measure = Measure(self.model, self.work.loss, self.transport, self.ledger)
        self._student = StudentTrainer(
            model=self.model,
            work=self.work,
            measure=self._measure,
            steps=self.options.steps,
            temperature=self.options.temperature,
        )

    def on_trained(self, trained: Trained, params: Tensor, weights: NDArray[np.float32]) -> None:
        """Keep each party's model and weight, unless its update or loss is not finite."""
        if self._start is None:
            self._start = params[: self.model.shared].clone()
        finite = (finite_rows(trained.update).cpu() & trained.loss.isfinite().cpu()).tolist()
        for party, row, weight, valid in zip(trained.party_ids, trained.update, weights, finite, strict=True):
            if valid and weight > 0:
                self._teachers[party] = float(weight), params + row

    def after_server_step(self, params: Tensor, round_: Round) -> None:
        """Train the global model on the teachers' combined outputs."""
        with self.spans("train"), self.attributes.outside_parties():
            self._keep_accepted(round_)
            samples = self._samples()
            self.model.module.eval()
            if round_.robust:
                targets = self._median_outputs(samples.x, round_.counted, params)
            else:
                targets = self._mean_outputs(samples.x, round_.counted)
            self._load(params)
            self._student.robust_over = self.transport if round_.robust else None
            self._student.learn(samples, targets, round_.number)
            params[: self.model.trainable] = self.model.params

    def _load(self, values: Tensor) -> None:
        with loading_weights(self.model.module):
            self.model.load(values)

    def _keep_accepted(self, round_: Round) -> None:
        """Drop the teachers whose update did not count, and give the others their accepted update."""
        start = self._start
        self._start = None
        self._teachers = {party: entry for party, entry in self._teachers.items() if party in round_.counted}
        for party, (_, teacher) in self._teachers.items():
            if start is not None and party in round_.applied:
                teacher[: len(start)].copy_(start + round_.applied[party]["update"])

    def _samples(self) -> Samples:
        if self.shared is None:
            return samples_of_parties(self.store, self.sizes)
        rows = np.arange(len(self.shared))
        # Every rank has all shared samples, and the ranks take them in turn.
        return Samples(self.shared, np.where(rows % self.transport.size == self.transport.rank, rows, -1))

    @torch.no_grad()
    def _median_outputs(self, x: Rows, parties: Sequence[int], averaged: Tensor) -> Tensor:
        """Return the median of the teachers' outputs. The ``averaged`` model fills up to three teachers."""
        outputs = [self._comparable_outputs(x, model) for _, model in self._models(parties)]
        averaged_outputs = self._comparable_outputs(x, averaged)
        # With shared samples the ranks pool their rows, so only one rank may add the filling.
        if self.shared is None or self.transport.rank == 0:
            outputs += [averaged_outputs] * (FEWEST_FOR_MEDIAN - len(parties))
        rows = torch.stack(outputs) if outputs else averaged_outputs.new_empty(0, *averaged_outputs.shape)
        if self.shared is None:
            return Median()(rows, torch.ones(len(rows), dtype=torch.float32)).to(x.device)
        median = median_over_ranks(self.transport, rows.flatten(1), self.ledger, "broadcast")
        assert median is not None
        return median.view_as(averaged_outputs).to(x.device)

    def _comparable_outputs(self, x: Rows, values: Tensor) -> Tensor:
        """Return a model's outputs in host memory. Logits are normalised, since their offset is arbitrary."""
        if not len(x):
            return torch.zeros(0, dtype=torch.float32)
        self._load(values)
        outputs = torch.cat([*self._measure.outputs(x)]).float().cpu()
        return outputs.log_softmax(-1) if isinstance(standard_loss(self.work.loss), CrossEntropy) else outputs

    @torch.no_grad()
    def _mean_outputs(self, x: Rows, parties: Sequence[int]) -> Tensor:
        """Return the weighted mean of the teachers' outputs for ``x``."""
        weight = torch.zeros(1, dtype=torch.float64)
        total = torch.zeros(0, dtype=torch.float32)
        for share, model in self._models(parties):
            self._load(model)
            if len(x):
                outputs = torch.cat([*self._measure.outputs(x)]) * share
            else:
                outputs = torch.zeros(0, dtype=torch.float32)
            total = total + outputs if len(total) else outputs
            weight += share

        if self.shared is not None:
            # Each rank has summed over its own teachers. One without any contributes zeros of that shape.
            if not len(total):
                total = torch.cat([*self._measure.outputs(x)]) * 0
            total = total.cpu()
            self._measure.reduce(total, "allreduce")
            self._measure.reduce(weight, "headers")
        return (total / weight.item()).float().to(x.device)

    def _models(self, parties: Sequence[int]) -> Iterator[tuple[float, Tensor]]:
        """Yield the weight and flat values of each teacher that this rank evaluates.

        With shared samples, these are the rank's own parties. Otherwise the model of each of ``parties`` is
        broadcast and yielded in host memory.
        """
        teachers = self._teachers
        self._teachers = {}
        if self.shared is not None:
            yield from teachers.values()
            return
        hosts = {party: rank for rank, ids in enumerate(self.placement) for party in ids}
        for party in parties:
            share, model = teachers.pop(party, (0.0, torch.zeros(self.model.n, dtype=torch.float32)))
            # The message is the model followed by its weight. A weight of 0 means that there is no teacher.
            message = torch.cat([model.cpu(), torch.tensor([share], dtype=torch.float32)])
            self.transport.broadcast(message, hosts[party])
            self.ledger.add("broadcast", message.nbytes if self.transport.rank == hosts[party] else 0)
            if message[-1] > 0:
                yield float(message[-1]), message[:-1]
