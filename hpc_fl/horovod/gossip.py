"""Steps without a collective of all ranks: each steps by itself, and mixes parameters with its neighbours.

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
from hpc_fl.errors import TransportError
from hpc_fl.horovod.combine import Average
from hpc_fl.horovod.compressors import Compression, Compressor, Encoding
from hpc_fl.horovod.engine import Engine
from hpc_fl.horovod.reduce import grouped_allreduce_
from hpc_fl.horovod.request import CollectiveRequest
from hpc_fl.horovod.world import ProcessSet, engine_of
from hpc_fl.multidevice import concatenate
from hpc_fl.optimizers.local import ranks_with_other
from hpc_fl.optimizers.neighbours import Neighbours
from hpc_fl.strategies import DPSGD
from hpc_fl.topology import exponential, one_peer_exponential, ring, torus

TOPOLOGIES: Final = {make.__name__: make for make in (exponential, one_peer_exponential, ring, torus)}
"""By name, the topology of so many ranks."""


def trained(optimizer: Optimizer) -> list[nn.Parameter]:
    """Its parameters that are not frozen. Raises ValueError for complex ones, which no exchange here adds."""
    found = [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
    if any(parameter.is_complex() for parameter in found):
        raise ValueError("parameters are complex: keep them as real ones, and use torch.view_as_complex")
    return found


class Parameters:
    """Mixes ``parameters``, which must be float32, with those of the ranks next to this one."""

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
        """Before a step: makes what mixes, where the ranks are not those of the last one (collective)."""
        engine = engine_of(self.members)
        if engine is not self._engine:
            kinds = tuple([tuple(tensor.shape) for tensor in self.parameters])
            facts = (("operation", "gossip"), ("topology", self._topology), ("parameters", kinds))
            engine.run(CollectiveRequest(engine.named("gossip", None), facts, lambda: self._meet(engine)))

    def _meet(self, engine: Engine) -> None:
        transport, flat = engine.transport, self._flat()
        if ranks_with_other(flat, transport):
            raise ValueError("ranks begin with different parameters; call broadcast_parameters first")
        topology = TOPOLOGIES[self._topology](transport.size)
        self._neighbours = Neighbours(transport, flat, topology, DPSGD(), self._codec(transport))
        engine.held.callback(self._neighbours.close)
        self._engine, self._steps, engine.joinable = engine, 0, False

    def _flat(self) -> Tensor:
        return concatenate([tensor.detach().reshape(-1) for tensor in self.parameters])

    @torch.no_grad()
    def mix(self) -> None:
        """After a step. Every rank must call it, and waits for its neighbours only."""
        flat = self._flat()
        self._neighbours.mix(flat, self._steps)
        self._steps += 1
        parts = torch.split(flat, [tensor.numel() for tensor in self.parameters])
        for tensor, part in zip(self.parameters, parts, strict=True):
            tensor.copy_(part.view_as(tensor))


class WithNeighbours(Optimizer):
    """Comes before the user's class, whose step it calls."""

    _how: tuple[Any, ...]
    """Of :class:`Parameters`, what comes after the parameters."""
    _step_supports_amp_scaling = True
    """A GradScaler steps also where this rank's gradient is too large: the neighbours wait for it."""

    @cached_property
    def _neighbours(self) -> Parameters:
        return Parameters(trained(self), *self._how)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """The own step along this rank's gradients, and the neighbours' mean. Every rank must call it."""
        try:
            if len(trained(self)) != len(self._neighbours.parameters):
                raise ValueError(
                    "parameters were frozen, unfrozen or added: call consensus(), and make the optimiser anew"
                )
            self._neighbours.begin()
            loss = self._step(super().step, closure)
            self._neighbours.mix()
        except TransportError as error:
            raise engine_of(self._neighbours.members).explained(error) from error
        return loss

    def _step(self, step: Callable[[Any], Any], closure: Callable[[], Any] | None) -> Any:
        """The own step, with what a GradScaler leaves to this optimiser; none along what is not finite."""
        if "_step_supports_amp_scaling" in vars(self):  # a fused one does so itself
            return step(closure)
        own = vars(self)
        left: dict[str, Any] = {name: own.pop(name) for name in ("grad_scale", "found_inf") if name in own}
        try:
            if left.get("grad_scale") is not None:
                for parameter in self._neighbours.parameters:
                    if parameter.grad is not None:
                        parameter.grad.div_(left["grad_scale"])
            return None if left and left["found_inf"].item() else step(closure)
        finally:
            own.update(left)

    def set_weight(self, weight: float | None) -> None:
        """Raises ValueError: there is no mean of gradients in which ranks could have weights."""
        raise ValueError("set_weight: neighbours mix parameters, and weights are for gradients")

    def consensus(self) -> None:
        """Makes the parameters the mean of all ranks', as for a checkpoint. Every rank must call it."""
        with torch.no_grad():
            grouped_allreduce_(self._neighbours.parameters, process_set=self._neighbours.members)

    def synchronize(self) -> None:
        """Does nothing: gradients stay each rank's own."""

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Changes nothing: there is nothing to be exchanged before the step."""
        yield
