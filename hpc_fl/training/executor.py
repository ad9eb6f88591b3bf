"""What every executor of local work takes and gives, and what parties keep between rounds."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.comm.transport import Transport
from hpc_fl.data.parties import PartyStore
from hpc_fl.flat import FlatModel
from hpc_fl.multidevice import place_like
from hpc_fl.state import PartyStates
from hpc_fl.training.batches import LocalSteps
from hpc_fl.training.losses import Loss
from hpc_fl.training.optim import OptimizerSpec

Received: TypeAlias = Tensor | Sequence[Tensor]
"""The values that parties start from, (n,): the same for all, or for each party its own."""


@dataclass(frozen=True)
class LocalWork:
    """What one party does with the received model in one round.

    ``clip_norm``: each step's gradient is scaled to at most this L2 norm. ``gradient_only``: the party takes
    one batch and hands back minus its gradient instead of an update (synchronous SGD); optimiser and epochs
    are then not used. ``keep_optimizer``: a party's optimiser goes on with what it remembers of earlier
    rounds. ``variance_reduced``: see :mod:`hpc_fl.training.svrg`. ``accumulate``: a step's samples go through
    the model in so many parts, whose gradients add up.
    """

    steps: LocalSteps
    optimizer: OptimizerSpec
    loss: Loss
    seed: int
    clip_norm: float | None = None
    gradient_only: bool = False
    keep_optimizer: bool = False
    variance_reduced: bool = False
    accumulate: int = 1


class StepHook:
    """What an algorithm does during local work (FedProx, SCAFFOLD, pruning, ...); here nothing.

    An executor calls it for one party or for many at once: every tensor has a row for each of ``party_ids``,
    (B, trainable), and a method may write only what it names.
    ``received``: what the parties started from. What it
    changes of the states that the strategy was given of ``party_ids`` is put back for those that the round
    does not count in the end.
    """

    def start(self, party_ids: Sequence[int], received: Tensor) -> None:
        """Before the first local step of a round."""

    def gradient(self, party_ids: Sequence[int], params: Tensor, grads: Tensor, received: Tensor) -> None:
        """Before each local step: may change ``grads`` in place, ahead of clipping and the optimiser."""

    def project(self, party_ids: Sequence[int], params: Tensor, received: Tensor) -> None:
        """Run before the first step and after each step. May change ``params`` to enforce a constraint."""

    def end(self, party_ids: Sequence[int], params: Tensor, received: Tensor) -> None:
        """After the last local step of a round."""


@dataclass(frozen=True)
class Corrected(StepHook):
    """``correct`` is the :meth:`gradient` above, which is all that most algorithms do."""

    correct: Callable[[Sequence[int], Tensor, Tensor, Tensor], object]

    def gradient(self, party_ids: Sequence[int], params: Tensor, grads: Tensor, received: Tensor) -> None:
        self.correct(party_ids, params, grads, received)


@dataclass(slots=True)
class Trained:
    """Parties that have finished their local work of a round.

    ``update`` (B, n) float32: local values minus received ones, the averaged buffers included. It is the
    caller's to overwrite, and valid until the next one is asked for. ``loss`` (B,) float32: each party's mean
    training loss over its steps. ``samples`` (B,): training samples of each party, see :func:`samples_of`;
    ``steps`` (B,): local steps taken. ``gradients``: by party, that of its loss over all its samples at the
    received values, (trainable,), for strategies that ask for it. ``behind``: by party that began with an
    older version of the model, how far that has moved since, likewise.
    """

    party_ids: tuple[int, ...]
    update: Tensor
    loss: Tensor
    samples: NDArray[np.int64 | np.float64]
    steps: NDArray[np.int64]
    gradients: Mapping[int, Tensor] = field(default_factory=dict)
    behind: Mapping[int, Tensor] = field(default_factory=dict)

    def of(self, chosen: Sequence[bool]) -> Trained:
        """The same for the parties at the ``chosen`` places only."""
        rows = np.flatnonzero(chosen)
        if len(rows) == len(self.party_ids):
            return self
        ids = tuple(self.party_ids[row] for row in rows)
        return Trained(ids, self.update[rows], self.loss[rows], self.samples[rows], self.steps[rows])


class LocalBuffers:
    """The part of the model that each party hosted on this rank keeps for itself: personal parameters, and
    ``local`` buffers (a party's own BatchNorm statistics, say).

    A party that has never trained has the model's initial ones. Nothing is kept where all of the model is
    shared.
    """

    def __init__(self, model: FlatModel) -> None:
        self._model = model
        self._initial = model.local_state()
        self._kept: PartyStates = {}
        self.secure_sum: Callable[[Tensor], None] | None = None
        """Sums a float32 host tensor over the ranks in place, if the run uses secure aggregation."""

    def enter(self, party_id: int) -> None:
        """Puts the party's buffers into the module."""
        if self._initial:
            self._model.load_local_state(self._kept.get(party_id, self._initial))

    def leave(self, party_id: int) -> bool:
        """Save the module's local state as the party's. Return False if a finite tensor became non-finite."""
        if not self._initial:
            return True
        before, now = self._kept.get(party_id, self._initial), self._model.local_state()
        self._kept[party_id] = now
        valid = [
            (tensor.isfinite().all() | ~before[name].isfinite().all()).to(self._model.device)
            for name, tensor in now.items()
            if tensor.is_floating_point()
        ]
        return not valid or bool(torch.stack(valid).all())

    def enter_mean(self, transport: Transport) -> None:
        """Load the mean local state of all parties that have trained, with integers rounded.

        Every rank must call it.
        """
        if not self._initial:
            return
        template = self._flatten_on_host(self._initial)
        total = torch.zeros(len(template) + 1, dtype=torch.float64)
        for state in self._kept.values():
            total[:-1] += self._flatten_on_host(state)
        total[-1] = len(self._kept)
        if self.secure_sum is None:
            transport.allreduce(total)
        else:
            transport.allreduce(total[-1:])
            values = total[:-1].float()
            self.secure_sum(values)
            total[:-1] = values
        self._load_flat(total[:-1] / total[-1] if total[-1] > 0 else template)

    def _load_flat(self, values: Tensor) -> None:
        """Load local state that is laid out as by :meth:`_flatten_on_host`, with integers rounded."""
        sizes = [t.numel() for t in self._initial.values()]
        merged = {}
        for (name, like), part in zip(self._initial.items(), torch.split(values, sizes), strict=True):
            merged[name] = (
                (part if like.is_floating_point() else part.round()).reshape(like.shape).to(like.dtype)
            )
        self._model.load_local_state(merged)

    def _flatten_on_host(self, state: Mapping[str, Tensor]) -> Tensor:
        """Concatenate a party's tensors in the model's order, which a checkpoint does not preserve."""
        return torch.cat([state[name].cpu().double().flatten() for name in self._initial])

    def place(self, name: str, tensor: Tensor) -> Tensor:
        """Return a restored tensor on the device of the parameter or buffer ``name``.

        A tensor of a layer that another rank of the party holds is returned unchanged.
        """
        return place_like(tensor, self._initial[name]) if name in self._initial else tensor

    def state(self) -> PartyStates:
        """By party id, for a checkpoint: the dictionary itself."""
        return self._kept

    def restore(self, state: PartyStates) -> None:
        """The inverse of :meth:`state`."""
        self._kept.clear()
        self._kept.update({party: dict(buffers) for party, buffers in state.items()})


class Executor(Protocol):
    """Runs the local work of parties hosted on this rank; not a collective call. ``side_by_side``: so many
    parties at most finish at the same moment. ``optimizers``: what those of the parties remember from round
    to round, see :mod:`hpc_fl.training.optimizer_state`.
    """

    name: str
    side_by_side: int
    optimizers: PartyStates

    def train(
        self, party_ids: Sequence[int], received: Received, round_: int, hook: StepHook | None = None
    ) -> Iterator[Trained]:
        """Trains each of ``party_ids`` from ``received``, which is not changed, and yields them as they
        finish. A party's own values may be overwritten once it has been yielded.

        ``round_`` counts from 0. Every party appears exactly once; the order is fixed by the arguments.
        """
        ...


def rows_of(received: Received, parties: Sequence[int]) -> Tensor:
    """What the parties at these places start from, (B, n); not to be written where it is the same for all."""
    if isinstance(received, Tensor):
        return received.expand(len(parties), -1)
    return torch.stack([received[place] for place in parties])


def samples_of(
    store: PartyStore, loss: Loss, party_ids: Sequence[int]
) -> NDArray[np.int64] | NDArray[np.float64]:
    """What each of the parties weighs, (B,): its number of samples, each by the share of its labels that
    count. ``store`` has their rows in memory.
    """
    if loss.shares(store.y[:0]) is None:
        return store.extents(party_ids)[1]
    shares = (loss.shares(store[party][1]) for party in party_ids)
    return np.array([0.0 if share is None else float(share.sum()) for share in shares])


def step_count(work: LocalWork, round_: int = 0) -> LocalSteps:
    """The local steps that really are taken in a round: one batch where only the gradient travels."""
    if work.gradient_only:
        return replace(work.steps, epochs=1, steps=1, each=None)
    return work.steps.in_round(work.seed, round_)
