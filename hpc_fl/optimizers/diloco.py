"""DiLoCo and Streaming DiLoCo (:mod:`hpc_fl.strategies.streams`) for custom training loops."""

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
from hpc_fl.optimizers.local import require_identical_models, require_one_device
from hpc_fl.robust import SendersMean
from hpc_fl.state import substate
from hpc_fl.strategies.diloco import DiLoCo as OuterStep
from hpc_fl.strategies.streams import Fragment, PartyModel, Streams, split_into_fragments
from hpc_fl.telemetry.ledger import Ledger

_STEPS: Final = "steps"
_KEPT: Final = "kept"


@dataclass(eq=False)
class DiLoCo:
    """The outer optimiser of DiLoCo. Call its :meth:`step` after each step of your own (inner) optimiser.

    Each rank trains on its own gradients. Every ``every`` steps, the mean change of the ranks' models updates
    the global model by SGD with momentum (:mod:`hpc_fl.strategies.diloco`). Ranks must start with the same
    parameters, and :meth:`finish` makes them equal again. Averaged buffers (BatchNorm statistics) stay local
    until then. The optimiser holds 3n floats plus the codec's state. Every rank must construct it.

    Attributes:
        model: The float32 model, on one device.
        comm: The ranks. None means all ranks of the job.
        every: The number of inner steps per outer step.
        lr: The outer learning rate.
        momentum: The outer momentum.
        nesterov: Whether the outer momentum is Nesterov's.
        codec: The compression of the updates, with error feedback if needed. None sends float32.
        local: Whether the elements that a sparsifying codec does not send stay in the rank's own model. Use
            it with ``lr=1, momentum=0``.
        fragments: The number of model parts, of whole parameters each, that are synchronised in turn.
        delay: The number of inner steps between sending a fragment and applying the result.
        blend: The weight of a rank's own values when it applies the result.
        ledger: Counts the bytes sent.
        steps: The number of inner steps so far.

    Raises:
        ConfigError: If the options are inconsistent, the model has half-precision tensors, or ranks start
            with different parameters.

    Example:
        ```python
        outer = DiLoCo(model, every=30)
        for batch in batches:
            loss(model, batch).backward()
            optimizer.step()
            optimizer.zero_grad()
            outer.step()
        outer.finish()
        ```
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
        require_identical_models(self._flat, transport, "DiLoCo")
        ranges = [
            slice(part[0].start, part[-1].stop)
            for part in split_into_fragments(self._flat.segments, self.fragments)
        ]
        fragments = [Fragment(span, self._exchange(span.stop - span.start)) for span in ranges]
        options = {name: getattr(self, name) for name in ("lr", "momentum", "nesterov", "delay", "blend")}
        global_params = self._flat.params.clone()
        self._streams = Streams(OuterStep(**options), self.every, global_params, fragments, local=self.local)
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
        """Count one inner step, and send or apply any fragment that is due. Every rank must call this.

        A rank whose model is not finite is excluded from the mean and continues from the global model. Errors
        of the :class:`Exchange` propagate.

        Returns:
            Whether an outer update was applied in this step.
        """
        self.steps += 1
        return self._streams.meet(self.steps, self._own, self.steps, self._transport.size)

    @torch.no_grad()
    def consensus(self) -> Tensor:
        """Return the global parameters and the ranks' mean buffers, (n,). Every rank must call this."""
        values = self._flat.values.clone()
        statistics = values[self._flat.trainable :]
        if len(statistics):
            self._transport.allreduce(statistics)
            statistics.div_(self._transport.size)
        values[: self._flat.trainable] = self._streams.agreed
        return values

    @torch.no_grad()
    def finish(self) -> None:
        """Apply the fragments in flight, synchronise the remaining changes, and load the global model.

        Every rank must call this at the end of training.
        """
        self._streams.finish(self.steps, self._own, self.steps + 1, self._transport.size)
        self.steps = 0
        self._flat.load(self.consensus())

    def state_dict(self) -> dict[str, Tensor]:
        """Wait for fragments in flight, and return copies of the state without model and inner optimiser."""
        shared, kept = self._streams.state()
        own = {f"{_KEPT}.{name}": tensor for name, tensor in kept.get(self._transport.rank, {}).items()}
        found = {_STEPS: torch.tensor(self.steps), "params": self._streams.agreed, **shared, **own}
        return {name: tensor.detach().clone() for name, tensor in found.items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Load this rank's :meth:`state_dict`. Every rank must call this, with states of the same step.

        Raises:
            CheckpointError: If the state belongs to another model or another division into fragments.
        """
        self._streams.restore(state, {self._transport.rank: substate(state, _KEPT)})
        self.steps = int(state[_STEPS])

    def close(self) -> None:
        """Free the communication resources. Every rank must call this."""
        for fragment in self._streams.fragments:
            if isinstance(fragment.exchange, ReducedExchange):
                fragment.exchange.reductions["update"].close()
