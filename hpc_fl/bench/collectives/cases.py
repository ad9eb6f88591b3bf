"""The schemes of ``hpc-fl bench collectives`` with their targets, and other libraries' allreduces."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from importlib.util import find_spec
from math import prod
from typing import Any, Final, TypeAlias

from torch import Tensor, distributed

from hpc_fl.bench.collectives.floors import floor_of
from hpc_fl.bench.collectives.torch_powersgd import open_torch_powersgd, shared_store
from hpc_fl.collectives import AutoDense, Compressed, Ring, reduction
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import BF16, QSGD, Codec, Identity, LowRank, OneBit, RandomK, SignSGD, Ternary, TopK
from hpc_fl.compression.nearest_blocks import SIGN_BLOCK
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.telemetry.ledger import Ledger

HOROVOD: Final = "Horovod"
GLOO: Final = "gloo"
MPI: Final = "MPI.Allreduce"
PEERS: Final = (HOROVOD, GLOO, MPI)
"""The other libraries' allreduces, which serve as baselines."""
SENDRECV: Final = "MPI.Sendrecv"
POWERSGD: Final = "torch PowerSGD"
PLAIN_SUM: Final = "dense"
DENSE: Final = (PLAIN_SUM, "ring", "dense mean")
"""The schemes that send uncompressed float32."""
LIMIT: Final = "link limit"
"""The baseline that no scheme can beat: the time that the link needs for the scheme's bytes."""
FLOOR: Final = "floor"
"""The baseline of the unavoidable work: the time of the scheme's ``floor`` plus its ``LIMIT``."""
_FLOOR_TARGET: Final = 1.25

Call: TypeAlias = Callable[[Tensor], object]
"""A timed in-place operation on a buffer."""
Open: TypeAlias = Callable[[Transport, Ledger, int], AbstractContextManager[Call]]
"""A function ``open(transport, ledger, n)`` whose context yields a call for buffers of n elements.

Every rank must enter and leave the context, and make the same calls inside it.
"""


@dataclass(frozen=True)
class Case:
    """A scheme to benchmark, with its targets.

    Attributes:
        open: Creates the timed call.
        lab: The target time ratios on the virtual cluster, by baseline.
        slow: Further such targets for links of at most 100 Mbit/s.
        local: The target time ratios in shared memory, by baseline.
        medium: The target time ratios for a million elements on two ranks in shared memory, by baseline.
        short: The target time ratios for 4 KB messages, by baseline.
        break_even: The target break-even bandwidth in Gbit/s.
        formula: Returns the payload bytes that a rank should send, given n and the number of ranks.
        floor: Creates the computation that the scheme cannot avoid.
        has_residual: Whether the scheme has an error-feedback residual, and so needs warm-up calls.
        isolated: Whether the scheme has a background thread, and so must be closed while others are timed.
    """

    open: Open
    lab: Mapping[str, float] = field(default_factory=dict)
    local: Mapping[str, float] = field(default_factory=dict)
    short: Mapping[str, float] = field(default_factory=dict)
    medium: Mapping[str, float] = field(default_factory=dict, kw_only=True)
    slow: Mapping[str, float] = field(default_factory=dict, kw_only=True)
    floor: Open | None = field(default=None, kw_only=True)
    break_even: float | None = None
    formula: Callable[[int, int], float] | None = None
    has_residual: bool = False
    isolated: bool = False


def transformer_shapes(n: int) -> tuple[tuple[int, ...], ...]:
    """Return the tensor shapes of a decoder-only transformer with exactly ``n`` parameters.

    The blocks fill up to 90% of ``n``. The tied embedding takes the rest, and a final vector any remainder.
    """
    width = 512 if n >= 10_000_000 else 64
    attention = (3 * width, width), (3 * width,), (width, width), (width,)
    feed_forward = (4 * width, width), (4 * width,), (width, 4 * width), (width,)
    layer_norm = (width,), (width,)
    block: tuple[tuple[int, ...], ...] = layer_norm + attention + layer_norm + feed_forward

    block_size: int = sum(map(prod, block))
    depth = int(0.9 * n) // block_size
    rows, rest = divmod(n - depth * block_size, width)
    return tuple(shape for shape in ((rows, width), *(block * depth), (rest,)) if prod(shape))


def reducing(make: Callable[[Transport, Ledger, int], Any]) -> Open:
    """Turn a reducer factory into an :data:`Open` that yields the reducer's ``allreduce`` and closes it."""

    @contextmanager
    def opened(transport: Transport, ledger: Ledger, n: int) -> Iterator[Call]:
        reducer = make(transport, ledger, n)
        yield reducer.allreduce
        if hasattr(reducer, "close"):
            reducer.close()

    return opened


def _reduction(codec: Codec, *, scheme: str = "", **fields: Any) -> Case:
    """Return the case of a codec's default reduction. ``scheme`` selects a sparse allreduce algorithm."""
    options: dict[str, Any] = {"scheme": scheme} if scheme else {}
    return Case(
        reducing(lambda transport, ledger, _: reduction(transport, codec, ledger=ledger, **options)),
        floor=lambda transport, _, n: nullcontext(floor_of(codec, n, transport.size)),
        has_residual=codec.needs_feedback,
        **fields,
    )


def _low_rank(transport: Transport, ledger: Ledger, n: int) -> Compressed:
    return reduction(transport, LowRank(rank=4, shapes=transformer_shapes(n)), ledger=ledger)


def _ring_bytes(itemsize: int) -> Callable[[int, int], float]:
    """Return the formula for a rank's bytes in a ring allreduce, whose elements have ``itemsize`` bytes."""
    return lambda n, ranks: 2 * (ranks - 1) / ranks * itemsize * n


