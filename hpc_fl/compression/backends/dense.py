"""Reference kernels for uncompressed floats: a checked weighted sum, and conversion to and from 16 bits.

Each method defines its kernel: the annotations give the arguments, and the NumPy body gives the result.
"""

from typing import Annotated, Final

import numpy as np

from hpc_fl.compression.backends.signature import Array, In, Number, Out, Update

Flag = Annotated[int, Number(lambda flag: flag in (0, 1), "False or True")]
_FP16_LARGEST: Final = np.float32(65504)
_BF16_LARGEST: Final = np.uint32(0x7F7F0000).view(np.float32)
_FP16_NAN: Final = 0x7E00
_BF16_NAN: Final = 0x7FC0


class DenseKernels:
    """The kernels of dense collectives. Each product is rounded to float32 before it is added.

    ``streams`` says that the output will not be read soon, so that a CPU may write it past its caches. It
    never changes the result.
    """

    def scale_add(
        self,
        x: Update,
        weight: float,
        y: Annotated[Array | None, In("float32", "n")],
        out: Annotated[Array | None, Out("float32", "n")],
        streams: Flag,
    ) -> int:
        """Compute out = weight * x + y, and return 1 if ``x`` is finite and 0 otherwise.

        Without ``y``, nothing is added. Without ``out``, ``x`` is only checked. ``out`` may be an input.
        """
        finite = int(np.isfinite(x).all())
        if out is not None:
            out[:] = _scaled_sum(x, weight, y)
        return finite

    def to_halves(
        self,
        x: Update,
        weight: float,
        y: Annotated[Array | None, In("uint16", "n")],
        bf16: Flag,
        out: Annotated[Array, Out("uint16", "n")],
        rounded: Annotated[Array | None, Out("float32", "n")],
    ) -> None:
        """Round weight * x + y to 16 bits, to nearest with ties to even.

        Larger magnitudes, infinity included, saturate at the largest finite value. A NaN stays a NaN.

        Args:
            x: The float32 term (n,).
            weight: The factor of ``x``.
            y: The bits of a 16-bit term, or None. ``out`` may be ``y``.
            bf16: Whether the 16-bit format is bfloat16 and not IEEE binary16.
            out: Receives the bits of the result.
            rounded: Receives the result as float32, unless it is None. It may be ``x``.
        """
        total = _scaled_sum(x, weight, None if y is None else _widened(y, bf16))
        largest = _BF16_LARGEST if bf16 else _FP16_LARGEST
        clamped = np.clip(np.nan_to_num(total), -largest, largest)
        if bf16:
            bits = clamped.view(np.uint32)
            # Adding the lowest bit that is kept makes a tie round to even.
            halves = (bits + 0x7FFF + (bits >> 16 & 1)) >> 16
        else:
            halves = clamped.astype(np.float16).view(np.uint16)
        out[:] = np.where(np.isnan(total), _BF16_NAN if bf16 else _FP16_NAN, halves)
        if rounded is not None:
            rounded[:] = _widened(out, bf16)

    def from_halves(
        self,
        x: Annotated[Array, In("uint16", "n")],
        bf16: Flag,
        out: Annotated[Array, Out("float32", "n")],
        streams: Flag,
    ) -> None:
        """Convert the bits of 16-bit floats, as :meth:`to_halves` writes them, exactly to float32."""
        out[:] = _widened(x, bf16)


def _scaled_sum(x: Array, weight: float, y: Array | None) -> Array:
    with np.errstate(over="ignore", invalid="ignore"):
        return np.float32(weight) * x if y is None else np.float32(weight) * x + y


def _widened(halves: Array, bf16: int) -> Array:
    if bf16:
        return (halves.astype(np.uint32) << 16).view(np.float32)
    return halves.view(np.float16).astype(np.float32)
