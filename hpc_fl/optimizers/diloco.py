"""DiLoCo and Streaming DiLoCo (:mod:`hpc_fl.strategies.streams`) for custom training loops."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from itertools import accumulate, pairwise
from typing import Final, TypeVar

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from hpc_fl.collectives import Allgather, reduction
from hpc_fl.collectives.reduction import Ranks, transport_of
from hpc_fl.comm import runtime
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec
from hpc_fl.errors import CheckpointError, ConfigError
from hpc_fl.exchange import Exchange, PayloadExchange, Plain, ReducedExchange
from hpc_fl.flat import FlatModel
from hpc_fl.optimizers.across_islands import AcrossIslands, Description, digest
from hpc_fl.optimizers.island import Island, island_of
from hpc_fl.optimizers.island_streams import IslandStreams
from hpc_fl.optimizers.local_shard import LocalShard, checksum
from hpc_fl.robust import SendersMean
from hpc_fl.state import substate
from hpc_fl.strategies.diloco import DiLoCo as OuterStep
from hpc_fl.strategies.streams import Fragment
from hpc_fl.telemetry.ledger import Ledger

S = TypeVar("S", bound=IslandStreams)

_STEPS: Final = "steps"
_SHARD: Final = "shard"
_KEPT: Final = "kept"
_VECTORS: Final = ("params", "momentum", "update")


@dataclass(eq=False)
class DiLoCo:
    """The outer optimiser of DiLoCo. Call its :meth:`step` after each step of your own (inner) optimiser.

    Each island trains on its own gradients. An island is one rank for a plain module, the process group of a
    DDP module, or the mesh of an FSDP2 module. Every ``every`` steps, the mean change of the islands' models
    updates the global model by SGD with momentum (:mod:`hpc_fl.strategies.diloco`). Islands must start with
    the same parameters, and :meth:`finish` makes them equal again. Buffers stay local until then.

    The global model and the momentum are float32, whatever the model's dtypes. With the buffer that is sent,
    they take 3n floats for the n elements of a shard, plus the codec's state, on the first replica of that
    shard only. Every rank of every island must construct the optimiser.

    Attributes:
        model: The model, with this rank's parameters on one device. Pass the DDP wrapper if there is one.
        comm: The ranks across the islands: a ProcessGroup, a one-dimensional DeviceMesh, an mpi4py
            communicator or a transport. It may hold one rank of each island, or whole islands. None means all
            ranks of the job.
        every: The number of inner steps per outer step.
        lr: The outer learning rate.
        momentum: The outer momentum.
        nesterov: Whether the outer momentum is Nesterov's.
        codec: The compression of each shard's updates, with error feedback if needed. None sends float32.
        local: Whether the elements that a sparsifying codec does not send stay in the island's own model. Use
            it with ``lr=1, momentum=0``.
        fragments: The number of model parts, of whole parameters each, that are synchronised in turn.
        delay: The number of inner steps between sending a fragment and applying the result.
        blend: The weight of an island's own values when it applies the result.
        ledger: Counts the bytes sent to other islands.
        state: This rank's :meth:`state_dict`, to resume with a model whose checkpoint is already loaded. The
            islands' parameters may then differ.
        steps: The number of inner steps so far.

    Raises:
        ConfigError: If the options are inconsistent, the model's DDP or FSDP group spans the islands, or the
            islands differ in their initial parameters or their sharding.
        ModelError: If the parameters are on several devices, or are not all distributed in the same way.
        CheckpointError: If ``state`` does not fit; see :meth:`load_state_dict`.

    Example:
        ```python
        mesh = init_device_mesh("cuda", (2, 4), mesh_dim_names=("across", "inside"))
        fully_shard(model, mesh=mesh["inside"])
        optimizer = torch.optim.AdamW(model.parameters())
        outer = DiLoCo(model, mesh["across"], every=30)
        for batch in batches:
            loss(model, batch).backward()
            optimizer.step()
            optimizer.zero_grad()
            outer.step()
        outer.finish()
        ```
    """

    model: FlatModel | nn.Module
    comm: Ranks | DeviceMesh | None = None
    _: KW_ONLY
    every: int = 30
    lr: float = 0.7
    momentum: float = 0.9
    nesterov: bool = True
    codec: Codec | None = None
    local: bool = False
    fragments: int = 1
    delay: int = 0
    blend: float = 0.0
    ledger: Ledger = field(default_factory=Ledger)
    state: Mapping[str, Tensor] | None = field(default=None, repr=False)
    steps: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        self._check_options()
        self._shard = LocalShard(self.model)
        island, description = island_of(self._shard.module), self._describe(resumed=self.state is not None)
        self._streams = self._make_streams(IslandStreams, self._connect(), island, description)
        if self.state is not None:
            self.load_state_dict(self.state)
            self.state = None  # frees the tensors

    def _make_streams(
        self, make: Callable[..., S], ranks: Transport, island: Island, description: Description
    ) -> S:
        """Connect the islands of ``ranks``, and return streams whose global model is this rank's model."""
        shard = self._shard
        self._across = AcrossIslands(ranks, island, description)
        self._transport = self._across.transport
        self._identity = digest((description.shapes, description.sharding, island.shard))
        names = shard.fragments(self.fragments)
        bounds = pairwise(accumulate((shard.numel(part) if island.leads else 0 for part in names), initial=0))
        fragments = [Fragment(slice(start, stop), self._exchange(stop - start)) for start, stop in bounds]
        return make(
            self._strategy,
            self.every,
            shard.read(shard.parameters if island.leads else ()),
            fragments,
            local=self.local,
            shard=shard,
            across=self._across,
            names=dict(zip(fragments, names, strict=True)),
        )

    def _connect(self) -> Transport:
        if self.comm is None:
            return runtime.start()
        if not isinstance(self.comm, DeviceMesh):
            return transport_of(self.comm)
        if self.comm.ndim != 1:
            raise ConfigError(
                f"DiLoCo: comm: got a mesh of {self.comm.ndim} dimensions. Pass the one that runs across the "
                'islands, as in mesh["across"], or leave comm out.'
            )
        return transport_of(self.comm.get_group())

    def _describe(self, *, resumed: bool) -> Description:
        shard = self._shard
        options = self.every, self.fragments, self.delay, self.local, self.lr, self.momentum, self.nesterov
        return Description(
            shapes=digest(shard.whole_shapes()),
            sharding=digest(shard.placements()),
            options=digest((*map(float, options), resumed)),
            weights=0 if resumed else checksum(shard.read([*shard.parameters, *shard.statistics])),
        )

    def _check_options(self) -> None:
        if not 1 <= self.fragments <= self.every:
            raise ConfigError(
                f"DiLoCo: fragments: got {self.fragments}, expected 1 to every={self.every}, as each has a "
                "step to itself"
            )
        if not 0 <= self.delay < self.every or not 0 <= self.blend < 1:
            raise ConfigError(
                f"DiLoCo: delay, blend: got {self.delay}, {self.blend}; expected 0 to {self.every - 1} "
                "steps, less than every, and a share below 1"
            )
        if self.local and not (self.codec and self.codec.selects):
            raise ConfigError(
                "DiLoCo: local: got True without a codec that chooses elements, such as Chunks()"
            )
        options = {name: getattr(self, name) for name in ("lr", "momentum", "nesterov", "delay", "blend")}
        self._strategy = OuterStep(**options)

    def _exchange(self, n: int) -> Exchange:
        lengths, device = {"update": n}, self._shard.device
        if self.local:
            assert self.codec is not None
            encoders, gather = {"update": Plain(self.codec)}, Allgather(self._transport, self.ledger)
            return PayloadExchange(
                self._transport, encoders, gather, lengths=lengths, device=device, aggregator=SendersMean()
            )
        reductions = {"update": reduction(self._transport, self.codec, mean=False, ledger=self.ledger)}
        hosted = [self._transport.rank]
        return ReducedExchange(
            self._transport, reductions, self.ledger, lengths=lengths, device=device, hosted=hosted
        )

    @torch.no_grad()
    def step(self) -> bool:
        """Count one inner step, and send or apply any fragment that is due. Every rank must call this.

        An island with a non-finite update in any shard is excluded from the mean and continues from the
        global model. Errors of the :class:`Exchange` propagate.

        Returns:
            Whether an outer update was applied in this step.
        """
        self.steps += 1
        return self._streams.meet(self.steps, {}, self.steps, self._transport.size)

    @torch.no_grad()
    def consensus(self) -> Tensor:
        """Return the global parameters and the islands' mean running statistics. Every rank must call this.

        Returns:
            A float32 vector (n,). Under FSDP2 it holds only this rank's shard of each parameter.
        """
        return self._mean_model()

    def _mean_model(self) -> Tensor:
        statistics = self._across.mean(self._shard.read(self._shard.statistics))
        return torch.cat([self._streams.global_params(), statistics])

    @torch.no_grad()
    def finish(self) -> None:
        """Apply the fragments in flight, synchronise the remaining changes, and load the global model.

        Running statistics, and other saved floating-point buffers that training has changed, are averaged.
        Every rank must call this at the end of training.
        """
        self._merge()
        self.steps = 0

    def _merge(self) -> None:
        self._streams.finish(self.steps, {}, self.steps + 1, self._transport.size)
        if isinstance(self.model, FlatModel):
            self.model.load(self._mean_model())
            return
        shard = self._shard
        shard.write(shard.parameters, self._streams.global_params())
        others = shard.changed_buffers()
        anywhere = self._across.max(*map(int, others.values())) if others else []
        buffers = [
            *shard.statistics,
            *(name for name, changed in zip(others, anywhere, strict=True) if changed),
        ]
        shard.write(buffers, self._across.mean(shard.read(buffers)))

    def state_dict(self) -> dict[str, Tensor]:
        """Wait for fragments in flight, and return copies of the state without model and inner optimiser.

        The state belongs to this rank, so every rank saves its own.
        """
        shared, kept = self._streams.state()
        own = {f"{_KEPT}.{name}": tensor for name, tensor in kept.get(self._transport.rank, {}).items()}
        return self._copies(shared | own)

    def _copies(self, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return copies of the streams' ``state``, the global model and the position."""
        numbers = {_STEPS: torch.tensor(self.steps), _SHARD: torch.tensor(self._identity)}
        found = {**numbers, "params": self._streams.agreed, **state}
        return {name: tensor.detach().clone() for name, tensor in found.items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Continue from a saved state. Every rank must call this.

        Args:
            state: This rank's :meth:`state_dict`, on any device.

        Raises:
            CheckpointError: On all ranks, if a state belongs to another model, another shard or another
                division into fragments, or if the states are of different steps. Nothing is changed then.
        """
        if not self._across.island.leads:  # such a replica needs only the schedule
            state = {
                name: one[:0] if name in _VECTORS else one for name, one in state.items() if "." not in name
            }
        steps = int(state.get(_STEPS, 0))
        misfit, last, negated_first = self._across.max(int(not self._fits(state)), steps, -steps)
        if misfit:
            raise CheckpointError(
                "DiLoCo: this is the state of another model, or of other fragments, or of another rank of "
                "the island. Load on each rank the state that it saved, with the same model and options."
            )
        if last != -negated_first:
            raise CheckpointError(
                f"DiLoCo: the ranks have states of steps {-negated_first} to {last}. Load one checkpoint."
            )
        self._streams.restore(state, {self._transport.rank: substate(state, _KEPT)})
        self.steps = steps

    def _fits(self, state: Mapping[str, Tensor]) -> bool:
        return (
            {_STEPS, "due", *_VECTORS} <= state.keys()
            and int(state.get(_SHARD, self._identity)) == self._identity  # earlier releases saved none
            and all(state[name].shape == self._streams.agreed.shape for name in _VECTORS)
            and len(state["due"]) == self.fragments
        )

    def close(self) -> None:
        """Wait for fragments in flight and free the communication resources. Every rank must call this."""
        for fragment in self._streams.fragments:
            fragment.wait()
            self._close_exchange(fragment)

    @staticmethod
    def _close_exchange(fragment: Fragment) -> None:
        if isinstance(fragment.exchange, ReducedExchange):
            fragment.exchange.reductions["update"].close()
