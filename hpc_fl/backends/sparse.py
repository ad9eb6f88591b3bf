"""Kernels that take few elements out of an update, and that work on what was taken: indices and values.

Each function is the definition of its kernel: its arguments, what it does, and the same in NumPy.
"""

from typing import Annotated

import numpy as np
from numpy.typing import NDArray

from hpc_fl.backends.refusal import Refusal
from hpc_fl.backends.signature import Array, In, Kept, Number, Out, Residual, Sum, Update, eighths

Indices = Annotated[Array, In("int32", "k")]
NewIndices = Annotated[Array, Out("int32", "k")]
Size = Annotated[int, Number(lambda n: 0 <= n < 2**63, "0 to 2^63 - 1")]


class SparseKernels:
    """See :class:`hpc_fl.backends.backend.Backend` for what is common to all kernels."""

    def add_topk(
        self,
        g: Update,
        e: Residual,
        c: Kept,
        indices: NewIndices,
        values: Annotated[Array, Out("float32", "k")],
        hint: float | Array = 0.0,
    ) -> float | Array:
        """The k = len(indices) elements of g + e of largest magnitude, ascending by index.

        ``c``: g + e with those set to 0; None where nothing is kept back. Returns the smallest magnitude
        taken (infinity where k = 0), on a GPU as a 0-d array there. That of an earlier call on similar data,
        given as ``hint``, saves a pass over the data when it is close, and never changes the result.
        """
        total = corrected(g, e)
        _take(total, largest(total, len(indices)), c, indices, values)
        return float(np.abs(values).min(initial=np.inf))

    def add_threshold(
        self,
        g: Update,
        e: Residual,
        c: Kept,
        tau: Annotated[float, Number(lambda tau: tau >= 0, "0 or more")],
        indices: Annotated[Array, Out("int32", "n")],
        values: Annotated[Array, Out("float32", "n")],
    ) -> int:
        """The elements of g + e whose magnitude is greater than ``tau``, ascending by index; their number.

        ``indices`` and ``values`` have room for n. ``c``: as in :meth:`add_topk`.
        """
        total = corrected(g, e)
        taken = np.flatnonzero(np.abs(total) > np.float32(tau))
        _take(total, taken, c, indices[: len(taken)], values[: len(taken)])
        return len(taken)

    def scatter_add(
        self, indices: Indices, values: Annotated[Array, In("float32", "k")], weight: float, out: Sum
    ) -> None:
        """out[indices] += weight * values.

        Raises :class:`WireError`, with ``out`` untouched, when an index is not below n or not above the one
        before it, or a value is not finite.
        """
        steps = np.diff(indices.astype(np.int64), prepend=-1)
        if len(indices) and (indices[-1] >= len(out) or (steps <= 0).any()):
            raise Refusal.SPARSE_INDEX(len(out))
        if not np.isfinite(values).all():
            raise Refusal.SPARSE_VALUE()
        out[indices] += np.float32(weight) * values

    def merge_add(
        self,
        a_indices: Annotated[Array, In("int32", "a")],
        a_values: Annotated[Array, In("float32", "a")],
        b_indices: Annotated[Array, In("int32", "b")],
        b_values: Annotated[Array, In("float32", "b")],
        indices: Annotated[Array, Out("int32", lambda size: size["a"] + size["b"])],
        values: Annotated[Array, Out("float32", lambda size: size["a"] + size["b"])],
    ) -> int:
        """The union of two ascending sparse buffers, summed where both have an element (a + b); its size.

        ``indices`` and ``values`` have room for both.
        """
        union, places = np.unique(np.concatenate([a_indices, b_indices]), return_inverse=True)
        total = np.full(len(union), -0.0, np.float32)  # which changes no number that is added to it
        total[places[: len(a_indices)]] += a_values
        total[places[len(a_indices) :]] += b_values
        indices[: len(union)], values[: len(union)] = union, total
        return len(union)

    def encode_gaps(
        self, indices: Indices, out: Annotated[Array, Out("uint8", lambda size: 5 * size["k"])]
    ) -> int:
        """Ascending indices -> the gaps i[j] - i[j - 1] - 1 (i[-1] = -1), 7 bits a byte; the bytes used.

        LEB128: the lowest 7 bits first, bit 7 set where more follow. ``out`` has room for 5 bytes an index.
        """
        gaps = np.diff(indices.astype(np.int64), prepend=-1) - 1
        if (gaps < 0).any():
            raise Refusal.DESCENDING()
        used = 0
        for gap in gaps.tolist():
            rest = gap
            while rest >= 0x80:
                out[used] = rest & 0x7F | 0x80
                rest, used = rest >> 7, used + 1
            out[used] = rest
            used += 1
        return used

    def decode_gaps(
        self, code: Annotated[Array, In("uint8", "nbytes")], n: Size, indices: NewIndices
    ) -> None:
        """The inverse of :meth:`encode_gaps` for k = len(indices).

        Raises :class:`WireError`, with what ``indices`` hold undefined, for a code that has not exactly k
        gaps, or an index that is not below n.
        """
        found, gap, shift, last = 0, 0, 0, -1
        for byte in code.tolist():
            gap |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                last += gap + 1
                if found == len(indices) or last >= n:
                    raise Refusal.GAPS_MANY(len(indices), n)
                indices[found] = last
                found, gap, shift = found + 1, 0, 0
            elif shift > 28:
                raise Refusal.GAPS_LONG()
        if found != len(indices) or shift:
            raise Refusal.GAPS_END(found, len(indices))

    def encode_mask(self, indices: Indices, mask: Annotated[Array, Out("uint8", "nbytes")]) -> None:
        """Ascending indices -> ``mask`` (ceil(n / 8)) with their bits set; the others are cleared."""
        if len(indices) and not 0 <= indices.min() <= indices.max() < len(mask) * 8:
            raise Refusal.BEYOND_MASK(len(mask))
        chosen = np.zeros(len(mask) * 8, bool)
        chosen[indices] = True
        mask[:] = np.packbits(chosen, bitorder="little")

    def decode_mask(self, mask: Annotated[Array, In("uint8", eighths)], n: Size, indices: NewIndices) -> None:
        """The inverse of :meth:`encode_mask`.

        Raises :class:`WireError` where the mask has not exactly len(indices) bits, or one past n.
        """
        found = np.flatnonzero(np.unpackbits(mask, bitorder="little"))
        if len(found) != len(indices) or (len(found) and found[-1] >= n):
            raise Refusal.MASK_BITS(len(found), len(indices), n)
        indices[:] = found


def corrected(g: Array, e: Array | None) -> NDArray[np.float32]:
    """g + e, finite."""
    with np.errstate(over="ignore", invalid="ignore"):
        total: NDArray[np.float32] = g.copy() if e is None else g + e
    if not np.isfinite(total).all():
        raise Refusal.NOT_FINITE()
    return total


def largest(x: NDArray[np.float32], k: int) -> NDArray[np.int64]:
    """The indices, ascending, of the k largest magnitudes; of equal ones the lower index is taken."""
    magnitude = (x.view(np.uint32) & np.uint32(0x7FFFFFFF)).astype(np.int64)
    return np.sort(np.argsort(-magnitude, kind="stable")[:k])


def _take(total: Array, taken: Array, c: Array | None, indices: Array, values: Array) -> None:
    indices[:] = taken
    values[:] = total[taken]
    if c is not None:
        c[:] = total
        c[taken] = 0
