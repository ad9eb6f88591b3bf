"""Decentralised training: each rank takes a local step, then averages parameters with its neighbours.

Lian et al.: Can Decentralized Algorithms Outperform Centralized Algorithms?, NeurIPS 2017 (D-PSGD). Ying et
al.: Exponential Graph is Provably Efficient for Decentralized Deep Training, NeurIPS 2021.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hpc_fl.comm.transport import Transport
from hpc_fl.compression import FP16, Codec
from hpc_fl.core.multidevice import concatenate
from hpc_fl.errors import TransportError
from hpc_fl.gossip.topology import exponential, one_peer_exponential, ring, torus
from hpc_fl.horovod.combine import Average
from hpc_fl.horovod.compressors import Compression, Compressor, Encoding
from hpc_fl.horovod.engine import Engine
from hpc_fl.horovod.reduce import grouped_allreduce_
from hpc_fl.horovod.request import CollectiveRequest
from hpc_fl.horovod.world import ProcessSet, engine_of

TOPOLOGIES: Final = {make.__name__: make for make in (exponential, one_peer_exponential, ring, torus)}
"""The topology constructors by name. Each takes the number of ranks."""


def parameters_of(optimizer: Optimizer) -> list[nn.Parameter]:
    """Return the optimiser's parameters, including frozen ones."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def trainable_parameters(optimizer: Optimizer) -> list[nn.Parameter]:
    """Return the optimiser's parameters that require gradients. Raises ValueError for complex ones."""
    parameters = [parameter for parameter in parameters_of(optimizer) if parameter.requires_grad]
    if any(parameter.is_complex() for parameter in parameters):
        raise ValueError("parameters are complex: keep them as real ones, and use torch.view_as_complex")
    return parameters


class ParameterMixer:
    """Averages float32 ``parameters`` with this rank's neighbours in a gossip topology."""

    def __init__(
        self,
        parameters: Sequence[Tensor],
        topology: str,
        compression: type[Compressor] | Encoding,
        op: int,
        members: ProcessSet,
    ) -> None:
        if op != Average or not members.included():
            raise ValueError(
                "topology: neighbours average: leave op as it is, and call it on ranks of the set only"
            )
        if topology not in TOPOLOGIES:
            raise ValueError(f"topology: got {topology!r}, expected one of {', '.join(TOPOLOGIES)}")
        if others := {str(tensor.dtype) for tensor in parameters} - {"torch.float32"}:
            raise ValueError(f"topology: neighbours mix float32, and there are parameters of {min(others)}")
        if compression not in (Compression.none, Compression.fp16) and not isinstance(compression, Encoding):
            raise ValueError("topology: neighbours take compressions of hvd.Compression only")
        self.parameters, self.members = tuple(parameters), members
        self._topology, self._compression = topology, compression
        self._engine: Engine | None = None

    def _codec(self, transport: Transport) -> Codec | None:
        if isinstance(self._compression, Encoding):
            return self._compression.choose(transport, [tuple(one.shape) for one in self.parameters])
        return FP16() if self._compression is Compression.fp16 else None

    def begin(self) -> None:
        """Set up the neighbour exchange before the first step, or after the ranks changed (collective)."""
        engine = engine_of(self.members)
        if engine is not self._engine:
            kinds = tuple([tuple(tensor.shape) for tensor in self.parameters])
            facts = (("operation", "gossip"), ("topology", self._topology), ("parameters", kinds))
            engine.run(CollectiveRequest(engine.named("gossip", None), facts, lambda: self._connect(engine)))

    def _connect(self, engine: Engine) -> None:
        # These load the federated training code, which a script without a topology never needs.
        from hpc_fl.optimizers.local import ranks_differing_from_root
        from hpc_fl.optimizers.neighbours import NeighbourGossip
        from hpc_fl.strategies import DPSGD

        transport, flat = engine.transport, self._flat()
        if ranks_differing_from_root(flat, transport):
            raise ValueError("ranks begin with different parameters; call broadcast_parameters first")
        topology = TOPOLOGIES[self._topology](transport.size)
        self._neighbours = NeighbourGossip(transport, flat, topology, DPSGD(), self._codec(transport))
        engine.held.callback(self._neighbours.close)
        self._engine, self._steps, engine.joinable = engine, 0, False

    def _flat(self) -> Tensor:
        return concatenate([tensor.detach().reshape(-1) for tensor in self.parameters])

    @torch.no_grad()
    def mix(self) -> None:
        """Average the parameters with the neighbours'. Every rank must call this; it waits only for them."""
        flat = self._flat()
        self._neighbours.mix(flat, self._steps)
        self._steps += 1
        parts = torch.split(flat, [tensor.numel() for tensor in self.parameters])
        for tensor, part in zip(self.parameters, parts, strict=True):
            tensor.copy_(part.view_as(tensor))


class WithNeighbours(Optimizer):
    """An optimiser mixin that follows each step of the user's optimiser with gossip averaging."""

    _wrapper_args: tuple[Any, ...]
    """The arguments of :class:`ParameterMixer` after the parameters."""
    _step_supports_amp_scaling = True
    """Makes a GradScaler call `step` even if this rank's gradients overflowed, since neighbours wait."""

    @cached_property
    def _neighbours(self) -> ParameterMixer:
        return ParameterMixer(trainable_parameters(self), *self._wrapper_args)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step on this rank's gradients, then average with the neighbours. Every rank must call this."""
        try:
            if len(trainable_parameters(self)) != len(self._neighbours.parameters):
                raise ValueError(
                    "parameters were frozen, unfrozen or added: call consensus(), and create a new optimiser"
                )
            self._neighbours.begin()
            loss = self._step(super().step, closure)
            self._neighbours.mix()
        except TransportError as error:
            raise engine_of(self._neighbours.members).explained(error) from error
        return loss

    def _step(self, step: Callable[[Any], Any], closure: Callable[[], Any] | None) -> Any:
        """Run the local step. Under a GradScaler, unscale the gradients and skip the step on overflow."""
        if "_step_supports_amp_scaling" in vars(self):  # a fused optimiser handles the scaler itself
            return step(closure)
        attributes = vars(self)
        scaler_state: dict[str, Any] = {
            name: attributes.pop(name) for name in ("grad_scale", "found_inf") if name in attributes
        }
        try:
            if scaler_state.get("grad_scale") is not None:
                for parameter in self._neighbours.parameters:
                    if parameter.grad is not None:
                        parameter.grad.div_(scaler_state["grad_scale"])
            return None if scaler_state and scaler_state["found_inf"].item() else step(closure)
        finally:
            attributes.update(scaler_state)

    def set_weight(self, weight: float | None) -> None:
        """Raise ValueError: weights apply to gradient averages, and gossip averages parameters."""
        raise ValueError("set_weight: neighbours mix parameters, and weights are for gradients")

    def consensus(self) -> None:
        """Average the parameters over all ranks, as before a checkpoint. Every rank must call this."""
        with torch.no_grad():
            grouped_allreduce_(self._neighbours.parameters, process_set=self._neighbours.members)

    def synchronize(self) -> None:
        """Do nothing, because gossip exchanges no gradients."""

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Return a context that has no effect, because nothing is exchanged before the step."""
        yield
