"""The operations of ``hpc-fl bench kernels``, and the CPU or GPU on which they are timed.

All operations that encode include error feedback: they add the residual and write the new one.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray

from hpc_fl.bench.record import timed
from hpc_fl.compression.backends import Backend
from hpc_fl.compression.backends.choice import cuda
from hpc_fl.compression.backends.chunks import code_bytes, selected_count
from hpc_fl.compression.backends.library import load
from hpc_fl.compression.backends.native import Native
from hpc_fl.compression.nearest_blocks import ROTATED_WIDTH, nearest_sizes
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.errors import ConfigError

Floats = NDArray[np.float32]
Work = Callable[[], object]

BLOCK: Final = 512
STREAM: Final = "torch.add"
IN_PLACE: Final = "torch.add in place"
"""The baseline for a CPU's memory bandwidth, which reads update and residual once and writes their sum."""
_KEY: Final = 0x5DEECE66D
_BF16_ONE: Final = 0x3F80
_BUSY_CYCLES: Final = 2_000_000
"""About a millisecond of a GPU's clock, which is longer than the host needs to launch an operation."""
_DECODING_TARGET: Final = 0.6


class KernelTarget:
    """The CPU as a benchmark device. ``backends`` has one backend per instruction set, the fastest first."""

    name = "cpu"

    def __init__(self, threads: int) -> None:
        torch.set_num_threads(threads)
        self.backends: dict[str, Backend] = {isa: Native(isa) for isa in reversed(load().sets)}

    def array(self, x: NDArray[Any]) -> Any:
        """Return a copy of ``x`` in the device's memory."""
        # Use torch's allocator, as training does: it aligns to cache lines, and NumPy's does not.
        # The copy also faults the pages in before any timing.
        return torch.from_numpy(x).clone().numpy()

    def tensor(self, array: Any) -> torch.Tensor:
        """Return a tensor that shares the array's memory."""
        return torch.from_numpy(array)

    def zeros(self, n: int) -> Any:
        """Return ``n`` float32 zeros in the device's memory."""
        return self.array(np.zeros(n, np.float32))

    def draw(self, kind: str, n: int, seed: int) -> Any:
        """Return ``n`` float32 values of a distribution, in the device's memory."""
        return self.array(_DATA[kind](n, np.random.default_rng(seed)))

    def random_bytes(self, *shape: int) -> Any:
        """Return uniformly random bytes in the device's memory."""
        return self.array(np.random.default_rng(0).integers(0, 256, shape, dtype=np.uint8))

    def seconds(self, work: Work) -> float:
        """Call ``work`` and return the seconds until the device has finished it."""
        return timed(work)

    def streams(self, g: Any, e: Any, out: Any) -> dict[str, tuple[Work, int]]:
        """Return the memory-bandwidth baselines by name, each as (function, bytes moved)."""
        a, b, y = (torch.from_numpy(x) for x in (g, e, out))
        return {
            STREAM: (lambda: torch.add(a, b, out=y), 12 * g.size),
            IN_PLACE: (lambda: torch.add(a, b, out=a), 12 * g.size),
        }

    def pack_signs(self, c: torch.Tensor) -> Any:
        """Pack the sign bits of ``c`` with the array library's own operations."""
        return np.packbits(np.signbit(c.numpy()), bitorder="little")


class GpuMachine(KernelTarget):
    """The current GPU as a benchmark device, with a device-to-device copy as its baseline."""

    name = "cuda"

    def __init__(self) -> None:
        """Load the CUDA backend, or raise :class:`ConfigError` without CuPy or a GPU."""
        self.backends = {"": cuda()}
        self._cupy = import_module("cupy")

    def array(self, x: NDArray[Any]) -> Any:
        return self._cupy.asarray(x)

    def tensor(self, array: Any) -> torch.Tensor:
        return torch.utils.dlpack.from_dlpack(array)

    def zeros(self, n: int) -> Any:
        return self._cupy.zeros(n, np.float32)

    def draw(self, kind: str, n: int, seed: int) -> Any:
        if kind == "equal":
            return self._cupy.full(n, _TIE, np.float32)
        if kind == "crowded":
            return super().draw(kind, n, seed)
        generator = torch.Generator("cuda").manual_seed(seed)
        values = torch.randn(n, device="cuda", generator=generator)
        if kind == "heavy":
            # Student's t with two degrees of freedom is a normal over the root of an exponential.
            values /= torch.empty_like(values).exponential_(generator=generator).sqrt_()
        return self._cupy.from_dlpack(values)

    def random_bytes(self, *shape: int) -> Any:
        return self._cupy.from_dlpack(torch.randint(256, shape, dtype=torch.uint8, device="cuda"))

    def seconds(self, work: Work) -> float:
        """Return the device's time for ``work``. The GPU is kept busy while the host launches."""
        begin = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        end = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        torch.cuda._sleep(_BUSY_CYCLES)  # type: ignore[no-untyped-call]
        begin.record()
        work()
        end.record()
        end.synchronize()
        return float(begin.elapsed_time(end)) * 1e-3

    def streams(self, g: Any, e: Any, out: Any) -> dict[str, tuple[Work, int]]:
        source, target = self.tensor(g), self.tensor(out)
        return {"device copy": (lambda: target.copy_(source), 8 * int(g.size))}

    def pack_signs(self, c: torch.Tensor) -> Any:
        return self._cupy.packbits(self._cupy.signbit(self._cupy.from_dlpack(c)), bitorder="little")


