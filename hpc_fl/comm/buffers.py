"""Buffer validation that all transports share, and NumPy views of tensors. Never imports torch."""

import sys
from functools import lru_cache
from typing import Any, Final, NoReturn

import numpy as np
import numpy.typing as npt

from hpc_fl.comm.transport import Buffer, Counts, Shorter
from hpc_fl.errors import TransportError

NUMERIC_KINDS: Final = "fiubc"
"""The NumPy dtype kinds that can be sent."""
REDUCIBLE: Final = frozenset(
    ["float32", "float64", *(f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64))]
)


MISMATCH_HINT: Final = "the two ranks must give buffers of one length and dtype"


class Operations[T](dict[str, T]):
    """A table of allreduce operations by name that raises TransportError for an unknown name."""

    def __missing__(self, op: str) -> NoReturn:
        raise TransportError(f"allreduce: unknown operation {op!r}; use one of {', '.join(self)}")


class DeviceBufferError(TransportError):
    """A call needs host memory but got a device buffer. Nothing was sent, so it can be staged and retried."""


def unusable_buffer_error(
    buf: object, why: str, kind: type[TransportError] = TransportError
) -> TransportError:
    """Return the error for a buffer that cannot be sent, naming its type, dtype and shape."""
    attributes = {name: getattr(buf, name, None) for name in ("dtype", "shape")}
    details = [f"{name} {value}" for name, value in attributes.items() if value is not None]
    return kind(f"cannot exchange a {' '.join([type(buf).__name__, *details])}: {why}")


def is_split(buf: object) -> bool:
    """Return whether `buf` is a MultiDeviceTensor, without importing torch."""
    return hasattr(buf, "split_dim")


def is_device_buffer(buf: Any) -> bool:
    """Return whether `buf` is a CUDA tensor, a CuPy array or a tensor that is split across devices."""
    on_gpu: bool | None = getattr(buf, "is_cuda", None)
    if on_gpu is None:  # not a torch tensor
        return hasattr(buf, "__cuda_array_interface__")
    return on_gpu or is_split(buf)


def not_host_memory(buf: Any) -> TransportError:
    """Return the error for anything that is not a NumPy array or a plain CPU tensor."""
    if is_device_buffer(buf):
        return unusable_buffer_error(
            buf, "this call needs host memory; copy the buffer to the CPU", DeviceBufferError
        )
    if is_tensor(buf):
        return unusable_buffer_error(buf, f"it is on {buf.device}; pass a CPU or CUDA tensor")
    return unusable_buffer_error(buf, "pass a numpy array or a torch tensor")


def check_reducible(buf: Buffer) -> None:
    """Raise TransportError unless allreduce takes the dtype of `buf`."""
    if dtype_name(buf) not in REDUCIBLE:
        raise unusable_buffer_error(
            buf, "allreduce takes 32- and 64-bit floats and integers; convert it, e.g. to float32"
        )


