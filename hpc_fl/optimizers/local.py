"""Base classes and start-up checks of the per-step optimisers."""

import logging
from collections.abc import Collection, Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.collective import Reduced
from hpc_fl.collectives.ranks import Ranks, transport_of
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.slots import checksum
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import CheckpointError, ConfigError, ModelError, few
from hpc_fl.exchange import Transforms
from hpc_fl.optimizers.fixed_options import FixedOptions
from hpc_fl.optimizers.use_watch import DROPS_RANK, UseWatch

GRADIENT: Final = "gradient"
"""The name under which transforms receive a rank's gradient and the mean gradient."""


class PerStep(FixedOptions):
    """The base class of optimisers whose step starts from this rank's local gradient of ``model``.

    ``transforms`` are applied to the local gradient before the exchange, and to the mean after it. They see
    the gradient as the update of party ``rank`` in round ``steps``.
    """

    def __init__(self, model: FlatModel, transforms: Transforms | None, rank: int) -> None:
        require_one_device(model.layout.devices, type(self).__name__)
        if names := [segment.name for segment in model.segments if segment.dtype.is_complex]:
            raise ModelError(
                f"{type(self).__name__}: {few(names)} is complex. Keep the real and imaginary parts instead "
                "(torch.view_as_real), or use hpc_fl.train."
            )
        self.model = model
        self._transforms = transforms or Transforms()
        self._rank = rank
        self.steps = 0
        self._watch = UseWatch(type(self).__name__, DROPS_RANK)
        warn_of_lost_layout(model, rank)

    def zero_grad(self) -> None:
        """Clear the model's gradients. ``step()`` also clears them."""
        self.model.clear_grads()

    def _own_gradient(self) -> Tensor:
        """Collect the local gradient into ``model.grads`` (trainable,), transform it and return it."""
        gradient = self.model.collect_grads()
        self._transforms.per_party({GRADIENT: gradient.unsqueeze(0)}, [self._rank], self.steps)
        return gradient

    def _note(self) -> bytes:
        """Return one has-gradient flag byte per parameter for the other ranks. Empty if all are set."""
        has_grad = self.model.has_grad
        return b"" if all(has_grad) else bytes(has_grad)

    def _merge_has_grad(self, reduced: Reduced) -> None:
        """Set ``model.has_grad`` to whether any contributing rank has a gradient for each parameter."""
        notes = [note for rank, note in enumerate(reduced.notes) if rank not in reduced.left_out]
        num_params = len(self.model.segments)
        # An empty note says that the rank has every gradient.
        flags_by_rank = [note[:num_params] or bytes([1]) * num_params for note in notes]
        if flags_by_rank:
            self.model.has_grad = [any(flags) for flags in zip(*flags_by_rank, strict=True)]

    def _fill(self, tensors: Mapping[str, Tensor], state: Mapping[str, Tensor]) -> None:
        """Copy the entries of ``state`` into the ``tensors`` of the same names.

        Raises:
            CheckpointError: If an entry is missing or has the wrong shape. Nothing is changed then.
        """
        for name, tensor in tensors.items():
            if name not in state or state[name].shape != tensor.shape:
                actual = f"shape {tuple(state[name].shape)}" if name in state else "nothing"
                raise CheckpointError(
                    f"{type(self).__name__}: {name}: {actual} found, shape {tuple(tensor.shape)} expected: "
                    "load the state of the same algorithm and model"
                )
        for name, tensor in tensors.items():
            tensor.copy_(state[name])


def ranks_differing_from_root(values: Tensor, transport: Transport) -> list[int]:
    """Return the ranks whose ``values`` differ from rank 0's, by checksum. Every rank must call this."""
    digests = allgather_integers(transport, checksum(values))
    return np.flatnonzero(digests != digests[0]).tolist()