def machine_of(device: str, threads: int) -> KernelTarget:
    """Return the benchmark device for "cpu" or "cuda". Raises :class:`ConfigError` for another name."""
    if device not in ("cpu", "cuda"):
        raise ConfigError(f"bench kernels: device: {device!r} given, allowed: cpu, cuda")
    return KernelTarget(threads) if device == "cpu" else GpuMachine()


TIES: Final = ("equal", "crowded")
_TIE: Final = 0.75
_DATA: Final[dict[str, Callable[[int, np.random.Generator], Floats]]] = {
    "gaussian": lambda n, random: random.standard_normal(n, dtype=np.float32),
    # Student's t with two degrees of freedom has infinite variance.
    "heavy": lambda n, random: random.standard_t(2, n).astype(np.float32),
    # All of one magnitude: every element is a tie.
    "equal": lambda n, _: np.full(n, _TIE, np.float32),
    # Almost all within one part in 2^20 of each other, and the largest all at the end.
    "crowded": lambda n, _: (1 + np.arange(n) / n * 2.0**-20).astype(np.float32),
}


class Update:
    """The input buffers of the kernels: an update ``g``, its residual ``e``, and an output ``out``."""

    def __init__(self, machine: KernelTarget, kind: str, n: int) -> None:
        self.machine = machine
        self.kind = kind
        self.n = n
        self._pristine = machine.draw(kind, n, seed=1)
        self.e = machine.draw(kind, n, seed=2)
        machine.tensor(self.e).mul_(0.5)
        self.another = machine.draw(kind, n, seed=3)
        self.g = machine.zeros(n)
        self.out = machine.zeros(n)

    def timed(self, work: Work) -> Callable[[], float]:
        """Return a function that restores the update, which kernels overwrite, and then times ``work``."""

        def once() -> float:
            self.g[:] = self._pristine
            return self.machine.seconds(work)

        return once


@dataclass(frozen=True)
class Operation:
    """A kernel to time, with its baselines and targets.

    Attributes:
        name: The name in the records.
        floor: The minimum memory traffic of any implementation, in bytes per element.
        ours: Calls the kernel.
        peer: Calls an equivalent plain torch implementation.
        peer_name: The name of that implementation.
        stream_target: The target time ratio to the baseline ``stream_name``, for vectorised CPU code.
        roofline_target: The target share of a GPU's memory bandwidth.
        speedup: The target speed-up over ``peer``.
        stream_name: The name of the CPU's memory-bandwidth baseline.
    """

    name: str
    floor: float
    ours: Work
    peer: Work | None = None
    peer_name: str = ""
    stream_target: float | None = None
    roofline_target: float | None = None
    speedup: float | None = None
    stream_name: str = STREAM


def top_k(update: Update, backend: Backend, share: float, *, speculative: bool) -> Operation:
    """Build exact top-k with error feedback. ``speculative`` starts from a threshold found on other data."""
    m = update.machine
    k = max(1, round(update.n * share))
    indices = m.array(np.zeros(k, np.int32))
    values = m.array(np.zeros(k, np.float32))
    hint = backend.add_topk(update.another, update.e, None, indices, values) if speculative else 0.0
    g, e, y = m.tensor(update.g), m.tensor(update.e), m.tensor(update.out)

    def peer() -> object:
        torch.add(g, e, out=y)
        chosen = torch.topk(y.abs(), k, sorted=False).indices
        taken = y[chosen]
        y[chosen] = 0
        return taken

    if m.name == "cuda":
        speedup = 5.0
    elif speculative:
        speedup = 18.0
    else:
        speedup = 12.0
    return Operation(
        name=f"top-k {share * 100:g}%{' hinted' if speculative else ''}",
        # Two reads and a write of float32, one more read without a hint, and each chosen index and value.
        floor=(12 if speculative else 16) + 8 * share,
        ours=lambda: backend.add_topk(update.g, update.e, update.g, indices, values, hint),
        peer=peer,
        peer_name="torch topk path",
        stream_target=1.1 if speculative and update.kind not in TIES else 1.6,
        roofline_target=None if speculative else 0.70,
        speedup=speedup,
    )


