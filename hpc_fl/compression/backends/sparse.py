"""Reference kernels for sparsification (top-k, threshold), sparse addition and index coding.

Each method defines its kernel: the annotations give the arguments, and the NumPy body gives the result.
"""

from itertools import pairwise
from typing import Annotated

import numpy as np
from numpy.typing import NDArray

from hpc_fl.compression.backends.refusal import Refusal
from hpc_fl.compression.backends.signature import (
    Array,
    In,
    NextResidual,
    Number,
    Out,
    Residual,
    Sum,
    Update,
    bitmask_bytes,
)

Indices = Annotated[Array, In("int32", "k")]
NewIndices = Annotated[Array, Out("int32", "k")]
Size = Annotated[int, Number(lambda n: 0 <= n < 2**63, "0 to 2^63 - 1")]


class SparseKernels:
    """The sparse kernels. :class:`hpc_fl.compression.backends.backend.Backend` has the conventions."""

    def add_topk(
        self,
        g: Update,
        e: Residual,
        c: NextResidual,
        indices: NewIndices,
        values: Annotated[Array, Out("float32", "k")],
        hint: float | Array = 0.0,
    ) -> float | Array:
        """Select the k = len(indices) elements of g + e with the largest magnitudes.

        Args:
            g: The update (n,).
            e: The error-feedback residual, or None.
            c: Receives g + e with the selected elements set to 0, unless it is None.
            indices: Receives the selected indices, ascending.
            values: Receives the selected values.
            hint: The result of an earlier call on similar data. A close hint saves a pass over the data, and
                no hint changes the result.

        Returns:
            The smallest selected magnitude, or infinity if k = 0. On a GPU it is a 0-d device array.
        """
        total = corrected(g, e)
        # This is error feedback: what is not selected stays in c, and competes again in the next call.
        _take(total, largest(total, len(indices)), c, indices, values)
        # The smallest selected magnitude is the next call's hint.
        return float(np.abs(values).min(initial=np.inf))

    def add_threshold(
        self,
        g: Update,
        e: Residual,
        c: NextResidual,
        tau: Annotated[float, Number(lambda tau: tau >= 0, "0 or more")],
        indices: Annotated[Array, Out("int32", "n")],
        values: Annotated[Array, Out("float32", "n")],
    ) -> int:
        """Select the elements of g + e whose magnitude exceeds ``tau``, and return their number.

        ``indices`` and ``values`` have length n and are filled from the start, in ascending index order.
        ``c`` is as in :meth:`add_topk`.
        """
        total = corrected(g, e)
        taken = np.flatnonzero(np.abs(total) > np.float32(tau))
        _take(total, taken, c, indices[: len(taken)], values[: len(taken)])
        return len(taken)

    def scatter_add(
        self, indices: Indices, values: Annotated[Array, In("float32", "k")], weight: float, out: Sum
    ) -> None:
        """Add a weighted sparse vector to a dense one: out[indices] += weight * values.

        Raises:
            WireError: If the indices are out of range or not strictly ascending, or a value is not finite.
                ``out`` is then unchanged.
        """
        check_indices(indices, len(out))
        if not np.isfinite(values).all():
            raise Refusal.SPARSE_VALUE()
        # Strictly ascending indices are distinct, so no two elements add to the same place.
        out[indices] += np.float32(weight) * values

    def write_sparse(
        self,
        indices: Indices,
        values: Annotated[Array, In("float32", "k")],
        starts: Annotated[Array, In("int64", "edges")],
        out: Sum,
    ) -> None:
        """Overwrite ``out`` with the sum of several sparse vectors, which are added to zeros in order.

        Args:
            indices: The concatenated indices of the vectors.
            values: The concatenated values.
            starts: Vector j is ``starts[j]:starts[j + 1]``. The starts must ascend from 0 to k, which only
                the CPU checks.
            out: Receives the sum.

        Raises:
            WireError: If a vector's indices are out of range or not strictly ascending. ``out`` is then
                undefined.
        """
        check_bounds(starts, len(indices))
        terms = [slice(start, stop) for start, stop in pairwise(starts)]
        for term in terms:
            check_indices(indices[term], len(out))
        out.fill(0)
        for term in terms:
            out[indices[term]] += values[term]

    def merge_add(
        self,
        a_indices: Annotated[Array, In("int32", "a")],
        a_values: Annotated[Array, In("float32", "a")],
        b_indices: Annotated[Array, In("int32", "b")],
        b_values: Annotated[Array, In("float32", "b")],
        indices: Annotated[Array, Out("int32", lambda size: size["a"] + size["b"])],
        values: Annotated[Array, Out("float32", lambda size: size["a"] + size["b"])],
    ) -> int:
        """Add two sparse vectors with ascending indices, and return the number of elements in the sum.

        The outputs ``indices`` and ``values`` must be as long as both inputs together.
        """
        union, places = np.unique(np.concatenate([a_indices, b_indices]), return_inverse=True)
        total = np.full(len(union), -0.0, np.float32)  # -0.0 + x is x, even for x = -0.0
        total[places[: len(a_indices)]] += a_values
        total[places[len(a_indices) :]] += b_values
        indices[: len(union)] = union
        values[: len(union)] = total
        return len(union)

    def encode_gaps(
        self, indices: Indices, out: Annotated[Array, Out("uint8", lambda size: 5 * size["k"])]
    ) -> int:
        """Encode ascending indices as variable-length gaps, and return the number of bytes written.

        Gap j is i[j] - i[j - 1] - 1, with i[-1] = -1. The code is LEB128: 7 bits per byte, lowest first, with
        bit 7 set if more bytes follow. ``out`` must have 5 bytes per index.
        """
        gaps = np.diff(indices.astype(np.int64), prepend=-1) - 1
        if (gaps < 0).any():
            raise Refusal.DESCENDING()
        used = 0
        for gap in gaps.tolist():
            rest = gap
            while rest >= 0x80:
                out[used] = rest & 0x7F | 0x80
                rest = rest >> 7
                used = used + 1
            out[used] = rest
            used += 1
        return used

    def decode_gaps(
        self, code: Annotated[Array, In("uint8", "nbytes")], n: Size, indices: NewIndices
    ) -> None:
        """Decode the output of :meth:`encode_gaps` into ``indices``.

        Raises:
            WireError: If the code does not hold exactly len(indices) gaps, or an index is not below n.
                ``indices`` is then undefined.
        """
        count = 0
        gap = 0
        shift = 0
        last = -1
        for byte in code.tolist():
            gap |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                last += gap + 1
                if count == len(indices) or last >= n:
                    raise Refusal.GAPS_MANY(len(indices), n)
                indices[count] = last
                count = count + 1
                gap = 0
                shift = 0
            elif shift > 28:  # The fifth byte must end a gap.
                raise Refusal.GAPS_LONG()
        if count != len(indices) or shift:  # A shift remains if the code ends inside a gap.
            raise Refusal.GAPS_END(count, len(indices))

    def encode_mask(self, indices: Indices, mask: Annotated[Array, Out("uint8", "nbytes")]) -> None:
        """Write a bitmask of ceil(n / 8) bytes in which only the bits at ``indices`` are set."""
        if len(indices) and not 0 <= indices.min() <= indices.max() < len(mask) * 8:
            raise Refusal.BEYOND_MASK(len(mask))
        chosen = np.zeros(len(mask) * 8, bool)
        chosen[indices] = True
        mask[:] = np.packbits(chosen, bitorder="little")

    def decode_mask(
        self, mask: Annotated[Array, In("uint8", bitmask_bytes)], n: Size, indices: NewIndices
    ) -> None:
        """Write the positions of the set bits of ``mask`` to ``indices``.

        Raises:
            WireError: If the number of set bits is not len(indices), or a bit at or beyond n is set.
        """
        set_bits = np.flatnonzero(np.unpackbits(mask, bitorder="little"))
        if len(set_bits) != len(indices) or (len(set_bits) and set_bits[-1] >= n):
            raise Refusal.MASK_BITS(len(set_bits), len(indices), n)
        indices[:] = set_bits


