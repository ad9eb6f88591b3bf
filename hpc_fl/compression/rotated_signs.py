"""1-bit after a random rotation, which ``train`` uses for ``onebit`` under allreduce.

The signs of an update itself delay its largest elements for many rounds. A rotation gives every element of a
block an equal share of the payload, so that about 2/pi of each is sent, whatever the magnitudes are.
Vargaftik et al.: DRIVE: One-bit Distributed Mean Estimation, NeurIPS 2021.

On a CPU, the backend's ``add_rounded`` runs ``encode_rotated_signs`` of kernels/cpu/rotated_signs.inl.
"""

from dataclasses import dataclass, replace
from typing import Final, Self

from hpc_fl.compression.backends import Array
from hpc_fl.compression.codec import Inputs, Kept
from hpc_fl.compression.nearest import Nearest
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading, require
from hpc_fl.compression.sections import KernelCodec
from hpc_fl.compression.specs import RotatedOneBitSpec

_KEYS: Final = 2**32


@dataclass(frozen=True)
class RotatedOneBit(RotatedOneBitSpec, KernelCodec):
    """Rotates each block of 256 elements, and sends its signs and its mean magnitude as bf16.

    That is 1/30 of float32. Use it with error feedback. Zeros are kept only where they fill a block.

    Attributes:
        round_: The round, which selects the rotation. :meth:`at` sets it. All parties share the rotation, so
            their payloads are summed before they are rotated back.
    """

    round_: int = 0

    @property
    def nearest(self) -> Nearest:
        """The arguments of the kernels."""
        return Nearest(1, key=self.round_ % _KEYS)

    def at(self, round_: int, party_id: int) -> Self:
        # With a fixed rotation, the same directions would wait in every round, which fails on many ranks.
        return replace(self, round_=round_)

    def contraction(self, n: int) -> float | None:
        # A rotated block may be a single spike, which sends 1/256 of its energy, less the scale's rounding.
        return 1 / (self.grain + 1)

    def _section_bytes(self, n: int) -> int:
        return self.nearest.nbytes(n)

    def _encode(self, inputs: Inputs) -> tuple[Payload, Kept]:
        return self.nearest.encode(self.id, inputs), {}

    @classmethod
    def _read_section(cls, payload: Payload, like: Array) -> Reading:
        require(len(payload.meta) == 2 and payload.meta[1] < _KEYS, payload, "1 and a key expected as meta")
        return Nearest(1, key=payload.meta[1]).read(payload, like)
