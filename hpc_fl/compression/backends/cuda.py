"""Host-side launch code for the CUDA kernels in kernels/cuda.

Only :meth:`Cuda.check` and the calls that return an int synchronise with the device. Workspaces are allocated
once per purpose, thread and stream, and then reused.

Each method builds the arguments of its CUDA kernels in the order of their parameters, and computes the number
of blocks with :func:`_parts`. As in the reference, g is the update, e the error-feedback residual and c the
memory for the next one. Kernels that compact their output get a zeroed ``state``: a counter that numbers the
blocks' tiles, followed by one word per tile for a prefix sum across the blocks.
"""

import threading
from collections.abc import Hashable
from typing import Any, Final

import numpy as np

from hpc_fl.compression.backends.chunks import low_bits
from hpc_fl.compression.backends.cupy_launcher import CupyLauncher
from hpc_fl.compression.backends.fixed_point import BLOCK
from hpc_fl.compression.backends.refusal import refusal
from hpc_fl.compression.backends.signature import Array
from hpc_fl.compression.nearest_blocks import ROTATED_BLOCK
from hpc_fl.core.arithmetic import ceil_div

THREADS: Final = 256
"""The threads per block. common.cuh defines the same constants."""
TILE: Final = 4096
"""The elements per block in a selection pass: four runs of four elements per thread."""
ITEMS: Final = 4 * THREADS
"""The elements per block when a thread handles one element of each run."""
SAMPLE_THREADS: Final = 1024
TOPK_WORDS: Final = 24616 // 8
"""The size of struct TopK of topk.cu, in 64-bit words."""
GAPS_WORDS: Final = 24 // 8
"""The size of struct Gaps of index.cu, in 64-bit words."""
CHUNK: Final = 1024
"""The elements per warp in sign.cu."""
WARPS: Final = THREADS // 32
SMALL_BLOCK: Final = 1024
"""The largest quantisation block that a warp holds in registers."""
MERGED: Final = 8 * THREADS
"""The (index, value) pairs that one block merges."""
_STATUSES: Final = 16
"""The statuses that are zeroed together. They fill the smallest block of CuPy's memory pool."""


