"""What per-step optimisers share: this rank's gradient, and an optimiser of torch that steps along one."""

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Final
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.collective import Reduced
from hpc_fl.collectives.reduction import Ranks, transport_of
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import CheckpointError, ConfigError, ModelError, few
from hpc_fl.exchange import Transforms
from hpc_fl.flat import FlatModel
from hpc_fl.telemetry.ledger import Ledger

GRADIENT: Final = "gradient"
"""The name by which transforms know a rank's gradient, and the ranks' mean of it."""


class PerStep:
    """An optimiser whose step begins with this rank's own gradient of ``model``.

    ``transforms`` change that gradient before anything of it is exchanged, and the mean after it; to them it
    is the update of party ``rank`` in round ``steps``.
    """

    def __init__(self, model: FlatModel, transforms: Transforms | None, rank: int) -> None:
        require_one_device(model, type(self).__name__)
        self.model, self._transforms, self._rank = model, transforms or Transforms(), rank
        self.steps = 0

    def zero_grad(self) -> None:
        """Forgets the module's gradients; a step does so too."""
        self.model.clear_grads()

    def _own_gradient(self) -> Tensor:
        """The gradient of the last backward passes here, transformed: ``model.grads`` (trainable,)."""
        gradient = self.model.collect_grads()
        self._transforms.per_party({GRADIENT: gradient.unsqueeze(0)}, [self._rank], self.steps)
        return gradient

    def _note(self) -> bytes:
        """Which parameters have a gradient here, for the other ranks: a byte for each, or none if all do."""
        has = self.model.has_grad
        return b"" if all(has) else bytes(has)

    def _hear(self, reduced: Reduced) -> None:
        """Takes for ``model.has_grad`` what holds for the ranks that entered together."""
        notes = [note for rank, note in enumerate(reduced.notes) if rank not in reduced.left_out]
        parameters = len(self.model.segments)
        everyone = [note[:parameters] or bytes([1]) * parameters for note in notes]
        if everyone:
            self.model.has_grad = [any(has) for has in zip(*everyone, strict=True)]

    def _fill(self, tensors: Mapping[str, Tensor], state: Mapping[str, Tensor]) -> None:
        """Copies what has the same name in ``state`` into ``tensors``.

        Raises :class:`CheckpointError`, with nothing changed, for entries that are missing or do not fit.
        """
        for name, tensor in tensors.items():
            if name not in state or state[name].shape != tensor.shape:
                found = f"shape {tuple(state[name].shape)}" if name in state else "nothing"
                raise CheckpointError(
                    f"{type(self).__name__}: {name}: {found} found, shape {tuple(tensor.shape)} expected: "
                    "load the state of the same algorithm and model"
                )
        for name, tensor in tensors.items():
            tensor.copy_(state[name])


def ranks_with_other(values: Tensor, transport: Transport) -> list[int]:
    """The ranks whose ``values`` have other bits than those of rank 0. Every rank must call it."""
    digests = allgather_integers(transport, crc32(values.cpu().numpy().data))
    return np.flatnonzero(digests != digests[0]).tolist()


def require_one_device(model: FlatModel, who: str) -> None:
    """Raise :class:`ModelError`, naming the optimiser ``who``, if the model is on several devices."""
    if len(devices := model.layout.devices) > 1:
        raise ModelError(
            f"{who}: the model is on several devices ({', '.join(map(str, devices))}). Move it to one, "
            "or train it with hpc_fl.train and parallel.stages."
        )


def require_one_start(model: FlatModel, transport: Transport, who: str) -> None:
    """Every rank must call it. Raises :class:`ConfigError` where ranks have different values."""
    if others := ranks_with_other(model.values, transport):
        raise ConfigError(
            f"{who}: rank {few(others)} begins with other parameters than rank 0; seed torch alike before "
            "the model is made, or broadcast rank 0's"
        )


@dataclass(eq=False)
class LocalOptimizer(PerStep):
    """``optimizer`` must hold ``model.parameters``, all of them and no others. ``ledger`` counts the bytes
    sent. Making one is collective.

    Raises :class:`ConfigError` where it does not, where ranks begin with different parameters, and for a
    model of half precision, whose float32 values torch's optimisers do not know.
    """

    model: FlatModel
    optimizer: torch.optim.Optimizer
    comm: Ranks
    _: KW_ONLY
    transforms: Transforms | None = None
    ledger: Ledger = field(default_factory=Ledger)

    def __post_init__(self) -> None:
        if self.ledger is None:  # as the first release's default
            self.ledger = Ledger()
        self._transport = transport_of(self.comm)
        super().__init__(self.model, self.transforms, self._transport.rank)
        model = self.model
        held = {id(p) for group in self.optimizer.param_groups for p in group["params"]}
        if held != {id(p) for p in model.parameters}:
            raise ConfigError(
                f"{type(self).__name__}: the optimiser holds {len(held)} tensors, not the "
                f"{len(model.parameters)} parameters of the model; make it with model.parameters, after "
                "FlatModel(module)"
            )
        if not model.plain:
            raise ConfigError(
                f"{type(self).__name__}: the model has tensors of half precision or integer buffers that are "
                "averaged; convert it with module.float()"
            )
        require_one_start(model, self._transport, type(self).__name__)

    @torch.no_grad()
    def consensus(self) -> Tensor:
        """Return the mean of all ranks' models (n,), bitwise identical on every rank.

        Every rank must call it. No model changes: end a training with ``model.load(optimizer.consensus())``.
        """
        mean = self.model.values.to("cpu", copy=True)
        self._transport.allreduce(mean)
        return mean.div_(self._transport.size).to(self.model.device)

    def _advance(self) -> None:
        """One step along ``model.grads``; parameters without a gradient stay as they are."""
        for parameter, gradient in zip(self.model.parameters, self.model.grads_by_parameter(), strict=True):
            parameter.grad = gradient
        self.optimizer.step()
        self.model.clear_grads()
