"""What every exchange is: transforms, aggregator, codec and collective as one function, from the updates of
all parties to one mixed buffer on every rank.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives.collective import Handle
from hpc_fl.comm.transport import Transport
from hpc_fl.exchange.transform import Transforms
from hpc_fl.multidevice import DeviceLayout
from hpc_fl.state import PartyStates
from hpc_fl.telemetry.spans import Spans
from hpc_fl.training.context import Round


@dataclass(frozen=True)
class Updates:
    """What B parties of this rank bring to an exchange: ``buffers`` (B, length) float32 by name, which
    transforms may overwrite; ``weights`` (B,); ``losses`` (B,) float32.
    """

    party_ids: Sequence[int]
    buffers: Mapping[str, Tensor]
    weights: NDArray[np.float32]
    losses: Tensor


@dataclass(frozen=True, kw_only=True)
class Mixed:
    """The result of an exchange, identical bits on every rank.

    ``buffers``: each buffer's aggregate (length,), views that live until the next exchange; zeros where no
    party contributed. ``weight``: the sum of the weights that entered, rounded to float32; ``loss``: the
    weighted mean training loss, NaN where no party contributed; ``parties``: how many entered;
    ``left_out``: the ids of those that did not because their update was not finite; ``stop``: whether some
    rank asked to stop. ``payload_bytes``: what the updates of those that entered took, encoded, headers
    apart, where float32 takes ``plain_bytes``; both 0 where sums of ranks are encoded instead.
    ``dense_bytes``: what a rank sends in a dense exchange of these buffers. ``counted``: the ids of those
    whose work changed something, where :meth:`Exchange.serve` said of whom that may be asked. ``refused``:
    why nothing was summed though updates came; empty where it was. ``noise_only``: nobody took part, and the
    buffers hold the noise that hides it.
    """

    buffers: Mapping[str, Tensor]
    weight: float
    loss: float
    parties: int
    left_out: tuple[int, ...]
    stop: bool
    payload_bytes: int = 0
    plain_bytes: int = 0
    dense_bytes: int
    counted: tuple[int, ...] = ()
    refused: str = ""
    noise_only: bool = False

    @property
    def changes(self) -> bool:
        """Whether there is something to apply."""
        return self.weight > 0 or self.noise_only


@dataclass(frozen=True)
class Exchanging:
    """An exchange under way."""

    _handles: Sequence[Handle]
    _finish: Callable[[], Mixed]

    def wait(self) -> Mixed:
        """The result, once it is here. Raises :class:`WireError` naming rank and party for a message that
        cannot be read, :class:`TransportError` where a rank was lost.
        """
        for handle in self._handles:
            handle.wait()
        return self._finish()


@dataclass(eq=False)
class Exchange(ABC):
    """Aggregates named float32 buffers over all parties. Every rank must make the same calls.

    Args:
        transport: The ranks that take part.
        lengths: The length of each buffer.
        device: The device of the buffers that have no entry in ``layouts``.
        layouts: The devices of each buffer's elements. Updates, residuals and results all have this layout.
        transforms: The transforms of the updates and of the aggregate.
        spans: The timers.

    Attributes:
        left_out: The parties of this rank that the current call has excluded so far. The producer of the
            updates still holds an excluded update when it is asked for the next one, so it can report why.
    """

    transport: Transport
    _: KW_ONLY
    lengths: Mapping[str, int]
    device: torch.device
    layouts: Mapping[str, DeviceLayout] = field(default_factory=dict)
    transforms: Transforms = field(default_factory=Transforms)
    spans: Spans = field(default_factory=Spans)
    left_out: list[int] = field(default_factory=list, init=False)
    _ended: Callable[[Sequence[int]], Round] = field(default_factory=lambda: lambda _: Round(), init=False)

    def __post_init__(self) -> None:
        unsplit = {name: DeviceLayout.of([(n, self.device)]) for name, n in self.lengths.items()}
        self.layouts = {**unsplit, **self.layouts}

    def serve(self, round_: Round, ended: Callable[[Sequence[int]], Round]) -> None:
        """Says which round the next call is for, to transforms and aggregators. ``ended``: the same round
        once it is known whom the exchange has left out.
        """
        self.transforms.serve(round_)
        self._ended = ended

    def __call__(
        self, updates: Iterable[Updates], round_: int = 0, *, total: float, stop: bool = False
    ) -> Mixed:
        """Exchanges the ``updates`` of the parties hosted here, taking them as they are made, and waits.

        ``total``: the sum of the weights of all parties expected on all ranks; where fewer come, the mean is
        that of those that did. ``stop``: whether this rank asks all to stop. A party with a NaN or an
        infinity in a buffer or in its loss is left out whole, and named; what it kept back in earlier rounds
        stays as it was.
        """
        self._gather(updates, round_, total)
        with self.spans("communicate"):
            self._travel(stop)
        return self._finish()

    def start(
        self, updates: Iterable[Updates], round_: int = 0, *, total: float, stop: bool = False
    ) -> Exchanging:
        """The same, but returns when the updates are under way: local work may go on until ``wait()`` on what
        this returns. Raises :class:`TransportError` where MPI was started without MPI_THREAD_MULTIPLE.
        """
        self._gather(updates, round_, total)
        with self.spans("communicate"):
            return Exchanging(self._start(stop), self._finish)

    def _gather(self, updates: Iterable[Updates], round_: int, total: float) -> None:
        self.left_out = []
        self._open(round_, total)
        for update in updates:
            with self.spans("encode"):
                update = self._choose(update)  # noqa: PLW2901 - the memory of the whole one is free
                self.transforms.per_party(update.buffers, update.party_ids, round_)
                self._add(update)
            del update  # its memory is free before the next parties train

    def _finish(self) -> Mixed:
        with self.spans("decode"):
            mixed = self._result()
            ended = self._ended(mixed.left_out)
            alone = not mixed.weight > 0 and not mixed.refused and self.transforms.always
            mixed = replace(mixed, counted=ended.counted, noise_only=alone)
            if mixed.changes:
                self.transforms.serve(ended)
                self.transforms.aggregate(mixed.buffers)
        return mixed

    @abstractmethod
    def _open(self, round_: int, total: float) -> None:
        """Starts a round; the buffers of the last result are overwritten."""

    def _choose(self, updates: Updates) -> Updates:
        """What of the updates the transforms are to see: all of it."""
        return updates

    @abstractmethod
    def _add(self, updates: Updates) -> None:
        """Takes these parties in, or names them in ``left_out``."""

    def _travel(self, stop: bool) -> None:
        """Brings to every rank what it needs, and waits."""
        for handle in self._start(stop):
            handle.wait()

    @abstractmethod
    def _start(self, stop: bool) -> Sequence[Handle]:
        """The same without waiting."""

    @abstractmethod
    def _result(self) -> Mixed:
        """The aggregate of what has arrived."""

    def state(self) -> PartyStates:
        """What the parties hosted here keep for their next rounds, for a checkpoint; only those that keep
        something. The tensors live until the next round.
        """
        return {}

    def restore(self, state: PartyStates) -> None:  # noqa: B027 - a sum that is exact keeps nothing
        """The inverse of :meth:`state`, with the parties hosted here now."""
