"""A model that learns to answer as others do, on samples that lie on all ranks."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812

from hpc_fl.counter import below, key
from hpc_fl.data.parties import PartyStore
from hpc_fl.flat import FlatModel
from hpc_fl.training.determinism import seed_generators
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.losses import LOSSES
from hpc_fl.training.measure import Measure
from hpc_fl.training.seeding import Stream
from hpc_fl.training.upload import upload


@dataclass(frozen=True)
class Samples:
    """Those of all ranks: ``x`` are this rank's, ``mine`` the row there of each of all samples, -1 where
    another rank has it.
    """

    x: Tensor
    mine: NDArray[np.int64]


def samples_of_parties(store: PartyStore, sizes: NDArray[np.int64]) -> Samples:
    """All parties' samples, by party id; ``sizes``: how many each party has."""
    here, first = store.of(store.party_ids), np.cumsum(sizes) - sizes
    mine = np.full(int(sizes.sum()), -1)
    for party, start, count in zip(here.party_ids, here.starts, here.counts, strict=True):
        mine[first[party] : first[party] + count] = np.arange(start, start + count)
    return Samples(here.x, mine)


@dataclass(eq=False, kw_only=True)
class Pupil:
    """``model`` takes ``steps`` with the local optimiser of ``work`` towards answers softened by
    ``temperature`` (Hinton, Vinyals, Dean: Distilling the Knowledge in a Neural Network, 2015). Each step
    takes a batch of all samples, of which every rank works on those it has, and adds the gradients up: bytes
    "allreduce", 2(P-1)/P * 4n a step.
    """

    model: FlatModel
    work: LocalWork
    measure: Measure
    steps: int
    temperature: float

    def learn(self, samples: Samples, answers: Tensor, round_: int) -> None:
        """Train the model in place, identically on all ranks. Every rank must call it.

        Args:
            samples: This rank's samples and their positions among those of all ranks.
            answers: The teacher's outputs for ``samples.x``.
            round_: The round, which determines the learning rate and the batches.
        """
        model, total, optimizer = self.model, len(samples.mine), self.work.optimizer
        model.module.train()
        norms = [layer for layer in model.module.modules() if isinstance(layer, nn.BatchNorm1d)]
        norms = [layer for layer in norms if layer.training]
        # The index of this rank's first sample gives each rank dropout masks of its own.
        first = int(np.argmax(samples.mine >= 0))
        seed_generators(key(key(self.work.seed, first), Stream.DISTIL, round_), model.devices)
        leaves = [segment.of(model.params).detach().requires_grad_() for segment in model.segments]
        stepper = optimizer.stepper(leaves, optimizer.learning_rate(round_), model.hidden)
        batch = min(self.work.steps.batch_size or total, total)
        for step in range(self.steps):
            chosen = below(total, key(self.work.seed, Stream.DISTIL, round_, step), np.arange(1), batch)[0]
            mine = samples.mine[chosen]
            rows = upload(torch.from_numpy(mine[mine >= 0]), samples.x.device)
            for layer in norms:  # A single sample has no batch statistics, so it uses the running ones.
                layer.train(len(rows) > 1)
            if len(rows):
                outputs = model(samples.x[rows])
                (self._distance(outputs, answers[rows]) / batch).backward()  # type: ignore[no-untyped-call]
            grads = model.collect_grads()
            self.measure.reduce(grads, "allreduce")
            with torch.no_grad():
                for leaf, segment in zip(leaves, model.segments, strict=True):
                    leaf.grad = segment.of(grads)
                stepper.step()
                model.publish()

    def _distance(self, outputs: Tensor, answers: Tensor) -> Tensor:
        """Summed over a batch: the divergence of softened classes; of other outputs the squared error."""
        if self.work.loss is not LOSSES["cross_entropy"]:
            return F.mse_loss(outputs, answers, reduction="none").flatten(1).mean(1).sum()
        student, teacher = (
            (each / self.temperature).log_softmax(-1).flatten(0, -2) for each in (outputs, answers)
        )
        each = F.kl_div(student, teacher, reduction="none", log_target=True).sum(-1)
        return each.sum() * self.temperature**2 * len(outputs) / len(each)
