"""Long rounds for scripts with a loop of their own: after many local steps the models of all ranks meet,
whole or in fragments (:mod:`hpc_fl.strategies.streams`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Final

import torch
from torch import Tensor, nn

from hpc_fl.collectives import Allgather, reduction
from hpc_fl.collectives.reduction import Ranks, transport_of
from hpc_fl.comm import runtime
from hpc_fl.compression import Codec
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Exchange, PayloadExchange, Plain, ReducedExchange
from hpc_fl.flat import FlatModel
from hpc_fl.optimizers.local import require_one_device, require_one_start
from hpc_fl.robust import SendersMean
from hpc_fl.state import substate
from hpc_fl.strategies.diloco import DiLoCo as OuterStep
from hpc_fl.strategies.streams import Fragment, PartyModel, Streams, cut
from hpc_fl.telemetry.ledger import Ledger

_STEPS: Final = "steps"
_KEPT: Final = "kept"


@dataclass(eq=False)
class DiLoCo:
    """``optimizer.step(); outer.step()``: any optimiser of ``model``'s parameters steps along this rank's own
    gradients, and after ``every`` steps all ranks' models meet by the step of
    :mod:`hpc_fl.strategies.diloco`.

    ``comm``: None for all ranks that were launched together. ``codec``: how updates travel, with the error
    feedback that it needs; None: float32. ``local``: what a rank does not send stays in its own model, for
    codecs that choose elements; take ``lr=1, momentum=0`` then. ``fragments``: the model travels in so
    many parts, whole parameters each, one after the other. ``delay``: so many steps after it was sent a
    fragment is taken up; meanwhile the training goes on. ``blend``: the share of a rank's own values in what
    it goes on with then.

    Ranks begin with the same parameters, and go on with their own: :meth:`finish` makes them one. Averaged
    buffers (BatchNorm) stay each rank's own until then. Memory: 3n float32, and what the codec keeps. Making
    one is collective. Raises :class:`ConfigError` for numbers that do not go together, for a model with
    tensors of half precision, and where ranks begin with different parameters.
    """

    model: FlatModel | nn.Module
    comm: Ranks | None = None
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
    steps: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        self._flat = self.model if isinstance(self.model, FlatModel) else FlatModel(self.model)
        require_one_device(self._flat, "DiLoCo")
        transport = runtime.start() if self.comm is None else transport_of(self.comm)
        self._transport = transport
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
        if not self._flat.plain:
            raise ConfigError(
                "DiLoCo: the model has tensors of half precision, or integer buffers that are averaged; keep "
                "it in float32, and train it under torch.autocast"
            )
        require_one_start(self._flat, transport, "DiLoCo")
        places = [slice(part[0].start, part[-1].stop) for part in cut(self._flat.segments, self.fragments)]
        fragments = [Fragment(place, self._exchange(place.stop - place.start)) for place in places]
        options = {name: getattr(self, name) for name in ("lr", "momentum", "nesterov", "delay", "blend")}
        agreed = self._flat.params.clone()
        self._streams = Streams(OuterStep(**options), self.every, agreed, fragments, local=self.local)
        self._own = {transport.rank: PartyModel(self._flat.params)}

    def _exchange(self, n: int) -> Exchange:
        lengths, device = {"update": n}, self._flat.device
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
        """After each step of the local optimiser; every rank must call it. Whether something has arrived.

        A rank whose model is not finite is left out of the mean, and goes on with what the others agree on.
        Raises what :class:`Exchange` raises.
        """
        self.steps += 1
        return self._streams.meet(self.steps, self._own, self.steps, self._transport.size)

    @torch.no_grad()
    def consensus(self) -> Tensor:
        """What all ranks agree on, and the mean of their averaged buffers, (n,). Every rank must call it."""
        values = self._flat.values.clone()
        statistics = values[self._flat.trainable :]
        if len(statistics):
            self._transport.allreduce(statistics)
            statistics.div_(self._transport.size)
        values[: self._flat.trainable] = self._streams.agreed
        return values

    @torch.no_grad()
    def finish(self) -> None:
        """Ends a training: what is under way is taken up, what has changed since travels, and every rank has
        the agreed model. Every rank must call it.
        """
        self._streams.finish(self.steps, self._own, self.steps + 1, self._transport.size)
        self.steps = 0
        self._flat.load(self.consensus())

    def state_dict(self) -> dict[str, Tensor]:
        """Copies of all that this rank keeps between steps besides the model and the local optimiser. Waits
        for what is under way.
        """
        shared, kept = self._streams.state()
        own = {f"{_KEPT}.{name}": tensor for name, tensor in kept.get(self._transport.rank, {}).items()}
        found = {_STEPS: torch.tensor(self.steps), "params": self._streams.agreed, **shared, **own}
        return {name: tensor.detach().clone() for name, tensor in found.items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Takes over :meth:`state_dict` of this rank. Every rank must call it, with states of the same step.
        Raises :class:`CheckpointError` for the state of another model or other fragments.
        """
        self._streams.restore(state, {self._transport.rank: substate(state, _KEPT)})
        self.steps = int(state[_STEPS])

    def close(self) -> None:
        """Frees what it holds (collective)."""
        for fragment in self._streams.fragments:
            if isinstance(fragment.exchange, ReducedExchange):
                fragment.exchange.reductions["update"].close()