def check_indices(indices: Array, n: int) -> None:
    """Raise :class:`WireError` unless ``indices`` ascend strictly within 0 to n - 1."""
    if len(indices) and (indices[0] < 0 or indices[-1] >= n or (indices[1:] <= indices[:-1]).any()):
        raise Refusal.SPARSE_INDEX(n)


def check_bounds(bounds: Array, n: int) -> None:
    """Raise :class:`CodecError` unless ``bounds`` ascend from 0 to n."""
    if len(bounds) == 0 or bounds[0] != 0 or bounds[-1] != n or (np.diff(bounds) < 0).any():
        raise Refusal.BOUNDS(n)


def corrected(g: Array, e: Array | None) -> NDArray[np.float32]:
    """Return g + e as a new array, or raise :class:`NotFiniteError` if the sum is not finite."""
    with np.errstate(over="ignore", invalid="ignore"):
        total: NDArray[np.float32] = g.copy() if e is None else g + e
    if not np.isfinite(total).all():
        raise Refusal.NOT_FINITE()
    return total


def largest(x: NDArray[np.float32], k: int) -> NDArray[np.int64]:
    """Return the ascending indices of the k largest magnitudes. Ties go to the lower index."""
    magnitude = (x.view(np.uint32) & np.uint32(0x7FFFFFFF)).astype(np.int64)
    return np.sort(np.argsort(-magnitude, kind="stable")[:k])


def _take(total: Array, taken: Array, c: Array | None, indices: Array, values: Array) -> None:
    """Write the selected elements to ``indices`` and ``values``, and the remainder to ``c``."""
    indices[:] = taken
    values[:] = total[taken]
    if c is not None:
        c[:] = total
        c[taken] = 0
