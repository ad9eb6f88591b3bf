"""Messages of one fixed size, which the backend's own all-to-all and allgather move in a single call.

A rank's messages are the rows of one matrix, so an exchange costs the same few Python calls for any number
of ranks. Under NCCL and a CUDA-aware MPI, the rows never leave the GPU::

    row   | part 0 | part 1 | ... | not finite | CRC-32 |

The checksum is for rows that pass the host, except on a process group, whose own traffic has none either. An
*optimistic* call does not wait to learn whether all ranks are finite. It sends no flag, because its caller
compares the ranks' flags once for all its buffers.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any, Final, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor
from zlib_ng.zlib_ng import crc32

from hpc_fl.collectives.call import Checks, CollectiveCall, Placement, sum_overflow_error
from hpc_fl.collectives.dense.algorithm import dense_bytes
from hpc_fl.comm.group import GroupTransport
from hpc_fl.comm.phases import Phases
from hpc_fl.comm.staging import Staged, uses_nccl
from hpc_fl.comm.transport import Transport
from hpc_fl.compression.arrays import all_finite, as_array, as_tensor
from hpc_fl.compression.backends import backend_of, upload
from hpc_fl.compression.backends.tensor_array import spans_of
from hpc_fl.core.multidevice import MultiDeviceTensor
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import WireError

Kind = Literal["alltoall", "allgather"]

FEW_RANKS: Final = 8
"""Up to so many CPU ranks exchange a message per peer, which overlaps with encoding. More exchange rows."""
_CHECKSUM_BYTES: Final = 4
_LONG_PART: Final = 1 << 16
"""From this many bytes a row, a part in host memory gets its own collective, which saves three copies."""
_ALIGNMENT: Final = 16
"""The kernels use vector loads on parts that start at a multiple of this many bytes."""
AT_ONCE: Final = 1 << 24
"""The most elements of an uncompressed exchange in flight, which bounds its temporary memory."""


class Rows(NamedTuple):
    """Messages: ``parts`` (rows, elements) of any dtypes, and whether each sender ``failed`` (rows,).

    In an optimistic call, ``failed`` stays this rank's own flag (1,).
    """

    parts: Sequence[Tensor]
    failed: Tensor


class RowLink:
    """Moves the rows of one call between the ranks. Every rank must make the same calls.

    Args:
        transport: The ranks.
        ledger: Counts the bytes sent.
        call: The call. If it is optimistic, its checks get the work that is still in flight.
    """

    def __init__(self, transport: Transport, ledger: Ledger, call: CollectiveCall) -> None:
        self.rank = transport.rank
        self.size = transport.size
        self._transport = transport
        self._ledger = ledger
        self._call = call
        # Direct rows go to the transport from wherever they are, without a host copy or a checksum.
        self._direct = isinstance(transport, GroupTransport) or call.stays_on_gpus(transport)
        self.checks = call.checks or Checks()

    def exchange(self, kind: Kind, rows: Rows) -> Phases[Rows]:
        """Send row r to rank r, or with "allgather" the only row to all. Return one row from each rank.

        ``rows.failed`` is one flag for all rows.

        Raises:
            WireError: If a row that came through host memory is corrupt. The error names the sender.
        """
        widths = [part.shape[1] * part.itemsize for part in rows.parts]
        self._ledger.add("allreduce", (self.size - 1) * sum(widths))
        is_on_hosts = self._call.placement is Placement.HOST and rows.parts[-1].is_cpu
        if not self._direct and is_on_hosts and widths[-1] >= _LONG_PART:
            return (yield from self._exchange_last_apart(kind, rows))
        return (yield from self._exchange_joined(kind, rows))

    def _exchange_last_apart(self, kind: Kind, rows: Rows) -> Phases[Rows]:
        """Move the last part without a copy, and then its checksums together with the other parts."""
        *first_parts, last_part = rows.parts
        sent = last_part.contiguous().view(torch.uint8)
        checksums = torch.from_numpy(_checksums(sent.numpy()))
        self._ledger.add("headers", (self.size - 1) * _CHECKSUM_BYTES)
        received = yield from self.move(kind, sent)
        others = yield from self._exchange_joined(kind, Rows([*first_parts, checksums], rows.failed))
        *received_parts, received_checksums = others.parts
        _require_checksums(received.numpy(), received_checksums.numpy())
        return Rows([*received_parts, received.view(last_part.dtype)], others.failed)

    def _exchange_joined(self, kind: Kind, rows: Rows) -> Phases[Rows]:
        """Run :meth:`exchange` with the bytes of all parts side by side, so that one collective moves them.

        Only an optimistic call on a process group launches a collective for each part instead.
        """
        # columns are the parts to send as bytes, and targets the byte views of the received parts.
        columns = []
        widths = []
        parts = []
        targets = []
        for part in rows.parts:
            columns.append(part.view(torch.uint8))
            widths.append(columns[-1].shape[1])
            parts.append(part.new_empty(self.size, part.shape[1]))
            targets.append(parts[-1].view(torch.uint8))

        failed = rows.failed
        sends_flags = self._call.checks is None
        if isinstance(self._transport, GroupTransport) and not sends_flags:
            # The parts are in flight together, which saves joining and separating them.
            requests = list(map(partial(self._transport.launch, kind), columns, targets))
            yield None
            for request in requests:
                request.wait()
            return Rows(parts, failed)

        if sends_flags:  # The flag is the last byte of every row.
            columns.append(failed.view(torch.uint8).expand(len(columns[0]), 1))
        packed = torch.cat(columns, 1)  # (rows, bytes)
        flag_bytes = 1 if sends_flags else 0
        checksum_bytes = 0 if self._direct else _CHECKSUM_BYTES
        self._ledger.add("headers", (self.size - 1) * (flag_bytes + checksum_bytes))

        if self._direct:
            received = yield from self.move(kind, packed)
            if sends_flags:
                failed = received[:, -1] != 0
        else:
            host = yield from self._through_host(kind, np.asarray(Staged(packed).read()))
            received = as_tensor(upload([host], packed)[0])
            if sends_flags:
                failed = torch.from_numpy(host[:, -1] != 0)

        # Separate the received bytes into their parts again.
        for target, column in zip(targets, torch.split(received[:, : sum(widths)], widths, 1), strict=True):
            target.copy_(column)
        return Rows(parts, failed)

    def move(self, kind: Kind, rows: Tensor) -> Phases[Tensor]:
        """Exchange the contiguous ``rows`` as they are. Under NCCL only the current stream waits for them."""
        transport: Any = self._transport
        received = rows.new_empty(self.size, rows.shape[1])
        if isinstance(transport, GroupTransport):
            request = transport.launch(kind, rows, received)
            yield None
            request.wait()
        elif self._direct and uses_nccl(transport):
            self.checks.requests.append(transport.enqueue(kind, rows, received))
        else:
            getattr(transport, kind)(rows, received)
        return received

    def largest(self, count: int) -> int:
        """Return the largest of the ranks' counts, by a message of the hosts."""
        most = np.array([count], np.int64)
        self._transport.allreduce(most, "max")
        self._ledger.add("headers", dense_bytes(2, self.size))
        return int(most[0])

    def _through_host(self, kind: Kind, rows: Any) -> Phases[Any]:
        """Exchange NumPy rows of bytes with a checksum after each, and return the verified rows."""
        signed = np.concatenate([rows, _checksums(rows)], 1)
        received = (yield from self.move(kind, torch.from_numpy(signed))).numpy()
        rows = received[:, :-_CHECKSUM_BYTES]
        checksums = received[:, -_CHECKSUM_BYTES:]
        _require_checksums(rows, checksums)
        return rows

    def conclude[T](
        self, failed: Tensor, add_up: Callable[[list[float]], Phases[tuple[T, Tensor]]]
    ) -> Phases[tuple[T, tuple[int, ...]]]:
        """Sum the received rows, and return the result and the excluded ranks.

        The first attempt assumes that all ranks are finite, so that the host need not wait for their flags.

        Args:
            failed: Whether each rank's buffer was not finite, equal on all ranks.
            add_up: Returns the sum for the ranks' shares, and flags for an overflow that are equal on all.

        Raises:
            NotFiniteError: On all ranks, if the sum overflows and the call is not optimistic.
        """
        result, overflowed = yield from add_up(self._call.shares())
        left_out = self.excluded(failed, overflowed)
        if left_out:
            result, overflowed = yield from add_up(self._call.shares(left_out))
            self.require_no_overflow(overflowed)
        return result, left_out

    def excluded(self, failed: Tensor, overflowed: Tensor) -> tuple[int, ...]:
        """Read the flags of a first sum, as in :meth:`conclude`. An optimistic call only keeps them."""
        if self._call.checks is not None:
            self.checks.flags += [failed, overflowed]
            return ()
        self.checks.wait()
        # One copy to the host reads both: a flag for each rank's buffer, and then those of the sums.
        flags = np.array(torch.cat([failed, overflowed.to(failed.device)]).tolist(), bool)
        left_out = tuple(np.flatnonzero(flags[: self.size]).tolist())
        # With a non-finite rank, the first sum is not valid anyway, and the caller repeats it.
        if not left_out and flags[self.size :].any():
            raise sum_overflow_error()
        return left_out

    def require_no_overflow(self, overflowed: Tensor) -> None:
        """Wait for the flags of a repeated sum, and raise NotFiniteError if one is set."""
        self.checks.wait()
        if overflowed.any():
            raise sum_overflow_error()

    def move_values(self, kind: Kind, rows: Tensor) -> Phases[Tensor]:
        """:meth:`move` rows of any dtype, and count their bytes."""
        self._ledger.add("allreduce", (self.size - 1) * rows.shape[1] * rows.itemsize)
        return (yield from self.move(kind, rows.view(torch.uint8))).view(rows.dtype)


