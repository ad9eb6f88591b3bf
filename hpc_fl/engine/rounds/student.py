"""Trains a student model to match a teacher's outputs, on samples that are spread over the ranks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from statistics import median
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812

from hpc_fl.comm.transport import Transport
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.generators import seeded_numpy
from hpc_fl.core.rng import below, key
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.exchange.robust.consensus import median_over_ranks
from hpc_fl.exchange.robust.norms import norm
from hpc_fl.training.batching.rows import OnDemandRows, Rows
from hpc_fl.training.batching.upload import upload
from hpc_fl.training.determinism import seed_generators
from hpc_fl.training.evaluation.measure import Measure
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.objectives.losses import CrossEntropy
from hpc_fl.training.objectives.objective import standard_loss
from hpc_fl.training.seeding import Stream, permutations

_PARTIES_PER_ROBUST_STEP: Final = 16


@dataclass(frozen=True)
class Samples:
    """The samples of all ranks, as one rank sees them.

    Attributes:
        x: This rank's samples.
        mine: For each sample of all ranks, its row in ``x``, or -1 if another rank has it.
        sizes: The number of consecutive samples that each party contributes. None for shared samples.
    """

    x: Rows
    mine: NDArray[np.int64]
    sizes: NDArray[np.int64] | None = None


def samples_of_parties(store: PartyStore, sizes: NDArray[np.int64]) -> Samples:
    """Return the samples of all parties in order of party id, given each party's number of samples."""
    hosted = store.of(store.party_ids)
    first = np.cumsum(sizes) - sizes
    local_rows = np.full(int(sizes.sum()), -1)
    for party, start, count in zip(hosted.party_ids, hosted.starts, hosted.counts, strict=True):
        local_rows[first[party] : first[party] + count] = np.arange(start, start + count)
    return Samples(OnDemandRows(hosted) if hosted.on_demand else hosted.x, local_rows, sizes)


def widened_to_sites(
    chosen: NDArray[np.int64], sizes: NDArray[np.int64], hosts: NDArray[np.int64], min_sites: int, stream: int
) -> NDArray[np.int64]:
    """Add one random sample each of further sites to a batch, until it has samples of ``min_sites`` sites.

    Args:
        chosen: The batch, as positions among the samples of all parties.
        sizes: The number of samples of each party.
        hosts: The rank of each party.
        min_sites: The fewest ranks whose gradients may be summed.
        stream: The key of the random draws.
    """
    ends = np.cumsum(sizes)
    # The search maps each position to its party, and ``hosts`` maps the party to its site.
    while len(sites := np.unique(hosts[np.searchsorted(ends, chosen, side="right")])) < min_sites:
        # Draw uniformly among the samples of the sites that the batch lacks. ``others`` are the ends of the
        # parties' ranges if only those samples are counted.
        others = np.where(np.isin(hosts, sites), 0, sizes).cumsum()
        draw = below(int(others[-1]), key(stream, len(sites)), np.arange(1), 1)[0]
        party = np.searchsorted(others, draw, side="right")
        # The sample is as far from its party's end in both ways of counting.
        chosen = np.concatenate([chosen, ends[party] - (others[party] - draw)])
    return chosen