def sign(update: Update, backend: Backend) -> Operation:
    """Build 1-bit encoding with error feedback, whose residual uses the previous call's scale."""
    m = update.machine
    n = update.n
    bounds = m.array(np.array([0, n], np.int64))
    scales = m.array(np.full(1, 0.4, np.float32))
    bits = m.array(np.zeros(ceil_div(n, 8), np.uint8))
    new_scales = m.array(np.zeros(1, np.float32))
    g, e, y = m.tensor(update.g), m.tensor(update.e), m.tensor(update.out)

    def peer() -> object:
        torch.add(g, e, out=y)
        scale = y.abs().mean()
        packed = m.pack_signs(y)
        torch.sub(y, torch.copysign(scale, y), out=y)
        return packed

    return Operation(
        name="1-bit",
        floor=12.125,  # two reads and a write of float32, and one bit
        ours=lambda: backend.add_sign(update.g, update.e, scales, update.g, bounds, bits, new_scales),
        peer=peer,
        peer_name="torch + packbits path",
        stream_target=1.05,
        stream_name=IN_PLACE,
        roofline_target=0.85,
        speedup=5.0 if m.name == "cuda" else 15.0,
    )


def unpack(update: Update, backend: Backend) -> Operation:
    """Build 1-bit decoding: unpack, scale and accumulate."""
    m = update.machine
    n = update.n
    bounds = m.array(np.array([0, n], np.int64))
    scales = m.array(np.full(1, 0.4, np.float32))
    bits = m.random_bytes(ceil_div(n, 8))

    def add() -> None:
        backend.add_signs(bits, bounds, scales, 0.25, update.out)

    return Operation("1-bit unpack + add", floor=8.125, ours=add, stream_target=0.8)


def quantize(update: Update, backend: Backend) -> Operation:
    """Build 4-bit stochastic quantisation with error feedback."""
    m = update.machine
    n = update.n
    g = update.g
    codes = m.array(np.zeros(ceil_div(n, 8) * 4, np.uint8))
    scales = m.array(np.zeros(ceil_div(n, BLOCK), np.float32))

    def encode() -> None:
        backend.add_quantize(g, update.e, g, 4, BLOCK, _KEY, codes, scales)

    return Operation("4-bit", floor=12.5 + 4 / BLOCK, ours=encode, stream_target=1.2)


def nearest(update: Update, backend: Backend, width: int, *, adaptive: bool = False) -> Operation:
    """Build nearest rounding with error feedback, whose residual overwrites the update as in the others."""
    m = update.machine
    g = update.g
    blocks, nbytes = nearest_sizes(update.n, width)
    codes = m.array(np.zeros(nbytes, np.uint8))
    scales = m.array(np.zeros(blocks, np.uint16))

    def encode() -> None:
        backend.add_rounded(g, update.e, g, width, codes, scales, adaptive, 0)

    floor = 12 + (nbytes + 2 * blocks) / update.n
    if width <= ROTATED_WIDTH:
        target = 2.5
    elif adaptive:
        target = 1.5
    else:
        target = 1.3
    name = "rotated 1-bit" if width == 1 else f"{'adaptive' if adaptive else 'nearest'}, {width} bits"
    if m.name == "cuda" and width == 4 and not adaptive:  # This is the codec ``fourbit``.
        whole = update.n // 64 * 64
        g_blocks, e_blocks = (m.tensor(x)[:whole].view(-1, 64) for x in (g, update.e))
        return Operation(
            name=name,
            floor=floor,
            ours=encode,
            peer=lambda: _compiled_four_bits()(g_blocks, e_blocks),
            peer_name="torch.compile",
            roofline_target=0.85,
            speedup=1.0,
        )
    return Operation(name, floor, encode, stream_target=target, roofline_target=0.8 if width == 1 else None)