def bytes_leaving_node(ranks: int, per_node: int, to_each: float, gathered: float = 0.0) -> float:
    """Return the bytes that leave a node over its link.

    Every rank sends ``to_each`` bytes to each other rank, and contributes ``gathered`` bytes to an allgather.
    The backend's allgather is taken to be a ring, which passes each row over a link once.
    """
    if per_node >= ranks:
        return 0.0
    return per_node * (ranks - per_node) * to_each + (ranks - 1) * gathered


def _checksums(rows: Any) -> Any:
    """Return the CRC-32 of each row, as bytes (rows, 4)."""
    return np.fromiter(map(crc32, rows), np.uint32, len(rows)).view(np.uint8).reshape(len(rows), -1)


def _require_checksums(rows: Any, checksums: Any) -> None:
    for source in np.flatnonzero((_checksums(rows) != checksums).any(1)):
        raise WireError(f"message of rank {source}: payload checksum does not match: the data is corrupt")


def rows_device(x: Tensor) -> torch.device:
    """Return the device that holds the rows of a buffer: its own, or the host for a split buffer."""
    return torch.device("cpu") if isinstance(x, MultiDeviceTensor) else x.device


def for_kernel(tensor: Tensor) -> Any:
    """Return a contiguous tensor of any dtype in the form that every backend's kernels accept."""
    return tensor.numpy() if tensor.is_cpu else tensor


