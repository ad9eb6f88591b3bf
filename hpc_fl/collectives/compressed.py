"""The base class of compressed reductions: handshake, error feedback and the ordering of calls.

A reduction runs in *phases*: it is a generator that yields while its messages are in flight. A rank's *share*
is its factor in the weighted sum. An *optimistic* call does not wait to learn whether all buffers are finite.
Its caller checks that later, and undoes the call with :meth:`Compressed.savepoint` if one was not.
"""

from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from dataclasses import KW_ONLY, dataclass
from functools import partial

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives.agreement import Agreement, CallSignature, handshake
from hpc_fl.collectives.allgather import allgather_bytes_sent
from hpc_fl.collectives.call import CollectiveCall, Placement
from hpc_fl.collectives.collective import CollectiveQueue, Reduced, Reduction, Running, check_threads
from hpc_fl.collectives.prepared import Prepared, Workspace
from hpc_fl.collectives.residual import RESIDUAL, Piece, Residual
from hpc_fl.comm.phases import Phases, complete, within
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, Payload
from hpc_fl.compression.arrays import all_finite, as_array, as_tensor
from hpc_fl.compression.backends import on_device
from hpc_fl.core.multidevice import place_like
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import CodecError


@dataclass(eq=False)
class Compressed(Reduction):
    """The base class of reductions that encode the ranks' buffers with a codec.

    Create one with :func:`reduction`. Every rank must construct it. A rank whose buffer is not finite is
    excluded from the result and listed in ``Reduced.left_out``, and its residual is unchanged.

    Attributes:
        transport: The ranks. The reduction works on a duplicate.
        ledger: Counts the bytes sent.
        codec: The codec that encodes the buffers.
        feedback: Whether to use error feedback, which adds one call's compression error to the next buffer.
        mean: Whether to divide the weighted sum by the total weight.
        decay: The factor, in (0, 1], by which the residual is multiplied before it is added.
        deferred: Whether the buffer may lack the result until :meth:`deliver`. Until then it can hold the new
            residual, which saves a buffer of its size and costs a copy. It must be on one device.
        disposable: Whether a failure may cost the residuals, which then need no second buffer and no copy. A
            non-finite buffer then zeroes them and raises :class:`NotFiniteError`, and nothing is deferred.
            This needs the sharded collective and nearest rounding.

    Raises:
        TransportError: From a call, on every rank, if size, dtype, codec or call number differ between ranks.
        CodecError: From a call, on every rank, if a weight is invalid or the codec cannot encode the buffer.
        WireError: From a call, on the rank that receives a corrupt message. The error names the sender.
        TransportTimeout: From a call, on a rank that waits too long for another.
    """

    transport: Transport
    ledger: Ledger
    codec: Codec
    _: KW_ONLY
    feedback: bool
    mean: bool = True
    decay: float = 1.0
    deferred: bool = False
    disposable: bool = False

    defers = False
    """Whether the class makes use of ``deferred``, by writing its result only through :meth:`_write`."""

    def __post_init__(self) -> None:
        if self.disposable and not self.codec.rounds_to_nearest:
            raise CodecError(f"disposable: {self.codec} given, but only nearest rounding works in place")
        self._transport = self.transport.dup()
        self._in_place = self.deferred and self.defers and self.feedback and not self.disposable
        residual = Residual(self.decay, in_place=self._in_place, single=self.disposable)
        self._residual = residual if self.feedback else None
        self._writes: list[Callable[[], object]] = []
        self._lane = CollectiveQueue(f"{self.name} allreduce")
        self._signatures: dict[object, CallSignature] = {}

    @classmethod
    def carries(cls, codec: Codec) -> bool:
        """Return whether this class can reduce the payloads of ``codec``."""
        return codec.collectives[0] == cls.name

    @abstractmethod
    def _reduce(self, x: Tensor, call: CollectiveCall) -> Phases[tuple[int, ...]] | tuple[int, ...]:
        """Overwrite ``x`` with the result and return the excluded ranks, in phases or at once."""

    def allreduce(
        self, buffer: Tensor, weight: float = 1.0, round_: int | None = None, note: bytes = b""
    ) -> Reduced:
        number = self._number(round_)
        return self._lane.run(self._call, buffer, weight, number, note)

    def start(self, buffer: Tensor, weight: float = 1.0, round_: int | None = None) -> Running[Reduced]:
        """Start a nonblocking allreduce, as described in :meth:`Reduction.start`.

        Raises:
            TransportError: If MPI was initialised without MPI_THREAD_MULTIPLE.
        """
        check_threads(self._transport, f"{self.name} allreduce")
        number = self._number(round_)
        return self._lane.submit(lambda: self._call(buffer, weight, number))

    def _call(self, buffer: Tensor, weight: float, number: int, note: bytes = b"") -> Reduced:
        return complete(self.allreduce_phases(buffer, weight, number, note))

    def allreduce_phases(
        self, buffer: Tensor, weight: float = 1.0, round_: int | None = None, note: bytes = b""
    ) -> Phases[Reduced]:
        """Run :meth:`allreduce` in phases, without a thread. The first one waits for all ranks to begin."""
        number = self._number(round_)
        agreement = self._handshake(self._signature_of(buffer), weight, note, number, Placement.of(buffer))
        call = CollectiveCall.from_handshake(agreement, number, mean=self.mean)
        left_out = yield from self.run_phases(buffer, call)
        return Reduced(sum(call.weights_without(left_out)), left_out, agreement.notes)

    def _handshake(
        self, signature: CallSignature, weight: float, note: bytes, number: int, placement: Placement
    ) -> Agreement:
        """Check that all ranks make the same call, and gather their weights, notes and placements."""
        agreement = handshake(self._transport, signature, weight, note, number, mark=placement)
        self._charge_headers(agreement.nbytes)
        return agreement

    def run(self, buffer: Tensor, call: CollectiveCall) -> tuple[int, ...]:
        """Reduce ``buffer`` without a handshake, in a call that the ranks have agreed on for many buffers.

        Returns:
            The excluded ranks. In an optimistic call, these count as a failure of its checks.
        """
        return complete(self.run_phases(buffer, call))

    def run_phases(self, buffer: Tensor, call: CollectiveCall) -> Phases[tuple[int, ...]]:
        """Return :meth:`run` in phases."""
        array = as_array(buffer)
        # x is a tensor on the buffer's memory, outside autograd. Each phase runs with its GPU current.
        x = buffer if type(buffer) is Tensor and not buffer.requires_grad else as_tensor(array)
        return within(partial(on_device, x), self._run(x, call))

    def prepare(self, x: Tensor, call: CollectiveCall, workspace: Workspace) -> Prepared | None:
        """Return a repeatable optimistic call on ``x`` under NCCL, or None if there is none. Nothing is sent.

        It is valid for the weights of ``call``, until :meth:`restore`. Unless the residuals are disposable,
        an ordinary call and :meth:`clear_residuals` end its validity too.
        """
        return None

    def _run(self, x: Tensor, call: CollectiveCall) -> Phases[tuple[int, ...]]:
        """Begin the residual's call, and reduce ``x``. Return the excluded ranks."""
        if self._residual is not None:
            self._residual.begin(x)
            # The new residual will lie in x, so deliver must copy it out before it writes the result there.
            self._writes = [self._residual.store] if self._in_place else []
        outcome = self._reduce(x, call) if self._transport.size > 1 else self._alone(x, call)
        if isinstance(outcome, tuple):  # A reduction without phases has finished already.
            return outcome
        return (yield from outcome)

    def describe(self) -> str:
        """Return the name of the algorithm, with the choices that it made in the last call."""
        return self.name

    def _write(self, write: Callable[[], object]) -> None:
        """Run a function that writes to the buffer, or keep it for :meth:`deliver`."""
        if self._in_place:
            self._writes.append(write)
        else:
            write()

    def deliver(self, buffer: Tensor) -> None:
        """Complete a ``deferred`` call on ``buffer``, unless it has been rolled back. Nothing is sent."""
        writes = self._writes
        self._writes = []
        for write in writes:
            with on_device(buffer):
                write()

    def _signature_of(self, buffer: object) -> CallSignature:
        """Return the call's signature, cached by the buffer's type, dtype and shape."""
        kind = type(buffer), getattr(buffer, "dtype", None), getattr(buffer, "shape", None)
        if kind not in self._signatures:
            settings = {
                "collective": self.name,
                "codec": self.codec,
                "mean": self.mean,
                "feedback": self.feedback,
            }
            # Only the latest kind of buffer is cached.
            self._signatures = {kind: CallSignature(settings | _described(buffer))}
        return self._signatures[kind]

    def _alone(self, x: Tensor, call: CollectiveCall) -> tuple[int, ...]:
        """Compute the result of a single-rank job, which is exact because nothing is encoded."""
        if not all_finite(x):
            x.zero_()
            return (0,)
        if self._residual is not None:
            self._residual.commit()
        x.mul_(call.shares()[0])
        return ()

    def _not_finite(self, finite: bool, *, commit: bool = True) -> tuple[int, ...]:
        """Gather the ranks whose buffers were not finite, and commit this rank's residual if its own was."""
        flags = np.zeros(self._transport.size, np.uint8)
        self._gather_flags(np.array([not finite], np.uint8), flags)
        if finite and commit and self._residual is not None:
            self._residual.commit()
        if 1 not in flags.tobytes():  # No rank has set its flag.
            return ()
        return tuple(np.flatnonzero(flags).tolist())

    def _gather_flags(self, flag: NDArray[np.uint8], flags: NDArray[np.uint8]) -> None:
        self._transport.allgather(flag, flags)
        self._charge_headers(1)

    def _encode(self, codec: Codec, x: Tensor, piece: Piece) -> Payload:
        """Encode a piece of the buffer, plus its residual if error feedback is on."""
        if self._residual is None:
            return codec.encode(piece.of(x))
        return self._residual.encode(codec, x, piece)

    def _charge_headers(self, nbytes: int) -> None:
        self.ledger.add("headers", allgather_bytes_sent(nbytes, self._transport.size))

    def switch_rounding(self, codec: Codec) -> None:
        """Switch between nearest and adaptive rounding of one width, and keep the residuals.

        Nothing is sent, because both have one format. Prepared calls become invalid.
        """
        self.codec = codec
        for level in self._levels():
            if level is not self:
                level.switch_rounding(codec)

    def scale_residuals(self, factor: float) -> None:
        if self._residual is not None:
            self._residual.scale(factor)

    def spare(self) -> Tensor | None:
        """Return memory (n,) that is idle until the next call, if any. Its use ends a :meth:`savepoint`."""
        return None if self._residual is None else self._residual.spare()

    @property
    def gathers_on_gpus(self) -> bool:
        """Whether :meth:`unsent` gathers the residual of a node directly between its GPUs."""
        return False

    def unsent(self, like: Tensor, share: float) -> tuple[Tensor, float] | None:
        """Return the residual that this rank's buffer feeds, if there is one. Every rank must call this.

        Args:
            like: A buffer (n,), on whose devices the result is. The result must not be changed.
            share: This rank's share of the sum.

        Returns:
            The residual (n,), and the total share of the ranks that feed it.
        """
        residual = None if self._residual is None else self._residual.formed(like)
        return None if residual is None else (place_like(residual, like), share)

    def clear_residuals(self) -> None:
        """Set this rank's residuals to zero, between calls. Nothing is sent."""
        if self._residual is not None:
            self._residual.clear()

    def savepoint(self) -> Callable[[], None]:
        """Return a function that undoes the effect of the next call on :meth:`state`.

        No buffer is copied, because a call writes its residual beside the previous one. The function is
        therefore valid only until a second call begins, or until :meth:`deliver`. Run it on all ranks or on
        none. With ``disposable``, it zeroes the residuals instead.
        """
        residual = copy(self._residual)

        def roll_back() -> None:
            self._residual = residual
            self._writes = []

        return roll_back

    @contextmanager
    def rolled_back(self, roll_back: Callable[[], None]) -> Iterator[None]:
        """Give :meth:`state` the values of a :meth:`savepoint`, while the call after it is between phases."""
        roll_forward = self.savepoint()
        attributes = [(level, dict(vars(level))) for level in self._levels()]
        roll_back()
        try:
            yield
        finally:
            roll_forward()
            for level, saved in attributes:  # The call holds these objects, and a savepoint has only copies.
                vars(level).update(saved)

    def _levels(self) -> list["Compressed"]:
        """Return this reduction, and any other that it runs."""
        return [self]

    def state(self) -> dict[str, Tensor]:
        """Return ``residual`` (n,), in the units of the input, or an empty dict if there is no residual."""
        residual = None if self._residual is None else self._residual.formed()
        return {} if residual is None else {RESIDUAL: residual}

    def restore(self, *states: Mapping[str, Tensor]) -> None:
        """Set the residual to the sum of the residuals in ``states``.

        Pass several ranks' states to resume on fewer ranks. With ``mean`` and unequal weights, their sum is
        an approximation.
        """
        if self._residual is not None:
            self._residual.restore([state[RESIDUAL] for state in states if RESIDUAL in state])

    def close(self) -> None:
        self._lane.close()
        self._transport.close()


def _described(buffer: object) -> dict[str, object]:
    """Return a buffer's shape and dtype for the handshake, or its type if it is no array."""
    if not hasattr(buffer, "dtype") or not hasattr(buffer, "shape"):
        return {"buffer": type(buffer).__name__}
    return {"shape": tuple(buffer.shape), "dtype": str(buffer.dtype).removeprefix("torch.")}
