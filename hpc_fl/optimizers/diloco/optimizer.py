"""DiLoCo's outer optimiser, which a training loop calls after each inner step."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch import distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from hpc_fl.collectives.reduction import Ranks, Route, transport_of
from hpc_fl.comm import runtime
from hpc_fl.comm.group import GroupTransport, transport_on
from hpc_fl.comm.launchers import is_subprocess_of_rank, launched
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec
from hpc_fl.compression.specs import Spec
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.state import substate
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Exchange
from hpc_fl.optimizers.diloco.across_islands import AcrossIslands, Description, digest
from hpc_fl.optimizers.diloco.exchange import close_exchange, fit_codec, open_exchange
from hpc_fl.optimizers.diloco.island import island_of
from hpc_fl.optimizers.diloco.local_shard import LocalShard, checksum
from hpc_fl.optimizers.diloco.phases import PhasedStreams
from hpc_fl.optimizers.diloco.state import (
    KEPT,
    KEPT_COUNT,
    PARAMETERS,
    SHARD,
    STEPS,
    check_state,
    shard_identity,
)
from hpc_fl.optimizers.diloco.streams import IslandStreams
from hpc_fl.optimizers.diloco.trained_parameters import TrainingWatch, Use
from hpc_fl.optimizers.diloco.votes import Roll, call_roll, vote_on_parameters
from hpc_fl.optimizers.local import warn_of_lost_layout
from hpc_fl.strategies.diloco import DiLoCo as OuterStep
from hpc_fl.strategies.streams import Fragment

T = TypeVar("T")


@dataclass(eq=False)
class DiLoCo:
    """The outer optimiser of DiLoCo. Call its :meth:`step` after each step of your own (inner) optimiser.

    Each island trains on its own gradients. An island is one rank for a plain module, the process group of a
    DDP module, or the mesh of an FSDP2 module. Every ``every`` steps, the mean change of the islands' models
    updates the global model by SGD with momentum (:mod:`hpc_fl.strategies.diloco`). Islands must start with
    the same parameters, and :meth:`finish` makes them equal again. Buffers stay local until then.
    :mod:`hpc_fl.optimizers.diloco` explains fragments, the delay and the blend.

    The parameters that any island trains are synchronised, and ``requires_grad`` may change at any step. When
    the next fragment is sent, a parameter that was frozen or unfrozen becomes the plain mean of the islands.
    From then on a frozen one stays as it is, and an unfrozen one takes outer steps.

    The global model and the momentum are float32, whatever the model's dtypes. With the buffer that is sent,
    they take 3n floats for the n elements of a shard, plus the codec's state, on the first replica of that
    shard only. Every rank of every island must construct the optimiser.

    On a process group, DiLoCo calls only collectives of torch.distributed, from the caller's thread. Timeouts
    and restarts are then torch's, and :meth:`step` advances a delayed exchange. On any other ``comm``,
    threads of hpc_fl do that, and a rank that fails ends the job.

    Attributes:
        model: The model, with this rank's parameters on one device. Pass the DDP wrapper if there is one.
        comm: The ranks across the islands: a ProcessGroup, a one-dimensional DeviceMesh, an mpi4py
            communicator or a transport. It may hold one rank of each island, or whole islands. None means all
            ranks of the job, on the default process group if that is initialised and holds them all.
        every: The number of inner steps per outer step.
        lr: The outer learning rate.
        momentum: The outer momentum.
        nesterov: Whether the outer momentum is Nesterov's.
        codec: The compression of each shard's updates, with error feedback if needed. None sends float32.
        local: Whether the elements that a sparsifying codec does not send stay in the island's own model. Use
            it with ``lr=1, momentum=0``.
        levels: Whether only the sum of each node's islands is compressed, as in
            :func:`hpc_fl.collectives.reduction`. With ``local`` there is one level.
        scheme: How top-k selections are summed, as in :class:`hpc_fl.collectives.SparseSum`.
        fragments: The number of model parts, of whole parameters each, that are synchronised in turn.
        delay: The number of inner steps between sending a fragment and applying the result.
        blend: The weight of an island's own values when it applies the result.
        offload: Whether the outer state is in host memory, and the codec and the outer step run on the CPU.
            All islands must pass the same value.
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
    levels: int | None = None
    scheme: str = "auto"
    fragments: int = 1
    delay: int = 0
    blend: float = 0.0
    offload: bool = False
    ledger: Ledger = field(default_factory=Ledger)
    state: Mapping[str, Tensor] | None = field(default=None, repr=False)
    steps: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        self._prepare(LocalShard(self.model, offload=self.offload))
        self._connect_islands(self._connect(), resumed=self.state is not None)
        if self.state is not None:
            self.load_state_dict(self.state)
            self.state = None  # frees the tensors

    def _prepare(self, shard: LocalShard) -> None:
        """Check the options and the model, without communication."""
        self._check_options()
        self._shard, self._island = shard, island_of(shard.module, set(shard.parameters))
        self._initial = shard.parameters
        if self.state is None:
            shard.fragments(self.fragments, shard.parameters)  # It raises if there are too few parameters.
        self._watch = TrainingWatch(shard, self.every)
        self._ended_at: int | None = None
        """In :meth:`finish`, the number of inner steps that this island has taken."""

    def _connect_islands(self, ranks: Transport, *, resumed: bool) -> None:
        """Connect the islands of ``ranks``, and make this rank's model the global model."""
        self._across = AcrossIslands(ranks, self._island, self._describe(resumed=resumed), self.ledger)
        self._transport, self._on_group = self._across.transport, isinstance(ranks, GroupTransport)
        warn_of_lost_layout(self.model, ranks.rank)
        self._build_streams()

    def _build_streams(self) -> None:
        """Create the streams of the shard's parameters, with their present values as the global model."""
        shard, leads = self._shard, self._island.leads
        names = shard.padded_fragments(self.fragments, shard.parameters)
        bounds = pairwise(accumulate((shard.numel(part) if leads else 0 for part in names), initial=0))
        fragments = [
            Fragment(slice(start, stop), self._exchange(stop - start, part if leads else []))
            for (start, stop), part in zip(bounds, names, strict=True)
        ]
        self._streams = self._make_streams(
            self._strategy,
            self.every,
            shard.read(shard.parameters if leads else ()),
            fragments,
            local=self.local,
            shard=shard,
            across=self._across,
            names=dict(zip(fragments, names, strict=True)),
        )

    def _make_streams(self, *arguments: Any, **options: Any) -> IslandStreams:
        return (PhasedStreams if self._on_group else IslandStreams)(*arguments, **options)

    def _connect(self) -> Transport:
        ranks = dist.group.WORLD if self.comm is None and _default_group_is_the_job() else self._ranks()
        if runtime.is_process_group(ranks):
            return transport_on(ranks, device=self._shard.model_device)
        return self._own_transport()

    def _own_transport(self) -> Transport:
        """Return a transport of hpc_fl's over ``comm``, which has its own connections and threads."""
        ranks = self._ranks()
        return runtime.start() if ranks is None else transport_of(ranks)

    def _ranks(self) -> Ranks | None:
        if not isinstance(self.comm, DeviceMesh):
            return self.comm
        if self.comm.ndim != 1:
            raise ConfigError(
                f"DiLoCo: comm: got a mesh of {self.comm.ndim} dimensions. Pass the one that runs across the "
                'islands, as in mesh["across"], or leave comm out.'
            )
        return self.comm.get_group()

    def _describe(self, *, resumed: bool) -> Description:
        shard = self._shard
        options = self.every, self.fragments, self.delay, self.local, self.lr, self.momentum, self.nesterov
        return Description(
            shapes=digest(shard.whole_shapes(shard.parameters)),
            sharding=digest(shard.placements(shard.parameters)),
            options=digest((*map(float, options), bool(self.offload), resumed)),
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
        self._route = Route(self.levels, self.scheme)
        if self.local and self._route not in (Route(), Route(1)):
            raise ConfigError(
                "DiLoCo: local: got True with levels=2 or a scheme, but each island needs every other "
                "island's own message. Leave those out."
            )
        options = {name: getattr(self, name) for name in ("lr", "momentum", "nesterov", "delay", "blend")}
        self._strategy = OuterStep(**options)

    def _exchange(self, n: int, names: Sequence[str]) -> Exchange:
        codec = self.codec
        if self._shard.parameters != self._initial and isinstance(codec, Spec):
            codec = fit_codec(codec, [tuple(self._shard.shape(name)) for name in names] or [(0,)])
        return open_exchange(
            self._transport, self.ledger, codec, n, self._shard.device, self._route, local=self.local
        )

    @torch.no_grad()
    def step(self) -> bool:
        """Count one inner step, and send or apply any fragment that is due. Every rank must call this.

        An island with a non-finite update in any shard is excluded from the mean and continues from the
        global model. Errors of the :class:`Exchange` propagate.

        Returns:
            Whether an outer update was applied in this step.

        Raises:
            ModelError: If the model has gained a trainable parameter, or an unfrozen one is on another device
                or is not distributed like the others.
            TransportError: On a process group, if a peer has died or the group's timeout has passed.
        """
        self._watch.before_step()
        applied = self._advance()
        self._watch.after_step()
        return applied

    def _advance(self) -> bool:
        """Take the next step of the schedule, and return whether an outer update was applied."""
        self.steps += 1
        if self._streams.sends(self.steps):
            self._agree_on_step(self.steps)
            self._watch.mark_synchronised()
        return self._exchange_fragments(self.steps)

    def _exchange_fragments(self, step: int) -> bool:
        self._streams.idle = self._ended_at is not None
        return self._streams.meet(step, {}, step, self._transport.size)

    def _agree_on_step(self, step: int) -> bool:
        """Call the islands that have ended to ``step``, and return whether any parameter was averaged."""
        if self._ended_at is None:
            self._shard.require_no_new_parameters()
        uses = self._watch.uses()
        own = Roll(step=step, changes=self._streams.sends(step) and self._differ(uses))
        while (roll := self._call_roll(own)).finishing:
            pass  # Those islands have learnt the step, and answer the next call from it.
        averaged = self._follow(uses, idle=self._ended_at is not None) if roll.changes else []
        self._watch.known.update(averaged)
        return bool(averaged)

    def _call_roll(self, own: Roll) -> Roll:
        self._streams.make_way()
        return call_roll(self._across, own)

    def _differ(self, uses: Mapping[str, Use]) -> bool:
        """Return whether ``uses`` asks for more than outer steps on the synchronised parameters."""
        used = {name: use for name, use in uses.items() if use != Use.FROZEN}
        return used != dict.fromkeys(self._shard.parameters, Use.TRAINED)

    def _follow(self, own: Mapping[str, Use], *, idle: bool) -> list[str]:
        """Synchronise the parameters that any island trains from now on. Every rank must call this.

        Returns:
            The parameters that were averaged, because they were frozen or unfrozen.
        """
        shard = self._shard
        trained, averaged = vote_on_parameters(self._across, own, shard.parameters, idle=idle)
        differs = trained != shard.parameters
        if differs:
            island_of(shard.module, {*self._initial, *trained})  # Raises an error if they do not fit.
            self._streams.idle = idle
            self._streams.apply_in_flight()
        for name, counts in averaged.items():
            self._average(name, counts=counts)
        if differs:
            states = self._streams.outer_states()
            self._select(trained)
            self._streams.take_over(states)
        return list(averaged)

    def _average(self, name: str, *, counts: bool) -> None:
        """Write the islands' mean to a parameter, or its global values if no island's are finite."""
        shard = self._shard
        mean = self._across.shard_mean(shard.read([name]), counts=counts)
        if name in shard.parameters and not self._island.all_finite(mean):
            mean = shard.split(shard.parameters, self._streams.global_params())[name]
        if not torch.equal(mean, shard.read([name])):  # A write would round a float64 parameter.
            shard.write([name], mean)

    def _select(self, names: Sequence[str]) -> None:
        """Replace the streams by new ones over the named parameters. Every rank must call this."""
        self._shard.select(names)
        self._watch.known.update(names)
        self._close_streams()
        self._build_streams()

    @torch.no_grad()
    def consensus(self) -> Tensor:
        """Return the global parameters and the islands' mean running statistics. Every rank must call this.

        Returns:
            A float32 vector (n,) that includes the parameters that were frozen during training. Under FSDP2
            it holds only this rank's shard of each parameter.
        """
        if self._shard.statistics:
            self._call_roll(Roll(consensus=True))
        return torch.cat([self._global_parameters(), self._mean_statistics()])

    def _mean_statistics(self) -> Tensor:
        return self._across.mean(self._shard.read(self._shard.statistics))

    def _global_parameters(self) -> Tensor:
        """Return the global values of a FlatModel's parameters, or of all that were ever synchronised."""
        shard, values = self._shard, self._streams.global_params()
        names = [name for name in shard.names if name in self._watch.known]
        if isinstance(self.model, FlatModel):
            names = [segment.name for segment in self.model.segments]
        if names == shard.parameters:
            return values
        parts = shard.split(shard.parameters, values)
        return torch.cat([parts[name] if name in parts else shard.read([name]) for name in names])

    @torch.no_grad()
    def finish(self) -> None:
        """Apply the fragments in flight, synchronise the remaining changes, and load the global model.

        Every rank must call this at the end of training. An island that ends before others waits here, and
        contributes its remaining changes to their next outer step. Running statistics are averaged, as are
        the other saved floating-point buffers and the frozen parameters that training has changed.

        If all islands have loaded the same parameters after their last :meth:`step`, such as those of the
        best checkpoint, these are kept and become the global model.
        """
        self._finish()
        self.steps, self._ended_at = 0, None
        self._watch.mark_synchronised()
        self._watch.forget_values()

    def _finish(self) -> None:
        """Take part in the steps of the islands that still train, and then merge the models."""
        self._ended_at, own_model = self._island.max(self.steps, int(not self._watch.was_overwritten()))
        while step := self._repeated(partial(self._merge_or_wait, self.steps, own_model=own_model)):
            while self.steps < step:
                self._advance()

    def _repeated(self, operation: Callable[[], T]) -> T:
        """Return the result of an operation. ElasticDiLoCo repeats it after a fault."""
        return operation()

    def _merge_or_wait(self, steps: int, *, own_model: int) -> int:
        """Return the step that other islands are taking. If all have ended, merge the models and return 0."""
        assert self._ended_at is not None
        self._wait_for_fragments()
        uses = self._watch.uses(final=True)
        own = Roll(finishing=True, last=steps, own_model=own_model, changes=self._differ(uses))
        while (roll := self._call_roll(own)).consensus:
            self._mean_statistics()
        if roll.step:
            return roll.step
        shard, idle = self._shard, self._ended_at < roll.last
        loaded = not roll.own_model and self._across.are_equal(shard.read(shard.parameters))
        if loaded:
            self._streams.restart_from(shard.read(shard.parameters))
        if roll.changes:
            self._follow(uses, idle=idle)
        if not loaded:
            self._streams.idle = idle
            self._streams.finish(roll.last, {}, roll.last + 1, self._transport.size)
        self._load_final_model()
        return 0

    def _wait_for_fragments(self) -> None:
        """Wait for what the other islands apply before the next roll call, as a result may need messages."""
        self._streams.wait_before(self._streams.next_send(self.steps))

    def _load_final_model(self) -> None:
        shard = self._shard
        shard.write(shard.parameters, self._streams.global_params())
        if isinstance(self.model, FlatModel):
            self.model.load(torch.cat([self._global_parameters(), self._mean_statistics()]))
        else:
            self._streams.average_buffers()

    def state_dict(self) -> dict[str, Tensor]:
        """Return copies of the state, with the fragments in flight but without model and inner optimiser.

        The state belongs to this rank, so every rank saves its own, together or one after the other.
        """
        shared, kept = self._streams.state()
        own = {f"{KEPT}.{name}": tensor for name, tensor in kept.get(self._transport.rank, {}).items()}
        return self._copies(shared | own | {KEPT_COUNT: torch.tensor(len(own))})

    def _copies(self, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return copies of the streams' ``state``, the global model and the position."""
        identity = shard_identity(self._shard, self._island, self._shard.parameters)
        numbers = {STEPS: torch.tensor(self.steps), SHARD: torch.tensor(identity)}
        found = {**numbers, PARAMETERS: self._watch.state(), "params": self._streams.agreed, **state}
        return {name: self._copy(tensor) for name, tensor in found.items()}

    @staticmethod
    def _copy(tensor: Tensor) -> Tensor:
        return tensor.detach().clone()

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Continue from a saved state. Every rank must call this.

        Args:
            state: This rank's :meth:`state_dict`, on any device.

        Raises:
            CheckpointError: On all ranks, if a state belongs to another model, another shard or another
                division into fragments, if it has a missing, misshapen or non-finite entry, or if the states
                are of different steps. Nothing is changed then.
        """
        self._streams.make_way()
        state, names = check_state(state, self._shard, self._across, self.fragments, self._streams.vectors())
        if names != self._shard.parameters:
            self._select(names)
        self._streams.restore(state, {self._transport.rank: substate(state, KEPT)})
        self._watch.restore(state.get(PARAMETERS))
        self.steps = int(state[STEPS])

    def close(self) -> None:
        """Wait for fragments in flight and free the communication resources. Every rank must call this."""
        self._close_streams()

    def _close_streams(self) -> None:
        for fragment in self._streams.fragments:
            fragment.wait()
            close_exchange(fragment.exchange)


def _default_group_is_the_job() -> bool:
    """Return whether torch's default group is initialised, and not just for a part of an MPI job."""
    if not dist.is_initialized():
        return False
    if (launch := launched()) is None:  # A rank's subprocess runs alone, even with the rank's group.
        return not is_subprocess_of_rank()
    return launch.size == dist.get_world_size()