def attempt(x: Tensor, kernels: Callable[[], object]) -> Tensor:
    """Run ``kernels`` on the devices of ``x``. Return a flag (1,) for a NaN, on its rows' device."""
    backend = backend_of(x if type(x) is Tensor else as_array(x))
    return as_tensor(backend.attempt(kernels)).to(rows_device(x))


def not_finite(x: Tensor) -> Tensor:
    """Return a flag (1,), on the device of the rows of ``x``, that is set for a NaN or an infinity."""
    if rows_device(x).type == "cpu" or not len(x):
        return torch.full((1,), not all_finite(x), dtype=torch.bool, device=rows_device(x))
    # The largest magnitude is NaN if any element is, and takes no temporary of the buffer's size.
    return ~(torch.linalg.vector_norm(x, torch.inf, keepdim=True) < torch.inf)  # type: ignore[no-any-return]


class Contributions:
    """Chooses the received rows that enter a sum. Unchanged shares stay on the device."""

    _key: object = None

    def of(self, rows: Rows, shares: Sequence[float], skipped: int = -1) -> tuple[list[Tensor], Tensor]:
        """Return the parts of the ranks with a positive share except ``skipped``, and their shares (m, 1).

        The row ``skipped`` must be blank. If it lies between the others it stays, which saves a copy, with
        the share -0.0: adding -0.0 changes no bit of any sum.
        """
        first = rows.parts[0]
        key = tuple(shares), skipped, first.device
        if self._key != key:
            factors = np.array(shares, np.float64)
            senders = np.flatnonzero((factors > 0) & (np.arange(len(factors)) != skipped))
            if len(senders) and senders[0] < skipped < senders[-1]:
                senders = np.union1d(senders, [skipped])
                factors[skipped] = -0.0
            chosen, weights = map(as_tensor, upload([senders, factors[senders].astype(np.float32)], first))

            # Consecutive rows are taken as a view, and any others as a copy.
            start = int(senders[0]) if len(senders) else 0
            consecutive = not len(senders) or senders[-1] - start == len(senders) - 1
            self._chosen = slice(start, start + len(senders)) if consecutive else chosen
            self._key = key
            self._weights = weights[:, None]

        if isinstance(self._chosen, slice):
            return [part[self._chosen] for part in rows.parts], self._weights
        return [part.index_select(0, self._chosen) for part in rows.parts], self._weights