def _four_bits(g: torch.Tensor, e: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Round each row of ``g + e`` to 4 bits in plain torch, and overwrite ``g`` with the residual."""
    corrected = g + e
    scales = (corrected.abs().amax(1, keepdim=True) / 7).bfloat16()
    levels = (corrected / scales.float()).round().clamp(-7, 7)
    g.copy_(corrected - levels * scales.float())
    pairs = (levels + 8).to(torch.uint8).view(len(g), -1, 2)  # (blocks, bytes of a block, codes of a byte)
    return pairs[..., 0] | pairs[..., 1] << 4, scales


@cache
def _compiled_four_bits() -> Callable[[torch.Tensor, torch.Tensor], object]:
    return torch.compile(_four_bits, dynamic=False)


def _payloads(update: Update, count: int, width: int) -> tuple[Any, Any, float]:
    """Return the codes and scales of random payloads, one in each row, and their bytes per element."""
    blocks, nbytes = nearest_sizes(update.n, width)
    codes = update.machine.random_bytes(count, nbytes)
    scales = update.machine.array(np.full((count, blocks), _BF16_ONE, np.uint16))
    return codes, scales, count * (nbytes + 2 * blocks) / update.n


def sum_payloads(update: Update, backend: Backend, width: int) -> Operation:
    """Build the decoding and summing of 8 payloads of ``fourbit`` (``width`` 4) or rotated 1-bit (1)."""
    codes, scales, payload_bytes = _payloads(update, 8, width)

    def add() -> None:
        backend.sum_rounded(codes, scales, None, width, 1.0, None, 0.0, update.out, 0)

    name = f"sum of 8 payloads, {width}-bit"
    return Operation(name, 4 + payload_bytes, add, roofline_target=_DECODING_TARGET)


def gossip_encode(update: Update, backend: Backend) -> Operation:
    """Build the encoding of a model's change for gossip's estimate of the mean model."""
    bits, scales, payload_bytes = _payloads(update, 1, 1)
    flips = update.machine.random_bytes(32)  # the random signs of a rotation of 256 elements

    def encode() -> None:
        backend.encode_rotated(update.g, flips, update.out, bits[0], scales[0])

    return Operation("gossip, encode", 12 + payload_bytes, encode, roofline_target=_DECODING_TARGET)


def gossip_add(update: Update, backend: Backend) -> Operation:
    """Build the addition of two encoded changes to gossip's estimate."""
    bits, scales, payload_bytes = _payloads(update, 2, 1)
    flips = update.machine.random_bytes(32)

    def add() -> None:
        backend.add_rotated(bits, scales, flips, update.out)

    return Operation("gossip, add 2 payloads", 8 + payload_bytes, add, roofline_target=_DECODING_TARGET)


def chunks(update: Update, backend: Backend) -> Operation:
    """Build ``chunks`` encoding with error feedback: 64 of 4,096 elements, 2 bits, Rice-coded indices."""
    m = update.machine
    n = update.n
    form = (4096, 64, 2)  # the elements of a chunk, how many of them are sent, and the bits of each
    codes = m.array(np.zeros(code_bytes(n, *form), np.uint8))
    steps = m.array(np.zeros(selected_count(n, 4096, 64), np.int32))
    scales = m.array(np.zeros(ceil_div(n, 4096), np.float32))
    unary = m.array(np.zeros(n // 128 + 32, np.uint8))
    g, e, y = m.tensor(update.g), m.tensor(update.e), m.tensor(update.out)
    rows = y[: n // 4096 * 4096].view(-1, 4096)

    def encode() -> None:
        backend.add_chunks(update.g, update.e, update.g, *form, codes, scales, steps)
        # ``steps`` holds 1 + the high bits of each gap between chosen indices, which are coded in unary.
        backend.encode_mask(steps.cumsum(dtype="int32") - 1, unary)

    def peer() -> object:
        torch.add(g, e, out=y)
        chosen = torch.topk(rows.abs(), 64, sorted=False).indices
        taken = rows.gather(1, chosen)
        levels = torch.copysign(taken.abs().mean(1, keepdim=True), taken)
        rows.scatter_(1, chosen, taken - levels)
        return levels

    return Operation(
        name="chunks, 64 of 4,096 in 2 bits",
        floor=12 + 5 / 64,
        ours=encode,
        peer=peer,
        peer_name="torch topk of chunks",
        stream_target=1.5,
        speedup=5.0,
    )


def operations(update: Update, backend: Backend) -> list[Operation]:
    """Return the operations to time. On a CPU, data with ties are used only for top-k."""
    gpu = update.machine.name == "cuda"
    shares = (0.001, 0.01, 0.1) if gpu else (0.01, 0.001)
    top = [top_k(update, backend, share, speculative=not gpu and share < 0.01) for share in shares]
    if update.kind in TIES and not gpu:
        return top
    hinted = [top_k(update, backend, 0.001, speculative=True)] if gpu else []
    rounded = [nearest(update, backend, width) for width in (8, 4, 2, 1)]
    rounded += [nearest(update, backend, width, adaptive=True) for width in (8, 4)]
    if gpu:
        rounded += [sum_payloads(update, backend, width) for width in (4, 1)]
        rounded += [gossip_encode(update, backend), gossip_add(update, backend)]
    return [*top, *hinted, *(make(update, backend) for make in (sign, unpack, quantize, chunks)), *rounded]
