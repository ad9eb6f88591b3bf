"""DiLoCo's outer optimiser, which a training loop calls after each inner step."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, fields, replace
from math import inf
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from hpc_fl.collectives.factory import Route
from hpc_fl.collectives.ranks import Ranks
from hpc_fl.compression import Codec
from hpc_fl.compression.registry import named_codec
from hpc_fl.compression.specs import Spec
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Exchange
from hpc_fl.optimizers.diloco.correction import Correction
from hpc_fl.optimizers.diloco.exchange import connect, fit_codec, open_exchange
from hpc_fl.optimizers.diloco.local_shard import LocalShard
from hpc_fl.optimizers.diloco.outer_loop import OuterLoop
from hpc_fl.optimizers.diloco.phases import PhasedStreams
from hpc_fl.optimizers.diloco.state import ASSIGNED
from hpc_fl.optimizers.diloco.streams import IslandStreams
from hpc_fl.optimizers.diloco.votes import Roll
from hpc_fl.optimizers.diloco.words import DILOCO
from hpc_fl.optimizers.fixed_options import FixedOptions
from hpc_fl.strategies.diloco import DiLoCo as OuterStep

_ADJUSTABLE: Final = ("lr", "momentum", "nesterov", "blend")


@dataclass(eq=False)
class DiLoCo(OuterLoop, FixedOptions):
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

    ``lr``, ``momentum``, ``nesterov`` and ``blend`` may be set at any step. All islands adopt a new value
    when the next fragment is sent, and the highest one if they were given several. A saved state restores
    an assigned value, unless the resumed script has passed or assigned a new one. Assigning to another option
    warns.

    On a process group, DiLoCo calls only collectives of torch.distributed, from the caller's thread. Timeouts
    and restarts are then torch's, and :meth:`step` advances a delayed exchange. On any other ``comm``,
    threads of hpc_fl do that, and a rank that fails ends the job.

    On a process group, a lost rank makes :meth:`step` raise ``TransportError``. Save the model first then,
    because ``state_dict`` may raise too. A ``delay`` above ``every // fragments`` gives a transfer on such a
    group no more time. Under NCCL, a transfer overlaps fully only with no codec, 1-bit, top-k or chunks,
    and with the defaults of ``offload`` and ``scheme``.

    Attributes:
        model: The model, with this rank's parameters on one device. Pass the DDP wrapper if there is one.
        comm: The ranks across the islands: a ProcessGroup, a one-dimensional DeviceMesh, an mpi4py
            communicator or a transport. It may hold one rank of each island, or whole islands. None means all
            ranks of the job, on the default process group if that is initialised and holds them all.
        every: The number of inner steps per outer step.
        lr: The outer learning rate.
        momentum: The outer momentum.
        nesterov: Whether the outer momentum is Nesterov's.
        codec: The codec of each shard's updates, with error feedback if needed. A name gets the defaults of
            ``train``, but 1-bit does not rotate. None sends float32.
        delay_compensation: Whether the outer momentum is corrected for the delay of error feedback under a
            coarse codec, such as 1-bit or top-k. None corrects new runs, and a saved state keeps its method.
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
    codec: Codec | str | None = None
    delay_compensation: bool | None = None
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
        self._prepare_diloco(LocalShard(self.model, offload=self.offload))
        ranks = connect(self.comm, self._shard.model_device, DILOCO)
        self._connect_islands(ranks, resumed=self.state is not None)
        if self.state is not None:
            self.load_state_dict(self.state)
            self.state = None  # frees the tensors

    def _prepare_diloco(self, shard: LocalShard) -> None:
        """Check the options and the model, without communication."""
        self._codec = named_codec(self.codec)
        self._check_options()
        # With ``local`` no residual waits, and delay compensation divides by 1 - momentum.
        is_correctable = not self.local and self.momentum < 1
        correction = Correction(
            self._strategy, self._codec if is_correctable else None, self.delay_compensation
        )
        self._prepare(shard, correction, saves_work=correction.is_coarse)
        if self.state is None:
            shard.fragments(self.fragments, shard.parameters)  # It raises if there are too few parameters.

        fixed_options = {option.name for option in fields(DiLoCo)} - {*_ADJUSTABLE, "state", "steps"}
        self._fix(*fixed_options)

    def _settings(self) -> object:
        first = self._first_strategy  # An island that joins later knows only these values.
        options = self.every, self.fragments, self.delay, self.local, first.lr, first.momentum, first.nesterov
        return *map(float, options), bool(self.offload), self.delay_compensation, self._correction.matters

    def _call_roll(self, local_roll: Roll) -> Roll:
        roll = super()._call_roll(local_roll._replace(retuned=bool(self._assigned_since(self._strategy))))
        if roll.retuned:
            self._agree_on_options(self._strategy)
        return roll

    def _assigned_since(self, strategy: OuterStep) -> dict[str, float]:
        """Return the options whose attributes differ from those of ``strategy``."""
        values = {name: float(getattr(self, name)) for name in _ADJUSTABLE}
        return {name: value for name, value in values.items() if value != float(getattr(strategy, name))}

    def _agree_on_options(self, strategy: OuterStep) -> None:
        """Adopt what any island has assigned since ``strategy``, even on ended islands (collective)."""
        # A vote of -inf says that the option was not assigned.
        proposals = dict.fromkeys(_ADJUSTABLE, -inf) | self._assigned_since(strategy)
        votes = self._across.highest(**proposals)
        for name, value in votes.items():
            if value == -inf:
                continue
            limit = 1 if name in ("momentum", "blend") else inf
            if not 0 <= value < limit:
                raise ConfigError(f"DiLoCo: {name}: got {value}, expected 0 or more and less than {limit}")
            setattr(self, name, bool(value) if name == "nesterov" else value)

        self._use(replace(strategy, **{name: getattr(self, name) for name in _ADJUSTABLE}))

    def _use(self, strategy: OuterStep) -> None:
        self._strategy = self._streams.strategy = self._correction.server = strategy

    def _copies(self, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
        holders = self._first_strategy, self._strategy, self
        first, in_use, latest = ([float(getattr(holder, name)) for name in _ADJUSTABLE] for holder in holders)
        # A new state lacks the entry, which torch.distributed.checkpoint would miss in an earlier one.
        if in_use != first or (self.steps and latest != first):
            state = {**state, ASSIGNED: torch.tensor([first, in_use, latest], dtype=torch.float64)}
        return super()._copies(state)

    def _restore_options(self, state: Mapping[str, Tensor]) -> None:
        if ASSIGNED not in state:
            return
        restored: dict[str, Any] = {}
        for name, (first, in_use, latest) in zip(_ADJUSTABLE, state[ASSIGNED].T.tolist(), strict=True):
            if getattr(self._strategy, name) != first:  # The script has chosen a new value.
                continue
            convert = bool if name == "nesterov" else float
            restored[name] = convert(in_use)
            if getattr(self, name) == first:
                setattr(self, name, convert(latest))
        self._use(replace(self._strategy, **restored))

    def _make_streams(self, **parts: Any) -> IslandStreams:
        streams_class = PhasedStreams if self._on_group else IslandStreams
        return streams_class(self._strategy, **parts, local=self.local)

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
        if self.local and not (self._codec and self._codec.selects):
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
        self._strategy = self._first_strategy = OuterStep(**options)

    def _exchange(self, n: int, names: Sequence[str]) -> Exchange:
        codec = self._codec
        is_named = isinstance(self.codec, str)
        # A codec from the user keeps its tensor shapes, unless the synchronised parameters have changed.
        if (is_named or self._shard.parameters != self._initial) and isinstance(codec, Spec):
            codec = fit_codec(codec, [tuple(self._shard.shape(name)) for name in names] or [(0,)])
        return open_exchange(
            self._transport, self.ledger, codec, n, self._shard.device, self._route, local=self.local
        )

    def finish(self) -> None:
        """Apply the fragments in flight, synchronise the remaining changes, and load the global model.

        Every rank must call this at the end of training. An island that ends before others waits here, and
        contributes its remaining changes to their next outer step. Running statistics are averaged, as are
        the other saved floating-point buffers and the frozen parameters that training has changed.

        If all islands have loaded the same parameters after their last :meth:`step`, such as those of the
        best checkpoint, these are kept and become the global model.
        """
        super().finish()
        self.steps = self._began_at = 0