@dataclass(eq=False, kw_only=True)
class StudentTrainer:
    """Knowledge distillation (Hinton, Vinyals, Dean: Distilling the Knowledge in a Neural Network, 2015).

    Each step draws a batch from the samples of all ranks. Every rank computes the gradient of the samples
    that it holds, and the gradients are summed, which sends 2(P-1)/P * 4n bytes a step as "allreduce".

    Args:
        model: The student.
        work: Provides the optimiser, the loss and the batch size.
        measure: Sums over the ranks.
        steps: The number of steps.
        temperature: Softens the class probabilities of student and teacher.
        robust_over: The ranks, if the influence of each party's samples is to be bounded. A step then draws
            equally many samples from each of up to 16 parties, clips each party's gradient to the median
            norm, and takes the median of their BatchNorm statistics.
        secure_sum: Sums a gradient over the ranks in place and under masks, instead of ``measure``.
        widen: Returns a batch with further samples if it would not hide each site, given a random key.
    """

    model: FlatModel
    work: LocalWork
    measure: Measure
    steps: int
    temperature: float
    robust_over: Transport | None = None
    secure_sum: Callable[[Tensor], None] | None = None
    widen: Callable[[NDArray[np.int64], int], NDArray[np.int64]] = lambda chosen, _: chosen

    def learn(self, samples: Samples, answers: Tensor, round_: int) -> None:
        """Train the model in place, identically on all ranks. Every rank must call it.

        Args:
            samples: This rank's samples and their positions among those of all ranks.
            answers: The teacher's outputs for ``samples.x``.
            round_: The round, which determines the learning rate and the batches.
        """
        # The index of this rank's first sample gives each rank dropout masks of its own.
        first = int(np.argmax(samples.mine >= 0))
        seed = key(key(self.work.seed, first), Stream.DISTIL, round_)
        seed_generators(seed, self.model.devices)
        with seeded_numpy(seed, enabled=self.work.seeds_numpy):
            self._take_steps(samples, answers, round_)

    def _take_steps(self, samples: Samples, answers: Tensor, round_: int) -> None:
        model = self.model
        total = len(samples.mine)
        optimizer = self.work.optimizer
        model.module.train()
        self._norms = [
            layer for layer in model.module.modules() if isinstance(layer, nn.BatchNorm1d) and layer.training
        ]

        # The optimiser works on views of the flat parameters, one for each of the module's parameters.
        leaves = [segment.of(model.params).detach().requires_grad_() for segment in model.segments]
        stepper = optimizer.stepper(
            leaves,
            optimizer.learning_rate(round_),
            model.hidden,
            (segment.name for segment in model.segments),
        )
        optimizer.set_momentum(stepper, round_)

        batch = min(self.work.steps.batch_size or total, total)
        for step in range(self.steps):
            stream = key(self.work.seed, Stream.DISTIL, round_, step)
            if self.robust_over is not None and samples.sizes is not None:
                grads = self._bounded_gradient(samples, samples.sizes, answers, stream, batch)
            else:
                # ``below`` draws ``batch`` positions under ``total``, the same on every rank.
                chosen = self.widen(below(total, stream, np.arange(1), batch)[0], stream)
                grads = self._gradient(samples, answers, chosen)
            self.sum(grads)
            with torch.no_grad():
                for leaf, segment, parameter in zip(leaves, model.segments, model.parameters, strict=True):
                    leaf.grad = segment.of(grads) if parameter.requires_grad else None
                stepper.step()
                model.publish()

    def sum(self, values: Tensor) -> None:
        """Sum float32 values over the ranks in place. Every rank must call this."""
        if self.secure_sum is None:
            self.measure.reduce(values, "allreduce")
        else:
            self.secure_sum(values)

    def _gradient(self, samples: Samples, answers: Tensor, chosen: NDArray[np.int64]) -> Tensor:
        """Return this rank's part of the mean gradient over the ``chosen`` samples, in the model's buffer."""
        local_rows = samples.mine[chosen]
        rows = upload(torch.from_numpy(local_rows[local_rows >= 0]), samples.x.device)
        for layer in self._norms:  # A single sample has no batch statistics, so it uses the running ones.
            layer.train(len(rows) > 1)
        if len(rows):
            loss = self._distillation_loss(self.model(samples.x[rows]), answers[rows]) / len(chosen)
            loss.backward()  # type: ignore[no-untyped-call]
        return self.model.collect_grads()

    def _bounded_gradient(
        self, samples: Samples, sizes: NDArray[np.int64], answers: Tensor, stream: int, batch: int
    ) -> Tensor:
        """Return this rank's part of the mean of some parties' gradients, each clipped to the median norm."""
        # Every rank draws the same parties.
        eligible = np.flatnonzero(sizes)
        starts = np.cumsum(sizes) - sizes
        order = permutations(np.array([stream], np.uint64), np.array([len(eligible)]))[0]
        parties: list[int] = eligible[order[:_PARTIES_PER_ROBUST_STEP]].tolist()
        batch_share = ceil_div(batch, len(parties))
        per_party = max(batch_share, batch if self._norms else 1)  # BatchNorm needs whole batches.

        # Compute the gradient of each drawn party that this rank hosts.
        gradients = dict[int, Tensor]()
        norms = np.zeros(len(parties))
        model = self.model
        statistics = self.model.values[self.model.trainable :]
        before = statistics.clone()
        reports = list[Tensor]()
        for place, party in enumerate(parties):
            if samples.mine[starts[party]] >= 0:  # The party's samples are on this rank.
                offsets = below(int(sizes[party]), key(stream, party), np.arange(1), per_party)[0]
                chosen = starts[party] + offsets
                gradient = self._gradient(samples, answers, chosen)
                if model.buffer_segments:
                    # Note the party's BatchNorm statistics, and reset them for the next party.
                    model.collect_buffers()
                    reports.append(statistics.cpu().clone())
                    self._set_statistics(before)
                if gradient.isfinite().all():
                    gradients[place] = gradient.clone()
                    norms[place] = norm(gradient)
        if model.buffer_segments:
            self._set_statistics(self._median_of(reports, len(before)))

        # Clip each gradient to the median of all drawn parties' norms.
        self.measure.reduce(norms, "control")
        bound = median(norms.tolist())
        mean = torch.zeros_like(self.model.params)
        for place, gradient in gradients.items():
            mean.add_(gradient, alpha=min(1.0, bound / (norms[place] or 1.0)) / len(parties))
        return mean

    def _median_of(self, reports: list[Tensor], length: int) -> Tensor:
        """Return the element-wise median of all ranks' ``reports``, each of shape (length,) (collective)."""
        assert self.robust_over is not None
        result = median_over_ranks(
            self.robust_over, torch.stack(reports) if reports else torch.zeros(0, length, dtype=torch.float32)
        )
        assert result is not None
        return result

    @torch.no_grad()
    def _set_statistics(self, values: Tensor) -> None:
        self.model.values[self.model.trainable :].copy_(values)
        self.model.publish()

    def _distillation_loss(self, outputs: Tensor, answers: Tensor) -> Tensor:
        """Return the batch's summed KL divergence of softened classes, or else its squared error."""
        if not isinstance(standard_loss(self.work.loss), CrossEntropy):
            return F.mse_loss(outputs, answers, reduction="none").flatten(1).mean(1).sum()
        student, teacher = (
            (logits / self.temperature).log_softmax(-1).flatten(0, -2) for logits in (outputs, answers)
        )
        divergences = F.kl_div(student, teacher, reduction="none", log_target=True).sum(-1)
        # T^2 keeps the gradient's size independent of the temperature T. The last factor averages over the
        # positions of a sample, such as its tokens.
        return divergences.sum() * self.temperature**2 * len(outputs) / len(divergences)