def is_tensor(buf: object) -> bool:
    """Whether `buf` is a torch tensor."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(buf, torch.Tensor)


def check_rank(rank: int, size: int, what: str) -> None:
    """Raise TransportError unless 0 <= rank < size."""
    if not 0 <= rank < size:
        raise TransportError(f"{what} {rank} is not a rank of this group of {size} (0 to {size - 1})")


def check_length(what: str, received: int, expected: int, shorter: Shorter) -> None:
    """Raise TransportError if a message of `received` bytes is too long, or too short under `shorter`.

    `shorter` says which messages of fewer than `expected` bytes are allowed: "any", only an "empty" one, or
    "no" such message.
    """
    is_too_short = received < expected and (shorter == "no" or (shorter == "empty" and received))
    if received > expected or is_too_short:
        raise TransportError(
            f"{what}: a message of {received} bytes, a buffer of {expected}; {MISMATCH_HINT}"
        )


def _check_counts(counts: Counts, size: int, buf: Buffer, what: str) -> None:
    """Raise TransportError unless there is one count >= 0 per rank and `buf` holds them all."""
    if len(counts) != size or min(counts) < 0:
        raise TransportError(f"{what}: expected {size} counts >= 0, one per rank, got {list(counts)[:16]}")
    if sum(counts) > (available := elements(buf)):
        raise TransportError(f"{what}: the counts sum to {sum(counts)}, the buffer has {available} elements")


def gather_counts(send: Buffer, recv: Buffer, counts: Counts | None, rank: int, size: int) -> Counts:
    """Validate the buffers of a gather and return the number of elements that each rank sends.

    Without `counts`, every rank sends as many elements as this one. Raises TransportError if the total does
    not fit into `recv`, or if `send` does not have this rank's count.
    """
    check_same_dtype(send, recv)
    sent = elements(send)
    if counts is None:
        counts = [sent] * size
    _check_counts(counts, size, recv, "gather")
    if sent != counts[rank]:
        raise TransportError(f"gather: rank {rank} sends {sent} elements, the counts say {counts[rank]}")
    return counts


def gather_target(send: Buffer, recv: Buffer | None, root: int, rank: int, size: int) -> Buffer | None:
    """Validate a gather to `root`, and return the receive buffer on the root and None on the other ranks."""
    check_rank(root, size, "root")
    if rank != root:
        return None
    if recv is None:
        raise TransportError("gather: the root must pass a receive buffer")
    gather_counts(send, recv, None, rank, size)
    return recv


def check_alltoall(send: Buffer, send_counts: Counts, recv: Buffer, recv_counts: Counts, size: int) -> None:
    """Raise TransportError unless these buffers and counts are valid for an alltoallv."""
    check_same_dtype(send, recv)
    _check_counts(send_counts, size, send, "alltoall send")
    _check_counts(recv_counts, size, recv, "alltoall receive")


def equal_parts(send: Buffer, recv: Buffer, size: int) -> list[int]:
    """Return the per-rank counts of an alltoall. Raises TransportError unless the buffers split evenly."""
    check_same_dtype(send, recv)
    sent = elements(send)
    received = elements(recv)
    if sent != received or sent % size:
        raise TransportError(f"alltoall: {sent} and {received} elements are not {size} equal parts each")
    return [sent // size] * size


def check_same_dtype(send: Buffer, recv: Buffer) -> None:
    """Raise TransportError unless both buffers hold the same type of number."""
    for buf in (send, recv):
        if not (isinstance(buf, np.ndarray) or is_tensor(buf)):
            raise not_host_memory(buf)
    send_dtype, recv_dtype = map(dtype_name, (send, recv))
    if send_dtype != recv_dtype:
        raise TransportError(f"send and receive buffers differ in dtype: {send_dtype} and {recv_dtype}")


def dtype_name(buf: Buffer) -> str:
    """Return the buffer's dtype name, such as "float32", spelled alike for NumPy and torch."""
    return _name_of(buf.dtype)


@lru_cache(256)
def _name_of(dtype: object) -> str:
    """Return a dtype's name. Cached, because NumPy takes longer to format it than to send a short message."""
    return str(dtype).removeprefix("torch.")


def elements(buf: Buffer) -> int:
    """Return the number of elements of an array or tensor. Raises TransportError for other objects."""
    try:
        return buf.size if isinstance(buf, np.ndarray) else buf.numel()
    except AttributeError:
        raise not_host_memory(buf) from None


def host_array(buf: Buffer, *, written: bool = False) -> npt.NDArray[Any]:
    """Return a NumPy view of a contiguous array or CPU tensor. bfloat16 appears as int16.

    Raises:
        DeviceBufferError: If the buffer has to be staged through host memory first.
        TransportError: If it is unusable otherwise, or is read-only and will be `written`.
    """
    if isinstance(buf, np.ndarray):
        flags = buf.flags
        if not flags.c_contiguous:
            raise unusable_buffer_error(buf, "it is not C-contiguous; pass numpy.ascontiguousarray(x)")
        if written and not flags.writeable:
            raise unusable_buffer_error(buf, "it is read-only and would be written")
        if buf.dtype.kind not in NUMERIC_KINDS:
            raise unusable_buffer_error(buf, "use arrays of numbers")
        return buf

    if not is_tensor(buf) or not buf.is_cpu or is_split(buf):
        raise not_host_memory(buf)
    if not buf.is_contiguous():
        raise unusable_buffer_error(buf, "it is not contiguous; pass x.contiguous()")
    torch = sys.modules["torch"]
    plain = buf.detach()
    if buf.dtype == torch.bfloat16:  # NumPy has no such dtype.
        plain = plain.view(torch.int16)
    array: npt.NDArray[Any] = plain.numpy()
    return array
