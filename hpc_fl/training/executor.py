"""The interface of executors, their inputs and results, and the state that parties keep between rounds."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import batched
from math import isfinite
from typing import Final, Protocol, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import LOCAL_STATE, TRAINED_PARTIES
from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.multidevice import MultiDeviceTensor, place_like
from hpc_fl.core.state import PartyStates
from hpc_fl.core.telemetry.ledger import Ledger, ring_bytes
from hpc_fl.core.transfers import download_together, move_together
from hpc_fl.data.batch import Batch
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.training.batching.batches import LocalSteps
from hpc_fl.training.mail import Mail
from hpc_fl.training.objectives.losses import Loss
from hpc_fl.training.optim import OptimizerSpec
from hpc_fl.training.party_attributes import PartyAttributes
from hpc_fl.training.rounding import Rounding

Received: TypeAlias = Tensor | Sequence[Tensor]
"""The parameters (n,) that parties start from: one tensor for all, or one for each party."""

_DOWNLOAD_BYTES: Final = 1 << 20
"""The most bytes of several parties' local state that are joined for one download."""


@dataclass(frozen=True)
class LocalWork:
    """The settings of a party's local training in one round.

    Attributes:
        steps: The number of steps and their batches.
        optimizer: The local optimiser and its schedule.
        loss: The training loss.
        seed: The run's seed.
        clip_norm: The largest L2 norm of a step's gradient.
        gradient_only: Take one batch and return minus its gradient (FedSGD), without optimiser or epochs.
        keep_optimizer: Keep each party's optimiser state across rounds.
        variance_reduced: Use SVRG; see :mod:`hpc_fl.training.executors.svrg`.
        accumulate: The number of parts into which a step's batch is split for gradient accumulation.
        group_size: Returns how many parties vmap may train at once, given the peak bytes of one party's
            backward pass. None limits a group by its parameters alone, as suits a CPU.
        seeds_numpy: Whether the generators of NumPy and :mod:`random` are seeded like torch's.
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
    group_size: Callable[[int], int] | None = None
    seeds_numpy: bool = True


class StepHook:
    """Lets an algorithm (FedProx, SCAFFOLD, pruning) act during local training. By default it does nothing.

    An executor calls a hook for one party or for many at once. Every tensor has shape (B, trainable), with
    one row for each of ``party_ids``, and ``received`` holds the parameters that the parties started from. A
    method may write only to the tensor that its docstring names. Changes to the strategy's state of these
    parties are rolled back for parties whose update does not count.
    """

    def start(self, party_ids: Sequence[int], received: Tensor) -> None:
        """Run before the first local step of a round."""

    def gradient(self, party_ids: Sequence[int], params: Tensor, grads: Tensor, received: Tensor) -> None:
        """Run in each step before clipping and the optimiser. May change ``grads`` in place."""

    def project(self, party_ids: Sequence[int], params: Tensor, received: Tensor) -> None:
        """Run before the first step and after each step. May change ``params`` to enforce a constraint."""

    def end(self, party_ids: Sequence[int], params: Tensor, received: Tensor) -> None:
        """Run after the last local step of a round."""


@dataclass(frozen=True)
class GradientHook(StepHook):
    """A hook that only modifies gradients, by calling ``correct`` as its :meth:`gradient`."""

    correct: Callable[[Sequence[int], Tensor, Tensor, Tensor], object]

    def gradient(self, party_ids: Sequence[int], params: Tensor, grads: Tensor, received: Tensor) -> None:
        self.correct(party_ids, params, grads, received)


@dataclass(slots=True)
class Trained:
    """The results of B parties that have finished a round of local training.

    Attributes:
        party_ids: The party of each row.
        update: Local minus received values (B, n), float32, including averaged buffers. The caller may
            overwrite it, and it is valid until the executor's next result is requested.
        loss: Each party's mean training loss (B,).
        samples: Each party's number of training samples (B,); see :func:`samples_of`.
        steps: The number of local steps (B,) that each party took.
        gradients: By party, its full gradient (trainable,) at the received values, if the strategy needs it.
        behind: By party that started from a stale model, the global model's change (trainable,) since then.
        weight: The weight that a local function has given its one party, if any.
        fault: Why that party's loss is NaN, if the model does not tell.
    """

    party_ids: tuple[int, ...]
    update: Tensor
    loss: Tensor
    samples: NDArray[np.int64 | np.float64]
    steps: NDArray[np.int64]
    gradients: Mapping[int, Tensor] = field(default_factory=dict)
    behind: Mapping[int, Tensor] = field(default_factory=dict)
    weight: float | None = None
    fault: str | None = None

    def of(self, chosen: Sequence[bool]) -> Trained:
        """Return the results of only those parties for which the mask ``chosen`` is true."""
        rows = np.flatnonzero(chosen)
        if len(rows) == len(self.party_ids):
            return self
        ids = tuple(self.party_ids[row] for row in rows)
        # A tensor accepts a NumPy array as its index, which torch's stubs omit.
        update = self.update[rows]  # type: ignore[index]
        loss = self.loss[rows]  # type: ignore[index]
        return Trained(ids, update, loss, self.samples[rows], self.steps[rows])


class LocalBuffers:
    """Stores each hosted party's personal parameters and ``local`` buffers, such as its BatchNorm statistics.

    A party that has never trained has the model's initial values. Nothing is stored if the whole model is
    shared.

    Args:
        model: The model.
        ledger: Counts the bytes of :meth:`enter_mean`.
        shares_nothing: Whether the run has no global model, so that the parties' states have no mean.
    """

    def __init__(
        self, model: FlatModel, ledger: Ledger | None = None, *, shares_nothing: bool = False
    ) -> None:
        self._model = model
        self._ledger = ledger or Ledger()
        self.shares_nothing = shares_nothing
        self._mean: Tensor | None = None
        self._keeps_mean = False
        self._initial = model.local_state()
        self._kept: PartyStates = {}
        self.attributes = PartyAttributes(model)
        """What each party's steps have set in the module's Python attributes."""
        self.function_state: PartyStates = {}
        """Under ``training.local``, each party's packed ``context.state``."""
        self.mail = Mail(tuple(dict.fromkeys([model.input_device, *model.devices])))
        """Under ``training.local``, the messages to and from the server."""
        self.function_metrics: dict[int, dict[str, float]] = {}
        """Under ``training.local``, the metrics of each party that has trained since the last record."""
        self.function_rounding = Rounding()
        """Under ``training.local``, what 16-bit weights have kept of the function's steps."""
        self.unfrozen: set[str] = set()
        """The parameters that were built frozen, and that a party's training has unfrozen."""
        self.secure_sum: Callable[[Tensor, Sequence[int]], None] | None = None
        """Under secure aggregation, sums a float64 host tensor over the ranks in place. The tensor holds the
        summed state of the given parties, and then their number.
        """

    def enter(self, party_id: int) -> None:
        """Load the party's personal parameters and local buffers into the module."""
        if self._initial:
            self._model.load_local_state(self._kept.get(party_id, self._initial))

    def leave(self, party_id: int) -> bool:
        """Save the module's local state as the party's. Return False if a finite tensor became non-finite."""
        if not self._initial:
            return True
        before = self._kept.get(party_id, self._initial)
        after = self._model.local_state()
        self._kept[party_id] = after
        floats = {name: tensor for name, tensor in after.items() if tensor.is_floating_point()}
        sums = [tensor.sum(dtype=torch.float32).to(self._model.device) for tensor in floats.values()]
        if not sums or isfinite(torch.stack(sums).sum()):  # A finite sum proves finite terms.
            return True
        return all(
            tensor.isfinite().all() or not before[name].isfinite().all() for name, tensor in floats.items()
        )

    def enter_mean(self, transport: Transport) -> None:
        """Load the mean local state of all parties that have trained, with integers rounded.

        A run that shares nothing loads the initial state. Every rank must call it.
        """
        if not self._initial:
            return
        mean = self._mean
        if mean is None and not self.shares_nothing:
            mean = self._combine(transport)
        if self._keeps_mean:
            self._mean = mean
        self._load_flat(mean)

    def keep_mean(self) -> None:
        """Let the server, evaluations and checkpoints share one mean, until :meth:`forget_mean`."""
        self._keeps_mean = True

    def forget_mean(self) -> None:
        """Compute the mean in every call from now on, because parties are about to train."""
        self._keeps_mean = False
        self._mean = None

    def _combine(self, transport: Transport) -> Tensor | None:
        """Return the mean row of all ranks' parties, or None if none has trained (collective)."""
        # The sum of the parties' states, followed by their number.
        total = torch.zeros(self._length + 1, dtype=torch.float64)
        for row in self._rows_on_host(self._kept.values()):
            total[:-1] += row
        total[-1] = len(self._kept)
        if self.secure_sum is None:
            declare(transport, TRAINED_PARTIES).allreduce(total[-1:])
            if total[-1] > 0:  # No party trains a student, for example, so there is nothing to send.
                declare(transport, LOCAL_STATE).allreduce(total[:-1])
            elements = len(total) if total[-1] > 0 else 1
            self._ledger.add("measuring", ring_bytes(elements * total.itemsize, transport.size))
        else:
            self.secure_sum(total, list(self._kept))
        return total[:-1] / total[-1] if total[-1] > 0 else None

    @property
    def _length(self) -> int:
        """The number of elements in a party's local state."""
        return sum(tensor.numel() for tensor in self._initial.values())

    def _load_flat(self, values: Tensor | None) -> None:
        """Load a row as of :meth:`_rows_on_host`, with integers rounded, or for None the initial state."""
        if values is None:
            self._model.load_local_state(self._initial)
            return
        sizes = [tensor.numel() for tensor in self._initial.values()]
        merged = {}
        for (name, like), part in zip(self._initial.items(), torch.split(values, sizes), strict=True):
            merged[name] = (
                (part if like.is_floating_point() else part.round()).reshape(like.shape).to(like.dtype)
            )
        for device in self._model.devices:
            names = [name for name, like in self._initial.items() if _is_wholly_on(like, device)]
            uploaded = move_together([merged[name] for name in names], device)
            merged.update(zip(names, uploaded, strict=True))
        self._model.load_local_state(merged)

    def _rows_on_host(self, states: Iterable[Mapping[str, Tensor]]) -> Iterator[Tensor]:
        """Yield each state as a float64 vector in the model's order, which a checkpoint does not preserve."""
        party_bytes = sum(tensor.nbytes for tensor in self._initial.values())
        parties_at_once = max(1, _DOWNLOAD_BYTES // max(1, party_bytes))
        for group in batched(states, parties_at_once):  # noqa: B911 - the last group may be short
            tensors = download_together([state[name] for state in group for name in self._initial])
            joined = torch.cat([tensor.double().flatten() for tensor in tensors])
            yield from joined.view(len(group), self._length)

    def place(self, name: str, tensor: Tensor) -> Tensor:
        """Return a restored tensor on the device of the parameter or buffer ``name``.

        A tensor of a layer that another rank of the party holds is returned unchanged.
        """
        return place_like(tensor, self._initial[name]) if name in self._initial else tensor

    def state(self) -> PartyStates:
        """Return the live dictionary of tensors by party id, for a checkpoint."""
        return self._kept

    def restore(self, state: PartyStates) -> None:
        """Load a result of :meth:`state`. A tensor that a party lacks there gets its initial value."""
        self.forget_mean()
        self._kept.clear()
        for party, buffers in state.items():
            missing = {name: tensor.clone() for name, tensor in self._initial.items() if name not in buffers}
            self._kept[party] = {**buffers, **missing}


def _is_wholly_on(tensor: Tensor, device: torch.device) -> bool:
    return tensor.device == device and not isinstance(tensor, MultiDeviceTensor)


class Executor(Protocol):
    """Runs the local training of the parties hosted on this rank. Its calls are not collective.

    Attributes:
        name: The executor's name in the configuration.
        side_by_side: The largest number of parties that train, and finish, together.
        optimizers: Each party's persistent optimiser state; see :mod:`hpc_fl.training.optimizer_state`.
    """

    name: str
    side_by_side: int
    optimizers: PartyStates

    def train(
        self, party_ids: Sequence[int], received: Received, round_: int, hook: StepHook | None = None
    ) -> Iterator[Trained]:
        """Train the parties and yield their results as they finish.

        Every party appears exactly once, in an order that the arguments determine.

        Args:
            party_ids: The hosted parties to train.
            received: The parameters to start from, which are not changed. The caller may overwrite a party's
                own tensor once that party has been yielded.
            round_: The round, from 0.
            hook: The strategy's hook for the local steps.
        """
        ...


def starting_rows(received: Received, parties: Sequence[int]) -> Tensor:
    """Return the starting parameters (B, n) of the parties at these positions. Do not write to them."""
    if isinstance(received, Tensor):
        return received.expand(len(parties), -1)
    return torch.stack([received[place] for place in parties])


def samples_of(
    store: PartyStore, loss: Loss, party_ids: Sequence[int]
) -> NDArray[np.int64] | NDArray[np.float64]:
    """Return each party's sample count (B,), for weighting its update.

    A sample counts by the fraction of its labels that is not ignored. ``store`` must have the rows in memory.
    """
    if loss.shares(store.y[:0]) is None:  # No label can be ignored.
        return store.extents(party_ids).counts
    shares = (loss.shares(store[party][1]) for party in party_ids)
    return np.array([0.0 if share is None else float(share.sum()) for share in shares])


_COUNTED_BYTES: Final = 1 << 20
"""The size of the batches in which labels are counted, unless the samples depend on their batch."""


def _may_ignore_rows(store: PartyStore, loss: Loss) -> bool:
    """Return whether the samples are finite and have one label each, which the loss may ignore."""
    if loss.counts_every_row or store.sequential:
        return False
    example = store.example(1)
    return example is not None and example.targets is not None and example.targets.shape == (1,)


class OnDemandSamples:
    """Counts a party's samples like :func:`samples_of`, for a store that is read on demand.

    Collated samples with several labels count in full, because their padding depends on their batch. The
    labels of other samples are read once per party, if some may be ignored.
    """

    def __init__(self, store: PartyStore, loss: Loss, batch_size: int | None) -> None:
        self._store = store
        self._loss = loss
        self._batch_size = batch_size
        self._counts = store.counts
        self._counted = dict[int, float]()
        example = store.example(1) if not store.collated or _may_ignore_rows(store, loss) else None
        self._may_ignore = example is not None and self._shares(example) is not None
        if example is None:
            self._at_once = 1
        else:
            self._at_once = _COUNTED_BYTES // sum(tensor.nbytes for tensor in example.tensors())

    def __call__(self, party: int) -> NDArray[np.int64] | NDArray[np.float64]:
        """Return the party's sample count, with shape (1,)."""
        store = self._store
        if not self._may_ignore:
            return store.extents([party]).counts
        if store.counts is not self._counts:  # The samples have been replaced.
            self._counts = store.counts
            self._counted = {}
        if party not in self._counted:
            # Samples that do not depend on their batch are read in large batches, and others as in training.
            size = self._at_once if store.repeats(party) else (self._batch_size or store.samples(party))
            batches = store.scan([party], max(1, size))
            shares = [share for _, batch in batches if (share := self._shares(batch)) is not None]
            self._counted[party] = float(torch.cat(shares).sum()) if shares else 0.0
        return np.array([self._counted[party]])

    def _shares(self, batch: Batch) -> Tensor | None:
        return None if batch.targets is None else self._loss.shares(batch.targets)


def step_count(work: LocalWork, round_: int = 0) -> LocalSteps:
    """Return a round's step settings with stragglers drawn, or a single step if only a gradient is sent."""
    if work.gradient_only:
        return replace(work.steps, epochs=1, steps=1, each=None)
    return work.steps.in_round(work.seed, round_)
