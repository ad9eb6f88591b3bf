"""Floating-point codecs: uncompressed float32, fp16 and bfloat16.

IEEE 754-2008 (binary16); Kalamkar et al.: A Study of BFLOAT16 for Deep Learning Training, 2019.
"""

from abc import abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import ClassVar, Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.compression.arrays import CHUNK, as_array, as_tensor, chunks, module_of, move_like
from hpc_fl.compression.backends import Array, cpu
from hpc_fl.compression.backends.tensor_array import spans_of
from hpc_fl.compression.codec import Buffer, Codec, Kept, inputs_of, require_finite
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading, require, require_values, validated_parts, validation_site
from hpc_fl.compression.specs import Bf16Spec, Fp16Spec, IdentitySpec

_DEVICE_CHUNK: Final = 1 << 22
"""Elements converted or uploaded at once on a GPU, which bounds the temporary memory."""


def _pieces(array: Array, offset: int = 0) -> Iterator[tuple[slice, Tensor]]:
    """Yield short single-device views of a buffer, each with its element range plus ``offset``."""
    for span, part in spans_of(as_tensor(array)):
        start = offset + span.start
        for piece in chunks(len(part), CHUNK if part.is_cpu else _DEVICE_CHUNK):
            yield slice(start + piece.start, start + piece.stop), part[piece]


def _device_reading(values: Array, floats: Callable[[Array], Tensor]) -> Reading:
    """Return a Reading that sends ``values`` to the output's devices in their wire dtype, without CuPy."""

    def add_part(weight: float, start: int, out: Array) -> None:
        for piece, target in _pieces(out, start):
            term = floats(values[piece]).to(target.device)
            if term.dtype == torch.float32:
                target.add_(term, alpha=weight)
            else:
                target.add_(term.float().mul_(weight))  # The product is rounded first, as on the host.

    def write(out: Array) -> None:
        for piece, target in _pieces(out):
            target.copy_(floats(values[piece]).to(target.device))

    return Reading(lambda weight, out: add_part(weight, 0, out), write, add_part=add_part)


def _host_reading(bits: Array, *, bf16: bool) -> Reading:
    """Return a Reading of 16-bit floats for NumPy outputs."""

    def add_part(weight: float, start: int, out: Array) -> None:
        wide = np.empty(min(CHUNK, out.size), np.float32)
        for piece in chunks(out.size):
            term = wide[: piece.stop - piece.start]
            cpu().from_halves(bits[start + piece.start : start + piece.stop], bf16, term, False)
            cpu().scale_add(term, weight, out[piece], out[piece], False)

    def write(out: Array) -> None:
        cpu().from_halves(bits, bf16, out, False)

    return Reading(lambda weight, out: add_part(weight, 0, out), write, add_part=add_part)


@dataclass(frozen=True)
class Identity(IdentitySpec, Codec):
    """Sends float32 unchanged, with no residual. The payload shares the memory of a NumPy or CuPy buffer."""

    def contraction(self, n: int) -> float | None:
        return 1.0

    def nbytes(self, n: int) -> int:
        return 4 * n

    def encode(self, x: Buffer) -> Payload:
        g = as_array(x, "update")
        require_finite(g)
        return Payload(self.id, g.size, (move_like(g, g),))

    def encode_keeping(self, x: Buffer, kept: Kept | None, spare: Tensor) -> tuple[Payload, Kept]:
        return self.encode(inputs_of(x, kept, spare, ()).g), {}

    @staticmethod
    def read(payload: Payload, like: Array) -> Reading:
        require(not payload.meta, payload, "an identity payload has no meta")
        (values,) = validated_parts(payload, validation_site(payload, like), ("float32", payload.n))
        require_values(values, payload)
        if not isinstance(like, np.ndarray):
            return _device_reading(values, as_tensor)
        x = as_tensor(values)

        def add(weight: float, out: Array) -> None:
            as_tensor(out).add_(x, alpha=weight)

        def write(out: Array) -> None:
            as_tensor(out).copy_(x)

        def add_part(weight: float, start: int, out: Array) -> None:
            as_tensor(out).add_(x[start : start + out.size], alpha=weight)

        return Reading(add, write, add_part=add_part)


class Half(Codec):
    """The base class of 16-bit codecs, which round to nearest even and saturate at the largest finite value.

    The payload has one part of dtype ``part``. ``exponent`` masks the bits that mark a NaN or an infinity.
    """

    part: ClassVar[str]
    exponent: ClassVar[int]
    largest: ClassVar[float]

    def nbytes(self, n: int) -> int:
        return 2 * n

    def compress(self, x: Array) -> Payload:
        narrow = module_of(x).empty(x.size, self.part)
        if isinstance(x, np.ndarray):
            cpu().to_halves(x, 1.0, None, self.half_format == "bf16", narrow.view(np.uint16), None)
            return Payload(self.id, x.size, (narrow,))
        for piece, source in _pieces(x):
            target = self.floats(narrow[piece])
            clamped = source.clamp(-self.largest, self.largest)
            # Round before a download, which then moves two bytes per element.
            target.copy_(clamped if target.device == source.device else clamped.to(target.dtype))
        return Payload(self.id, x.size, (narrow,))

    @classmethod
    def read(cls, payload: Payload, like: Array) -> Reading:
        require(not payload.meta, payload, "16-bit floats have no meta")
        (narrow,) = validated_parts(payload, validation_site(payload, like), (cls.part, payload.n))

        bits = narrow.view("uint16")
        exponent = np.uint16(cls.exponent)
        pieces = chunks(payload.n, CHUNK if isinstance(bits, np.ndarray) else _DEVICE_CHUNK)
        # A NaN or an infinity has all exponent bits set.
        finite = not any((bits[piece] & exponent == exponent).any() for piece in pieces)
        require(finite, payload, "a value is not finite")

        if not isinstance(like, np.ndarray):
            return _device_reading(narrow, cls.floats)
        return _host_reading(bits, bf16=cls.half_format == "bf16")

    @staticmethod
    @abstractmethod
    def floats(narrow: Array) -> Tensor:
        """View a payload part as a tensor of 16-bit floats. A read-only part is copied."""


@dataclass(frozen=True)
class FP16(Fp16Spec, Half):
    """Rounds to IEEE half precision, 2 bytes per element.

    Magnitudes from 6e-5 to 65504 keep 11 significant bits. Larger ones saturate, and smaller ones lose
    precision until they vanish below 6e-8.
    """

    part: ClassVar[str] = "float16"
    exponent: ClassVar[int] = 0x7C00
    largest: ClassVar[float] = torch.finfo(torch.float16).max

    def contraction(self, n: int) -> float | None:
        return None  # Tiny values underflow and large ones saturate, so no relative bound holds.

    @staticmethod
    def floats(narrow: Array) -> Tensor:
        return as_tensor(narrow)


@dataclass(frozen=True)
class BF16(Bf16Spec, Half):
    """Rounds to bfloat16, 2 bytes per element: 8 significant bits over the range of float32."""

    part: ClassVar[str] = "uint16"
    exponent: ClassVar[int] = 0x7F80
    largest: ClassVar[float] = torch.finfo(torch.bfloat16).max

    def contraction(self, n: int) -> float | None:
        # Each element is off by at most 2^-8 of itself: half an ulp, or a whole one where the largest finite
        # value stands in. Only float32 subnormals may be off by more.
        return 1.0 - 2.0**-16

    @staticmethod
    def floats(narrow: Array) -> Tensor:
        # NumPy has no bfloat16, and few torch functions take uint16.
        return as_tensor(narrow.view("int16")).view(torch.bfloat16)
