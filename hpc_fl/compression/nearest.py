"""The payload of rounding to the nearest level, which ``qsgd`` and rotated 1-bit share.

Payload: scales (blocks,) uint16, codes uint8; meta is (width,), or (1, key) with 1 bit.
:mod:`hpc_fl.compression.backends.rounding` defines the arithmetic.
"""

from typing import NamedTuple

from hpc_fl.compression.arrays import move_all_like
from hpc_fl.compression.backends import Array, backend_of
from hpc_fl.compression.backends.geometric_levels import GEOMETRIC, SPACINGS, STEP_UNITS
from hpc_fl.compression.backends.rounding import LARGEST_SCALE
from hpc_fl.compression.codec import Inputs
from hpc_fl.compression.nearest_blocks import nearest_sizes
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading, require, validated_parts, validation_site


class Nearest(NamedTuple):
    """The kernels' arguments: the bits per element, whether the levels adapt, and the rotation's key."""

    width: int
    adaptive: bool = False
    key: int = 0

    @property
    def meta(self) -> tuple[int, ...]:
        """The payload's meta. Only 1-bit changes its rotation."""
        return (self.width, self.key) if self.width == 1 else (self.width,)

    def nbytes(self, n: int) -> int:
        """Return the size of the payload's body for n elements."""
        blocks, code_bytes = nearest_sizes(n, self.width)
        return 2 * blocks + code_bytes

    def encode(self, codec_id: int, inputs: Inputs) -> Payload:
        """Return the payload of ``inputs``, and write their new residual."""
        backend = backend_of(inputs.g)
        n = inputs.g.size
        scales, codes = map(backend.empty, nearest_sizes(n, self.width), ("uint16", "uint8"))
        backend.add_rounded(inputs.g, inputs.e, inputs.c, self.width, codes, scales, self.adaptive, self.key)
        backend.check()
        return Payload(codec_id, n, (scales, codes), self.meta)

    def parts(self, payload: Payload, like: Array) -> list[Array]:
        """Return the scales and the codes on the device of ``like``, or raise WireError."""
        require(payload.meta == self.meta, payload, f"meta {payload.meta[:8]}, but {self.meta} expected")
        blocks, code_bytes = nearest_sizes(payload.n, self.width)
        site = validation_site(payload, like)
        scales, codes = validated_parts(payload, site, ("uint16", blocks), ("uint8", code_bytes))
        self.require_scales(scales, payload)
        return list(move_all_like([scales, codes], like))

    def require_scales(self, scales: Array, payload: Payload) -> None:
        """Raise WireError if a scale of the payload would not decode to finite values."""
        magnitudes = scales
        if self.width in STEP_UNITS:  # A geometric scale has the sign bit, and the spacing in its last bits.
            # Both are cleared where the sign bit is set.
            magnitudes = scales - (scales >> 15) * (scales & (GEOMETRIC | SPACINGS - 1))
        # The bits of negative and non-finite scales are larger still.
        in_range = not scales.size or int(magnitudes.max()) <= LARGEST_SCALE
        require(in_range, payload, "a scale is negative or too large")

    def read(self, payload: Payload, like: Array) -> Reading:
        """Return :meth:`Codec.read` of the payload."""
        # The kernel computes out = weight * base + factor * (the sum of its rows), and gets one row here. Its
        # arguments after the scales are shares, width, factor, base, weight, out and key.
        scales, codes = (part.reshape(1, part.size) for part in self.parts(payload, like))

        def add(weight: float, out: Array) -> None:
            backend_of(out).sum_rounded(codes, scales, None, self.width, weight, out, 1.0, out, self.key)

        def write(out: Array) -> None:
            backend_of(out).sum_rounded(codes, scales, None, self.width, 1.0, None, 0.0, out, self.key)

        return Reading(add, write)