def require_one_device(devices: Collection[torch.device], caller: str) -> None:
    """Raise :class:`ModelError`, naming the optimiser ``caller``, if a model has several ``devices``."""
    if len(devices) > 1:
        raise ModelError(
            f"{caller}: the model is on several devices ({', '.join(map(str, devices))}). Move it to one, "
            "or train it with hpc_fl.train and parallel.stages."
        )


def warn_of_lost_layout(model: FlatModel | torch.nn.Module, rank: int) -> None:
    """Log a FlatModel's ``layout_warning`` on rank 0, and clear it so that it is logged once."""
    if isinstance(model, FlatModel) and model.layout_warning and rank == 0:
        logging.getLogger("hpc_fl").warning("FlatModel: %s", model.layout_warning)
        model.layout_warning = ""


def require_identical_models(model: FlatModel, transport: Transport, caller: str) -> None:
    """Raise :class:`ConfigError` unless all ranks have identical models. Every rank must call this."""
    if others := ranks_differing_from_root(model.values, transport):
        raise ConfigError(
            f"{caller}: rank {few(others)} begins with other parameters than rank 0; seed torch alike before "
            "the model is made, or broadcast rank 0's"
        )


@dataclass(eq=False)
class LocalOptimizer(PerStep):
    """The base class of the wrappers around a torch optimiser. Every rank must construct it.

    Attributes:
        model: The float32 model, with identical values on all ranks.
        optimizer: A torch optimiser over exactly ``model.parameters``.
        comm: The ranks, as a transport, an mpi4py communicator or a ProcessGroup.
        transforms: Applied to the gradients, for example clipping.
        ledger: Counts the bytes sent.

    Raises:
        ConfigError: If the optimiser holds other parameters, ranks start with different values, or the model
            has half-precision tensors, whose float32 master copies a torch optimiser would not update.
    """

    model: FlatModel
    optimizer: torch.optim.Optimizer
    comm: Ranks
    _: KW_ONLY
    transforms: Transforms | None = None
    ledger: Ledger = field(default_factory=Ledger)

    def __post_init__(self) -> None:
        self._transport = transport_of(self.comm)
        super().__init__(self.model, self.transforms, self._transport.rank)
        model = self.model
        self._require_same_parameters()
        if not model.plain:
            raise ConfigError(
                f"{type(self).__name__}: the model has tensors of half precision or integer buffers that are "
                "averaged; convert it with module.float()"
            )
        require_identical_models(model, self._transport, type(self).__name__)
        self._fix("comm", "transforms", "ledger")

    def _require_same_parameters(self) -> None:
        """Raise :class:`ConfigError` if the optimiser would step on a gradient that is not exchanged."""
        held = {id(p) for group in self.optimizer.param_groups for p in group["params"]}
        if held != {id(p) for p in self.model.parameters}:
            raise ConfigError(
                f"{type(self).__name__}: the optimiser holds {len(held)} tensors, not the "
                f"{len(self.model.parameters)} parameters of the model; make it with model.parameters, after "
                "FlatModel(module). To unfreeze a layer later, freeze it only after FlatModel(module)"
            )

    @torch.no_grad()
    def consensus(self) -> Tensor:
        """Return the mean of all ranks' models (n,), bitwise identical on every rank.

        Every rank must call it. No model changes: end a training with ``model.load(optimizer.consensus())``.
        """
        mean = self.model.values.to("cpu", copy=True)
        self._transport.allreduce(mean)
        return mean.div_(self._transport.size).to(self.model.device)

    def _advance(self) -> None:
        """Step the wrapped optimiser on ``model.grads``. Parameters without a gradient stay unchanged."""
        self._require_same_parameters()
        for parameter, gradient in zip(self.model.parameters, self.model.grads_by_parameter(), strict=True):
            # The user's optimiser may assign to the gradient's .data, so it gets an alias of the view.
            parameter.grad = None if gradient is None else gradient.detach()
        self.optimizer.step()
        self.model.clear_grads()