CASES: Final[Mapping[str, Case]] = {
    PLAIN_SUM: Case(
        reducing(lambda transport, ledger, _: AutoDense(transport, ledger)),
        {LIMIT: 1 / 0.92, HOROVOD: 1.05},
        short={MPI: 1.5},
        formula=_ring_bytes(4),
    ),
    "ring": Case(reducing(lambda transport, ledger, _: Ring(transport, ledger)), formula=_ring_bytes(4)),
    "dense mean": _reduction(Identity(), local={PLAIN_SUM: 1.15}, short={MPI: 3.0}, formula=_ring_bytes(4)),
    "bf16": _reduction(BF16(), local={HOROVOD: 0.7}, formula=_ring_bytes(2)),
    "qsgd 4 bit": _reduction(QSGD(width=4), local={HOROVOD: 0.9}),
    "fourbit": _reduction(QSGD(4, rounding="nearest"), lab={LIMIT: 1.5}),
    "onebit": _reduction(
        OneBit(),
        lab={HOROVOD: 1 / 8, GLOO: 1 / 8, FLOOR: _FLOOR_TARGET},
        local={HOROVOD: 0.7, FLOOR: _FLOOR_TARGET},
        medium={HOROVOD: 1.0},
        break_even=15.0,
        # In each of two phases, every other rank gets a shard's sign bits and a scale of 4 bytes.
        formula=lambda n, ranks: 2 * (ranks - 1) * (ceil_div(n, 8 * ranks) + 4),
    ),
    "onebit blocks": _reduction(OneBit(block=SIGN_BLOCK)),
    "onebit rotated": _reduction(OneBit.rotated(), lab={"onebit": 1.3}, slow={"onebit blocks": 0.8}),
    "vote": _reduction(SignSGD()),
    "topk 1%": _reduction(
        TopK(ratio=0.01),
        lab={HOROVOD: 1 / 8, FLOOR: _FLOOR_TARGET},
        local={HOROVOD: 0.55, FLOOR: _FLOOR_TARGET},
        medium={HOROVOD: 1.0},
        break_even=15.0,
    ),
    "topk 0.1%": _reduction(TopK(ratio=0.001), lab={HOROVOD: 1 / 9}),
    "regions 1%": _reduction(
        TopK(ratio=0.01), scheme="regions", formula=lambda n, ranks: 24 * (ranks - 1) / ranks * n * 0.01
    ),
    "ternary 1%": _reduction(Ternary(ratio=0.01)),
    "randomk 1%": _reduction(RandomK(ratio=0.01)),
    "lowrank 4": Case(reducing(_low_rank), {HOROVOD: 1 / 5}, medium={POWERSGD: 1.0}, has_residual=True),
}
"""The schemes by name. ``dense`` and ``ring`` are plain sums, like the other libraries' allreduces.

All others are weighted means that check for NaN, and agree on the call's arguments before sending.
"""


@contextmanager
def _mpi(*_: object) -> Iterator[Call]:
    """Open mpi4py's in-place ``MPI.Allreduce``."""
    from mpi4py import MPI as mpi  # noqa: N811

    comm = mpi.COMM_WORLD.Dup()
    yield lambda buffer: comm.Allreduce(mpi.IN_PLACE, buffer.numpy())
    comm.Free()


@contextmanager
def _sendrecv(transport: Transport, *_: object) -> Iterator[Call]:
    """Open ``MPI.Sendrecv`` between pairs of ranks, as a lower bound. Needs an even number of ranks."""
    from mpi4py import MPI as mpi  # noqa: N811

    comm = mpi.COMM_WORLD.Dup()
    peer = transport.rank ^ 1  # Ranks 0 and 1 are a pair, 2 and 3, and so on.
    views: dict[int, tuple[Any, Any]] = {}  # the arrays to send and to receive, by the buffer's address

    def swap(buffer: Tensor) -> None:
        # Cache the NumPy views, so that creating them is not counted against MPI.
        pair = views.get(buffer.data_ptr())
        if pair is None:
            pair = views[buffer.data_ptr()] = buffer.numpy(), buffer.clone().numpy()
        outgoing, incoming = pair
        comm.Sendrecv(outgoing, peer, recvbuf=incoming, source=peer)

    yield swap
    comm.Free()


@contextmanager
def gloo_group(transport: Transport, *_: object) -> Iterator[Call]:
    """Open a gloo process group over TCP, and yield ``torch.distributed.all_reduce``."""
    store = shared_store(transport)
    distributed.init_process_group("gloo", store=store, rank=transport.rank, world_size=transport.size)
    yield distributed.all_reduce
    distributed.destroy_process_group()


@contextmanager
def _horovod(*_: object) -> Iterator[Call]:
    """Open Horovod's allreduce. Its thread polls every millisecond, so it runs only in this block."""
    import horovod.torch as hvd
    from mpi4py import MPI as mpi  # noqa: N811

    hvd.init(comm=mpi.COMM_WORLD)
    yield lambda buffer: hvd.allreduce_(buffer, op=hvd.Sum, name="bench")
    hvd.shutdown()


OTHERS: Final[Mapping[str, Case]] = {
    HOROVOD: Case(_horovod, isolated=True),
    GLOO: Case(gloo_group),
    MPI: Case(_mpi),
    SENDRECV: Case(_sendrecv),
    POWERSGD: Case(open_torch_powersgd(transformer_shapes), has_residual=True),
}
"""Operations of other libraries, by name."""


def floor_name(scheme: str) -> str:
    """Return the name under which the floor of a scheme is timed."""
    return f"{scheme} {FLOOR}"


def installed(peer: str) -> bool:
    """Return whether the library of ``peer`` is installed, without importing it."""
    return peer != HOROVOD or find_spec("horovod") is not None