class Cuda:
    """Launches the kernels that :class:`~.backend.Backend` defines, on validated arguments.

    Errors are recorded on the device per thread and stream, so call :meth:`check` on the launching stream.
    """

    name = "cuda"

    def __init__(self, launcher: CupyLauncher | None = None) -> None:
        """Create the backend, or raise :class:`ConfigError` if CuPy or a GPU is missing."""
        self._launcher = launcher or CupyLauncher()
        self._local = threading.local()

    def empty(self, size: int, dtype: str) -> Array:
        return self._launcher.empty(size, dtype)

    def check(self) -> None:
        self._read()

    def take_error(self) -> Array:
        """Return the stream's recorded error as a device array (1,) of uint8, which is 0 if there is none.

        Later kernels record theirs in the next status, so that nothing needs to be launched.
        """
        return self._status(take=True).view("uint8")[:1]

    def add_topk(self, g: Array, e: Array, c: Array, indices: Array, values: Array, hint: Array) -> Array:
        n = np.int64(g.size)
        k = np.uint32(indices.size)
        # Capacity for 1.5 k candidates, plus those that a hint lowered by 6% admits when k is small.
        room = min(g.size, indices.size + indices.size // 2 + g.size // 64)
        tiles = _parts(g.size, TILE)
        emits = _parts(g.size, ITEMS)

        # The workspace holds struct TopK, and then the prefix sums of topk_collect and of topk_emit.
        state = self._zeros("topk", TOPK_WORDS + tiles + emits)
        collected = state[TOPK_WORDS:]
        emitted = state[TOPK_WORDS + tiles :]
        size = min(g.size, room + indices.size)
        candidate_indices = self._memory("indices", size, "int32")
        candidates = self._memory("values", size, "float32")
        least = self._next_hint(hint)

        # The kernel reads a hint on the GPU itself, because converting it to a float would wait for the GPU.
        hint_on_device = isinstance(hint, type(g)) and hint.dtype == "float32"
        device_hint = hint if hint_on_device else None
        host_hint = _float32(0) if hint_on_device else _float32(float(hint))

        # 1. Estimate a magnitude that a few more than k elements exceed.
        self._run("topk", "topk_sample", 1, (g, e, n, k, host_hint, device_hint, state), SAMPLE_THREADS)

        # 2. Compute c = g + e, and list the candidates that reach the estimate.
        collect_args = (
            g,
            e,
            c,
            n,
            k,
            np.uint32(room),
            candidate_indices,
            candidates,
            state,
            collected,
            self._status(),
        )
        self._run("topk", "topk_collect", tiles, collect_args)

        # 3. Find the k-th magnitude by radix selection, with one launch for each of its three digits.
        for level in range(3):
            args = (np.int32(level), candidates, g, e, c, state)
            self._run("topk", "topk_digit", min(emits, self._launcher.resident), args)

        # 4. Write the selected elements, and zero them in c.
        emit_args = (candidate_indices, candidates, g, e, c, k, indices, values, least, state, emitted)
        self._run("topk", "topk_emit", min(emits, self._launcher.resident), emit_args)
        return least

    def add_threshold(self, g: Array, e: Array, c: Array, tau: float, indices: Array, values: Array) -> int:
        tiles = _parts(g.size, TILE)
        state = self._zeros("scan", 1 + tiles)
        args = (g, e, c, np.int64(g.size), _float32(tau), indices, values, state, state[1:], self._status())
        self._run("threshold", "threshold_select", tiles, args)
        return self._read()

    def add_sign(
        self, g: Array, e: Array, e_scales: Array, c: Array, bounds: Array, bits: Array, scales: Array
    ) -> None:
        n = np.int64(g.size)
        segments = np.int64(scales.size)
        chunks = _parts(g.size, CHUNK)
        # The magnitudes are summed for each pair of a chunk and a segment that overlap.
        sums = self._memory("sums", chunks + scales.size, "float64")
        args = (g, e, e_scales, c, n, bounds, segments, bits, sums, self._status())
        self._run("sign", "sign_pack", _parts(chunks, WARPS), args)

        # With few segments, each has many partial sums and gets a block. Otherwise each gets a thread.
        per_block = 1 if scales.size <= 4096 else THREADS
        scale_args = (sums, bounds, segments, np.int32(per_block), scales)
        self._run("sign", "sign_scales", _parts(scales.size, per_block), scale_args)

    def add_sign_sum(self, g: Array, weight: float, rows: Array, steps: Array, *rest: Array) -> None:
        _, _, c, bounds, _, scales = rest  # e, e_scales, c, bounds, bits, scales
        # The sum is written to c if there is one, and add_sign then encodes it in place.
        total = self.empty(g.size, "float32") if c is None else c
        terms = g, _float32(weight), rows, steps, np.int64(rows.shape[0])
        args = (*terms, np.int64(g.size), bounds, np.int64(scales.size), total)
        self._run("sign", "sign_sum", _parts(g.size, CHUNK * WARPS), args)
        self.add_sign(total, *rest)

    def sign_residual(self, c: Array, bounds: Array, scales: Array, out: Array) -> None:
        args = (c, np.int64(c.size), bounds, np.int64(scales.size), scales, out)
        self._run("sign", "sign_residual", _parts(c.size, CHUNK * WARPS), args)

    def add_signs(
        self, bits: Array, bounds: Array, scales: Array, weight: float, out: Array, adds: bool = True
    ) -> None:
        args = (bits, np.int64(out.size), bounds, np.int64(scales.size), scales, _float32(weight))
        self._run("sign", "sign_add", _parts(out.size, CHUNK * WARPS), (*args, np.int32(adds), out))

    def write_signs(self, bits: Array, bounds: Array, scales: Array, out: Array) -> None:
        self.add_signs(bits, bounds, scales, 1.0, out, adds=False)

    def encode_difference(self, x: Array, *rest: Array) -> None:
        grid = _parts(x.size, CHUNK * WARPS)
        self._run("lookahead", "lookahead_encode", grid, (np.int64(x.size), x, *rest))

    def mix_lookahead(self, rows: Array, scales: Array, sources: Array, weights: Array, *rest: Any) -> None:
        coefficients = map(_float32, rest[:4])  # step, gain, in_model, kept
        x, *state = rest[4:]
        payloads = rows, scales, np.int64(rows.shape[0]), sources, weights, np.int64(sources.size)
        args = (*payloads, *coefficients, np.int64(x.size), x, *state)
        self._run("lookahead", "lookahead_mix", _parts(x.size, ITEMS), args)

    def store_difference(self, x: Array, *rest: Array) -> None:
        self._run("lookahead", "lookahead_store", _parts(x.size, CHUNK * WARPS), (np.int64(x.size), x, *rest))

    def mix_sparse(self, indices: Array, values: Array, starts: Array, *rest: Any) -> None:
        terms = (starts, *rest[:3])  # starts, stops, weights, flips
        coefficients = map(_float32, rest[3:8])  # weight, step, gain, in_model, kept
        x, *state = rest[8:]
        sizes = map(np.int64, (indices.size, starts.size, x.size))
        args = (*sizes, indices, values, *terms, *coefficients, x, *state)
        self._run("lookahead", "lookahead_sparse", _parts(x.size, TILE), args)

    def rotate_blocks(self, x: Array, flips: Array, inverse: int, out: Array) -> None:
        args = (x, np.int64(x.size), flips, np.int32(inverse), out)
        self._run("rotation", "rotation_blocks", _parts(x.size, ROTATED_BLOCK * WARPS), args)

    def encode_rotated(self, x: Array, flips: Array, sent: Array, bits: Array, scales: Array) -> None:
        args = (x, np.int64(x.size), flips, sent, bits, scales)
        self._run("rotation", "rotation_encode", _parts(scales.size, WARPS), args)

    def add_rotated(self, rows: Array, scales: Array, flips: Array, out: Array) -> None:
        args = (rows, scales, np.int64(rows.shape[0]), flips, np.int64(out.size), out)
        self._run("rotation", "rotation_add", _parts(scales.shape[1], WARPS), args)

    def majority(self, rows: Array, out: Array) -> None:
        args = (rows, np.uint32(rows.shape[0]), np.int64(out.size), out)
        self._run("sign", "sign_majority", _parts(out.size, ITEMS), args)

    def scatter_add(self, indices: Array, values: Array, weight: float, out: Array) -> None:
        k = np.int64(indices.size)
        n = np.int64(out.size)
        # The first kernel validates all entries. The second adds nothing if one of them was invalid.
        check_result = self._zeros("scan", 1)
        grid = _parts(indices.size, THREADS)
        self._run("sparse", "sparse_check", grid, (indices, values, k, n, check_result))
        args = (indices, values, k, _float32(weight), out, n, check_result, self._status())
        self._run("sparse", "sparse_scatter", grid, args)

    def write_sparse(self, indices: Array, values: Array, starts: Array, out: Array) -> None:
        args = (indices, values, starts, np.int64(starts.size - 1), out, np.int64(out.size), self._status())
        self._run("sparse", "sparse_write", _parts(out.size, TILE), args)

    def merge_add(
        self,
        a_indices: Array,
        a_values: Array,
        b_indices: Array,
        b_values: Array,
        indices: Array,
        values: Array,
    ) -> int:
        tiles = _parts(a_indices.size + b_indices.size, MERGED)
        state = self._zeros("scan", 1 + tiles)
        a = (a_indices, a_values, np.int64(a_indices.size))
        b = (b_indices, b_values, np.int64(b_indices.size))
        args = (*a, *b, indices, values, state, state[1:], self._status())
        self._run("sparse", "sparse_merge", tiles, args)
        return self._read()

    def add_quantize(
        self, g: Array, e: Array, c: Array, width: int, block: int, key: int, codes: Array, scales: Array
    ) -> None:
        n = np.int64(g.size)
        random_key = np.uint64(key)
        status = self._status()
        bits = np.int32(width)
        block_size = np.int64(block)

        if block <= SMALL_BLOCK:
            # A lane holds 8 elements at a time. A block's lanes are rounded up to a power of two.
            lanes = min(32, 1 << (block // 8 - 1).bit_length())
            args = (g, e, c, n, bits, np.int32(block), np.int32(lanes), random_key, codes, scales, status)
            self._run("quantize", "quantize_small", _parts(scales.size, WARPS * (32 // lanes)), args)
            return

        # A block that does not fit a warp's registers takes two passes: its scale, and then its codes.
        self._launcher.zero(scales)
        scale_args = (g, e, n, block_size, scales, status)
        self._run("quantize", "quantize_scale", _parts(g.size, SMALL_BLOCK * WARPS), scale_args)
        code_args = (g, e, c, n, bits, block_size, random_key, codes, scales)
        self._run("quantize", "quantize_large", _parts(g.size, 8 * THREADS), code_args)

    def add_dequantized(
        self,
        codes: Array,
        scales: Array,
        width: int,
        block: int,
        weight: float,
        out: Array,
        adds: bool = True,
    ) -> None:
        args = (codes, scales, np.int32(width), np.int64(block), _float32(weight), np.int32(adds), out)
        self._run("quantize", "quantize_add", _parts(out.size, 8 * THREADS), (*args, np.int64(out.size)))

    def write_dequantized(self, codes: Array, scales: Array, width: int, block: int, out: Array) -> None:
        self.add_dequantized(codes, scales, width, block, 1.0, out, adds=False)

    def add_rounded(self, g: Array, e: Array, residual: Array, width: int, *rest: Any) -> None:
        codes, scales, adaptive, key = rest
        form = np.int32(width), np.int32(adaptive), np.uint32(key)
        args = (g, e, residual, np.int64(g.size), *form, codes, scales)
        self._run("rounding", "rounding_add", _parts(g.size, 8 * THREADS), (*args, self._status()))

    def sum_rounded(self, rows: Array, scales: Array, shares: Array, width: int, *rest: Any) -> None:
        factor, base, weight, out, key = rest
        terms = rows, scales, shares, np.int64(rows.shape[0]), np.int32(width), np.uint32(key)
        args = (*terms, _float32(factor), base, _float32(weight), out, np.int64(out.size))
        self._run("rounding", "rounding_sum", _parts(out.size, 8 * THREADS), args)

    def scale_add(self, x: Array, weight: float, y: Array, out: Array, _streams: int) -> int:
        status = self._status()
        # The kernel sets the status's result word to 1 if x is not finite.
        self._launcher.zero(status[-1:])
        args = (x, _float32(weight), y, out, np.int64(x.size), status)
        self._run("dense", "dense_scale_add", _parts(x.size, ITEMS), args)
        return 1 - self._read()

    def to_halves(self, x: Array, weight: float, y: Array, bf16: int, out: Array, rounded: Array) -> None:
        args = (x, _float32(weight), y, np.int32(bf16), out, rounded, np.int64(x.size))
        self._run("dense", "dense_to_halves", _parts(x.size, ITEMS), args)

    def from_halves(self, x: Array, bf16: int, out: Array, _streams: int) -> None:
        args = (x, np.int32(bf16), out, np.int64(x.size))
        self._run("dense", "dense_from_halves", _parts(x.size, ITEMS), args)

    def add_chunks(
        self, g: Array, e: Array, c: Array, size: int, keep: int, bits: int, *outputs: Array
    ) -> None:
        args = (g, e, c, *_chunk_format(g.size, size, keep, bits), *outputs, self._status())
        self._run("chunks", "chunks_encode", _parts(g.size, size), args)

    def decode_chunks(
        self, codes: Array, scales: Array, ones: Array, n: int, size: int, keep: int, bits: int, *out: Array
    ) -> None:
        form = np.int64(codes.size), scales, ones, *_chunk_format(n, size, keep, bits)
        self._run("chunks", "chunks_decode", _parts(n, size * WARPS), (codes, *form, *out, self._status()))

    def block_exponents(self, x: Array, exponents: Array) -> None:
        args = (x, np.int64(x.size), exponents)
        self._run("fixed_point", "fixed_exponents", _parts(x.size, BLOCK * WARPS), args)

    def encode_fixed(self, x: Array, first: int, exponents: Array, scales: Array, *rest: Any) -> None:
        largest, key, shift, words = rest
        form = np.int32(largest), np.uint64(key), np.int32(shift)
        args = (x, np.int64(x.size), np.int64(first), exponents, scales, *form, words)
        self._run("fixed_point", "fixed_encode", _parts(x.size, THREADS), args)

    def decode_fixed(self, words: Array, first: int, exponents: Array, scales: Array, *rest: Any) -> None:
        offset, shift, width, out = rest
        form = np.uint32(offset), np.int32(shift), np.int32(width)
        args = (words, np.int64(out.size), np.int64(first), exponents, scales, *form, out)
        self._run("fixed_point", "fixed_decode", _parts(out.size, THREADS), args)

    def add_masks(self, masks: Array, added: int, words: Array) -> None:
        args = (masks, np.int64(masks.shape[0]), np.int64(words.size), np.int64(added), words)
        self._run("fixed_point", "fixed_masks", _parts(words.size, THREADS), args)

    def encode_gaps(self, indices: Array, out: Array) -> int:
        tiles = _parts(indices.size, ITEMS)
        state = self._zeros("scan", 1 + tiles)
        args = (indices, np.int64(indices.size), out, state, state[1:], self._status())
        self._run("index", "gaps_encode", tiles, args)
        return self._read()

    def decode_gaps(self, code: Array, n: int, indices: Array) -> None:
        tiles = _parts(code.size, ITEMS)
        state = self._zeros("scan", GAPS_WORDS + 2 * tiles)
        # After struct Gaps come two prefix sums: the number of gaps, and the index that they lead to.
        counts = state[GAPS_WORDS:]
        sums = state[GAPS_WORDS + tiles :]
        size = np.int64(code.size)
        limit = np.int64(n)
        k = np.int64(indices.size)
        self._run("index", "gaps_decode", tiles, (code, size, limit, k, indices, state, counts, sums))
        self._run("index", "gaps_finish", 1, (code, size, limit, k, state, self._status()), block=32)

    def encode_mask(self, indices: Array, mask: Array) -> None:
        self._launcher.zero(mask)
        args = (indices, np.int64(indices.size), mask, np.int64(mask.size))
        self._run("index", "mask_encode", _parts(indices.size, THREADS), args)

    def decode_mask(self, mask: Array, n: int, indices: Array) -> None:
        tiles = _parts(mask.size, TILE)
        state = self._zeros("scan", 1 + tiles)
        sizes = (np.int64(mask.size), np.int64(n), np.int64(indices.size))
        self._run("index", "mask_decode", tiles, (mask, *sizes, indices, state, state[1:], self._status()))

    def _run(self, file: str, kernel: str, grid: int, args: tuple[Any, ...], block: int = THREADS) -> None:
        self._launcher.launch(file, kernel, grid, block, args)

    def _next_hint(self, hint: Array) -> Array:
        """Return the memory for the smallest magnitude that a top-k call with this ``hint`` selects."""
        return self._launcher.empty((), "float32")

    def _memory(self, purpose: str, size: int, dtype: str) -> Array:
        """Return the cached workspace for ``purpose``, of at least ``size`` elements. It is not cleared."""
        workspaces: dict[Hashable, Array] = self._local.__dict__.setdefault("kept", {})
        key = (purpose, self._launcher.place())
        if key not in workspaces or workspaces[key].size < size:
            workspaces[key] = self._launcher.empty(max(size, 1), dtype)
        return workspaces[key]

    def _zeros(self, purpose: str, words: int) -> Array:
        """Return a zeroed workspace of ``words`` 64-bit words."""
        zeros = self._memory(purpose, words, "uint64")[:words]
        self._launcher.zero(zeros)
        return zeros

    def _status(self, *, take: bool = False) -> Array:
        """Return the stream's four status words: the first error, its two numbers, and the int result.

        With ``take``, the caller keeps them, and the stream continues with new ones.
        """
        statuses: dict[Hashable, list[Array]] = self._local.__dict__.setdefault("statuses", {})
        unused = statuses.setdefault(self._launcher.place(), [])
        if not unused:
            words = self._launcher.empty(4 * _STATUSES, "uint64")
            self._launcher.zero(words)
            unused += [words[start : start + 4] for start in range(0, len(words), 4)]
        return unused.pop() if take else unused[-1]

    def _read(self) -> int:
        """Synchronise, raise and clear any recorded error, and return the last kernel's int result."""
        status = self._status()
        code, a, b, result = (int(word) for word in self._launcher.host(status))
        if code:
            self._launcher.zero(status)
            raise refusal(code, a, b & 0xFFFFFFFF, b >> 32)  # MASK_BITS has three numbers
        return result


def _chunk_format(n: int, size: int, keep: int, bits: int) -> tuple[np.integer[Any], ...]:
    """Return the format arguments of the chunk kernels as NumPy scalars."""
    return np.int64(n), *map(np.int32, (size, min(keep, size), bits, low_bits(size, keep)))


def _parts(size: int, part: int) -> int:
    """Return ceil(size / part), but at least 1, because a grid cannot be empty."""
    return max(1, ceil_div(size, part))


def _float32(x: float) -> np.float32:
    """Convert ``x`` to float32. Overflow gives infinity without a warning."""
    with np.errstate(over="ignore"):
        return np.float32(x)
