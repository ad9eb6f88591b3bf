"""Unbiased stochastic quantisation to 2 to 8 bits per element.

Alistarh, Grubic, Li, Tomioka, Vojnovic: QSGD: Communication-Efficient SGD via Gradient Quantization and
Encoding, NeurIPS 2017, with the largest magnitude of a block as its scale and codes of a fixed width.
"""

from dataclasses import dataclass, replace
from typing import Final, Self

import numpy as np

from hpc_fl.compression.arrays import all_finite, move_all_like
from hpc_fl.compression.backends import Array, backend_of
from hpc_fl.compression.codec import Inputs, Kept
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading, require, require_scales, validated_parts, validation_site
from hpc_fl.compression.sections import KernelCodec
from hpc_fl.compression.specs import QsgdSpec
from hpc_fl.core import rng
from hpc_fl.errors import NotFiniteError

_STREAM: Final = 0x51534744
_WIDTHS: Final = range(2, 9)


@dataclass(frozen=True)
class QSGD(QsgdSpec, KernelCodec):
    """Unbiased stochastic quantisation, with one scale per block.

    The rounding is a deterministic function of the seed, the party, the round and the position.

    Attributes:
        width: The bits per element, from 2 to 8.
        block: The elements per scale, a multiple of 8.
        seed: The seed of the stochastic rounding.
        round_: The round. :meth:`at` sets it.
        party_id: The party. :meth:`at` sets it.

    Raises:
        CodecError: If ``width`` or ``block`` is out of range.
    """

    seed: int = 0
    round_: int = 0
    party_id: int = 0

    def at(self, round_: int, party_id: int) -> Self:
        return replace(self, round_=round_, party_id=party_id)

    def _section_bytes(self, n: int) -> int:
        return -(-n // 8) * self.width + 4 * -(-n // self.block)

    def _encode(self, inputs: Inputs) -> tuple[Payload, Kept]:
        backend, n = backend_of(inputs.g), inputs.g.size
        codes = backend.empty(-(-n // 8) * self.width, "uint8")
        scales = backend.empty(-(-n // self.block), "float32")
        key = rng.key(self.seed, _STREAM, self.party_id, self.round_)
        backend.add_quantize(inputs.g, inputs.e, inputs.c, self.width, self.block, key, codes, scales)
        backend.check()
        if not _representable(scales, self.width):
            raise NotFiniteError("the update is too close to the limit of float32 to be quantised")
        return Payload(self.id, n, (scales, codes), (self.width, self.block)), {}

    @classmethod
    def _read_section(cls, payload: Payload, like: Array) -> Reading:
        require(len(payload.meta) == 2, payload, "width and block expected as meta")
        width, block = payload.meta
        require(width in _WIDTHS, payload, f"a width of {width} bits")
        require(0 < block < 2**31 and block % 8 == 0, payload, f"a block of {block} elements")
        n, site = payload.n, validation_site(payload, like)
        scales, codes = validated_parts(
            payload, site, ("float32", -(-n // block)), ("uint8", -(-n // 8) * width)
        )
        require_scales(scales, payload)
        require(_representable(scales, width), payload, "a scale is too large")
        scales, codes = move_all_like([scales, codes], like)

        def add(weight: float, out: Array) -> None:
            backend_of(out).add_dequantized(codes, scales, width, block, weight, out)

        def write(out: Array) -> None:
            backend_of(out).write_dequantized(codes, scales, width, block, out)

        return Reading(add, write)


def _representable(scales: Array, width: int) -> bool:
    """Return whether each block's largest code decodes to a finite value, as scale / L * L may round up."""
    levels = np.float32(2 ** (width - 1) - 1)
    with np.errstate(over="ignore"):
        return all_finite(scales / levels * levels)
