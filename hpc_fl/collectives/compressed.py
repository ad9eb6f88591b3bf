"""What compressed reductions share: agreement before anything moves, error feedback, one order of calls."""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass

import numpy as np
from torch import Tensor

from hpc_fl.backends import on_device
from hpc_fl.collectives.agreement import CallSignature, compare
from hpc_fl.collectives.allgather import allgather_bytes_sent
from hpc_fl.collectives.collective import Lane, Reduced, Reduction, Running, check_threads
from hpc_fl.collectives.residual import RESIDUAL, Piece, Residual
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, Payload
from hpc_fl.compression.arrays import all_finite, as_array, as_tensor
from hpc_fl.errors import CodecError, NotFiniteError
from hpc_fl.telemetry.ledger import Ledger


@dataclass(frozen=True)
class CollectiveCall:
    """One call as every rank knows it: its ``number`` (0, 1, ...) and the ranks' ``weights``."""

    number: int
    weights: tuple[float, ...]
    mean: bool

    def shares(self, left_out: Sequence[int] = ()) -> list[float]:
        """By rank, what its buffer is multiplied by where ``left_out`` do not take part."""
        weights = [0.0 if rank in left_out else weight for rank, weight in enumerate(self.weights)]
        total = sum(weights) if self.mean else 1.0
        return [weight / total if total > 0 else 0.0 for weight in weights]


@dataclass(eq=False)
class Compressed(Reduction):
    """A weighted sum of the ranks' buffers that is encoded by ``codec`` on the way.

    ``feedback``: what the encoding leaves out of a call is added in the next one, times ``decay``. ``mean``:
    the sum is divided by the sum of the weights. Works on a duplicate of ``transport``. Making one is
    collective.

    A call raises, on every rank alike: :class:`TransportError` where the ranks' calls differ (size, dtype,
    codec, number of the call); :class:`CodecError` for a buffer that the codec cannot take. On the rank that
    finds it: :class:`WireError`, naming the sender of a message that cannot be read;
    :class:`TransportTimeout`. A rank whose buffer is not finite is left out of the sum, and named; what it
    kept back stays as it was.
    """

    transport: Transport
    ledger: Ledger
    codec: Codec
    _: KW_ONLY
    feedback: bool
    mean: bool = True
    decay: float = 1.0

    def __post_init__(self) -> None:
        self._transport = self.transport.dup()
        self._residual = Residual(self.decay) if self.feedback else None
        self._lane = Lane(f"{self.name} allreduce")
        self._facts: dict[object, CallSignature] = {}

    @classmethod
    def carries(cls, codec: Codec) -> bool:
        """Whether it can add up the payloads of ``codec``."""
        return codec.collectives[0] == cls.name

    @abstractmethod
    def _reduce(self, x: Tensor, call: CollectiveCall) -> tuple[int, ...]:
        """Overwrites ``x`` with the result; returns the ranks left out."""

    def allreduce(
        self, buffer: Tensor, weight: float = 1.0, round_: int | None = None, note: bytes = b""
    ) -> Reduced:
        number = self._number(round_)
        return self._lane.run(lambda: self._call(buffer, weight, number, note))

    def start(self, buffer: Tensor, weight: float = 1.0, round_: int | None = None) -> Running[Reduced]:
        """See :class:`Reduction`. Raises :class:`TransportError` where MPI was started without
        MPI_THREAD_MULTIPLE.
        """
        check_threads(self._transport, f"{self.name} allreduce")
        number = self._number(round_)
        return self._lane.submit(lambda: self._call(buffer, weight, number))

    def _call(self, buffer: Tensor, weight: float, number: int, note: bytes = b"") -> Reduced:
        everyone = compare(self._transport, self._facts_of(buffer), weight, note, number)
        call = CollectiveCall(number, everyone.numbers, self.mean)
        self._charge_headers(everyone.nbytes)
        if any(not 0 <= one < float("inf") for one in call.weights):
            raise CodecError(f"weights of the ranks: {call.weights[:8]}; finite and 0 or more expected")
        array = as_array(buffer)
        with on_device(array):
            x = as_tensor(array)
            if self._residual is not None:
                self._residual.begin(x)
            left_out = self._reduce(x, call) if self._transport.size > 1 else self._alone(x, call)
        entered = sum(one for rank, one in enumerate(call.weights) if rank not in left_out)
        return Reduced(entered, left_out, everyone.notes)

    def _facts_of(self, buffer: object) -> CallSignature:
        """What the ranks compare before anything is refused; kept for the next buffer of the same kind."""
        kind = type(buffer), getattr(buffer, "dtype", None), getattr(buffer, "shape", None)
        if kind not in self._facts:
            own = {"collective": self.name, "codec": self.codec, "mean": self.mean, "feedback": self.feedback}
            self._facts = {kind: CallSignature(own | _described(buffer))}
        return self._facts[kind]

    def _alone(self, x: Tensor, call: CollectiveCall) -> tuple[int, ...]:
        """The only rank's result: nothing travels, so nothing is lost."""
        if not all_finite(x):
            x.zero_()
            return (0,)
        if self._residual is not None:
            self._residual.commit()
        x.mul_(call.shares()[0])
        return ()

    def _not_finite(self, sound: bool, *, commit: bool = True) -> tuple[int, ...]:
        """The ranks whose buffers were not finite, once all have encoded; commits what is kept back here."""
        flags = np.zeros(self._transport.size, np.uint8)
        self._transport.allgather(np.array([not sound], np.uint8), flags)
        self._charge_headers(1)
        if sound and commit and self._residual is not None:
            self._residual.commit()
        return tuple(np.flatnonzero(flags).tolist()) if flags.any() else ()

    def _encode(self, codec: Codec, x: Tensor) -> Payload:
        """The payload of the whole buffer, with what was kept back of it."""
        if self._residual is None:
            return codec.encode(x)
        return self._residual.encode(codec, x, Piece(0, x.numel()))

    def _charge_headers(self, nbytes: int) -> None:
        self.ledger.add("headers", allgather_bytes_sent(nbytes, self._transport.size))

    def state(self) -> dict[str, Tensor]:
        """``residual`` (n,): what was kept back here, in units of the input; empty where nothing is."""
        residual = None if self._residual is None else self._residual.formed()
        return {} if residual is None else {RESIDUAL: residual}

    def restore(self, *states: Mapping[str, Tensor]) -> None:
        """Takes over :meth:`state` of one rank, or of several: in a world of another size their sum is kept.

        With ``mean`` and weights that differ between the ranks such a sum is an approximation.
        """
        if self._residual is not None:
            self._residual.restore([state[RESIDUAL] for state in states if RESIDUAL in state])

    def close(self) -> None:
        self._lane.close()
        self._transport.close()


def too_large() -> NotFiniteError:
    """What is raised where finite buffers have a sum that is not."""
    return NotFiniteError("the sum over the ranks is not finite: the buffers are too large to add")


def _described(buffer: object) -> dict[str, object]:
    """What the ranks compare of their buffers, of any kind, before anything about them is refused."""
    if not hasattr(buffer, "dtype") or not hasattr(buffer, "shape"):
        return {"buffer": type(buffer).__name__}
    return {"shape": tuple(buffer.shape), "dtype": str(buffer.dtype).removeprefix("torch.")}
