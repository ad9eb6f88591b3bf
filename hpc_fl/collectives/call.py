"""The shared description of a reduction's call, and the checks that a caller may postpone."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from math import isfinite
from typing import Final, Self

import torch
from torch import Tensor

from hpc_fl.collectives.agreement import Agreement
from hpc_fl.comm.buffers import is_device_buffer, is_split
from hpc_fl.comm.staging import takes_device_memory
from hpc_fl.comm.transport import Request, Transport
from hpc_fl.errors import CodecError, NotFiniteError


class Placement(IntEnum):
    """The kind of memory that holds the buffers of a call."""

    HOST = 0
    GPU = 1
    """Each buffer is on one GPU."""
    MIXED = 2
    """Some buffers are split across devices, or only some are on a GPU."""

    @staticmethod
    def of(buffer: object) -> "Placement":
        """Return the placement of one buffer."""
        if type(buffer) is Tensor and buffer.is_cpu:
            return Placement.HOST
        if is_split(buffer):
            return Placement.MIXED
        return Placement.GPU if is_device_buffer(buffer) else Placement.HOST

    @staticmethod
    def of_all(placements: Iterable[int]) -> "Placement":
        """Return the placement of several buffers, given that of each."""
        return _UNIFORM.get(frozenset(placements), Placement.MIXED)


_UNIFORM: Final[dict[frozenset[int], Placement]] = {frozenset([kind]): kind for kind in Placement}


@dataclass
class Checks:
    """The device work of one or several exchanges, and the flags that say whether it met a NaN."""

    requests: list[Request] = field(default_factory=list)
    flags: list[Tensor] = field(default_factory=list)

    def fail(self) -> None:
        """Record a NaN or an infinity that the host has seen."""
        self.flags.append(torch.ones(1, dtype=torch.bool))

    def wait(self) -> None:
        """Wait for the collectives on the device. Raises TransportError if one has failed."""
        while self.requests:
            self.requests.pop().wait()

    def flag(self, device: torch.device) -> Tensor:
        """Return a float32 scalar on ``device`` that is 0 unless a flag is set. The host does not wait."""
        failures = torch.zeros((), dtype=torch.float32, device=device)
        for flag_device in {flag.device for flag in self.flags}:
            is_set = torch.cat([flag for flag in self.flags if flag.device == flag_device]).any()
            # A flag on the host is added as a Python number, which needs no copy to the GPU.
            failures += bool(is_set) if is_set.is_cpu else is_set.to(device)
        return failures

    def failed(self) -> bool:
        """Return whether any flag is set, which waits for the GPUs. The result may differ between ranks."""
        self.wait()
        return bool(self.flags and self.flag(self.flags[0].device))


@dataclass(frozen=True)
class CollectiveCall:
    """The description of a call that all ranks share: its ``number`` (0, 1, ...) and their ``weights``.

    Attributes:
        checks: If given, the call is optimistic: it need not wait for a GPU, nor exclude a rank that is not
            finite. If the checks then fail on any rank, the result is invalid on all, and the caller must
            roll back with ``savepoint``.
    """

    number: int
    weights: tuple[float, ...]
    mean: bool
    placement: Placement = Placement.HOST
    checks: Checks | None = None

    @classmethod
    def from_handshake(
        cls, agreement: Agreement, number: int, *, mean: bool, checks: Checks | None = None
    ) -> Self:
        """Describe a call from a handshake, whose numbers are weights and whose marks are placements.

        Raises:
            CodecError: If a weight is negative or not finite.
        """
        weights = agreement.numbers
        if not (all(map(isfinite, weights)) and min(weights) >= 0):
            raise CodecError(f"weights of the ranks: {weights[:8]}; finite and 0 or more expected")
        return cls(number, weights, mean, Placement.of_all(agreement.marks), checks)

    def shares(self, left_out: Sequence[int] = ()) -> list[float]:
        """Return each rank's factor: its weight, normalised for a mean, or 0 if it is in ``left_out``."""
        return shares_of(self.weights_without(left_out), mean=self.mean)

    def weights_without(self, left_out: Sequence[int]) -> list[float]:
        """Return the weights, with 0 for the ranks in ``left_out``."""
        weights = list(self.weights)
        for rank in left_out:
            weights[rank] = 0.0
        return weights

    def stays_on_gpus(self, transport: Transport) -> bool:
        """Return whether every buffer is on a GPU from which ``transport`` sends directly."""
        return self.placement is Placement.GPU and takes_device_memory(transport)


def shares_of(weights: list[float], *, mean: bool) -> list[float]:
    """Return the ``weights``, divided by their sum if it is positive and ``mean`` is set."""
    total = sum(weights)
    return [weight / total for weight in weights] if mean and total > 0 else weights


def sum_overflow_error() -> NotFiniteError:
    """Return the error to raise when the sum of finite buffers overflows."""
    return NotFiniteError("the sum over the ranks is not finite: the buffers are too large to add")