def blank_rows(rows: int, device: torch.device, *parts: tuple[int, torch.dtype]) -> list[Tensor]:
    """Return zeros (rows, elements) for each part's (elements, dtype), from one allocation."""
    lengths = [rows * elements * dtype.itemsize for elements, dtype in parts]
    aligned_lengths = [length + -length % _ALIGNMENT for length in lengths]
    blocks = torch.split(torch.zeros(sum(aligned_lengths), dtype=torch.uint8, device=device), aligned_lengths)
    return [
        block[:length].view(dtype).view(rows, elements)
        for block, length, (elements, dtype) in zip(blocks, lengths, parts, strict=True)
    ]


def add_entries(x: Tensor, indices: Tensor, values: Tensor) -> None:
    """Add ``values`` to ``x`` at ``indices``, ignoring those past its end.

    An index may repeat only with the value 0, so that the result does not depend on the order of additions.
    """
    for span, part in spans_of(x):
        if len(part):
            local = indices - span.start
            # An entry outside this part adds 0 to the part's first or last element.
            inside = local.clamp(0, len(part) - 1)
            part.index_add_(0, inside.to(part.device), values.where(local == inside, 0.0).to(part.device))


@lru_cache(1024)
def _row_starts(rows: int, entries: int, device: torch.device, _stream: int) -> Tensor:
    """Return the bounds of equal rows. Each stream has its own copy, for which it need not wait."""
    return torch.arange(rows + 1, device=device) * entries


def sum_sparse_rows(indices: Tensor, values: Tensor, out: Tensor) -> None:
    """Overwrite ``out`` with the sum of sparse rows, added in order. Each row's int32 ``indices`` ascend."""
    array = as_array(out)
    rows, entries = indices.shape
    stream = torch.cuda.current_stream(indices.device).cuda_stream if indices.is_cuda else 0
    starts = _row_starts(rows, entries, indices.device, stream)
    joined = for_kernel(indices.view(-1)), for_kernel(values.view(-1))
    backend_of(array).write_sparse(*joined, for_kernel(starts), array)
