"""The largest elements of each chunk, in few bits each: for rare exchanges of large models.

Sarfi, Thérien, Lidin, Belilovsky: Communication Efficient LLM Pre-training with SparseLoCo, 2025. Indices
travel as Rice codes of the gaps between them, which take 7.5 bits for 64 of 4,096 at random places.
"""

from dataclasses import dataclass

from hpc_fl.backends import Array, backend_of
from hpc_fl.backends.chunks import code_bytes, low_bits, sent
from hpc_fl.compression.arrays import all_brought
from hpc_fl.compression.codec import Codec, Inputs, Kept
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading, parts_of, require, require_scales, validation_site
from hpc_fl.compression.sparse import reading_of
from hpc_fl.compression.specs import ChunksSpec
from hpc_fl.errors import CodecError, WireError


@dataclass(frozen=True)
class Chunks(ChunksSpec, Codec):
    """Of each ``size`` elements, and of those left over, the ``keep`` of largest magnitude, of equal ones the
    lower index, and none that is 0.

    A value is a sign and one of 2^(bits-1) levels, with 2 bits a scale and 1.5 times that. Each chunk has the
    scale that loses least.

    Payload: scales; for each element its value and the lowest bits of its gap; the rest of the gaps, unary.
    Meta: the options.
    """

    def contraction(self, n: int) -> float | None:
        # Levels rise with magnitudes, so that with the best scale at least a k-th of what is taken arrives,
        # which is at least k / size of all.
        return 1 / max(1, min(n, self.size))

    def nbytes(self, n: int) -> int:
        return 4 * -(-n // self.size) + code_bytes(n, self.size, self.keep, self.bits) + self._most_unary(n)

    def _most_unary(self, n: int) -> int:
        """Bytes of the unary codes where each chunk has one gap, which takes most."""
        low = low_bits(self.size, self.keep)
        zeros = n // self.size * (self.size >> low) + (n % self.size >> low)
        return -(-(sent(n, self.size, self.keep) + zeros) // 8)

    def _encode(self, inputs: Inputs) -> tuple[Payload, Kept]:
        backend, n, form = backend_of(inputs.g), inputs.g.size, (self.size, self.keep, self.bits)
        codes, steps = (
            backend.empty(code_bytes(n, *form), "uint8"),
            backend.empty(sent(n, *form[:2]), "int32"),
        )
        scales = backend.empty(-(-n // self.size), "float32")
        backend.add_chunks(inputs.g, inputs.e, inputs.c, *form, codes, scales, steps)
        backend.check()
        ones = steps.cumsum(dtype="int32") - 1
        unary = backend.empty((int(ones[-1]) + 8) // 8 if n else 0, "uint8")
        backend.encode_mask(ones, unary)
        return Payload(self.id, n, (scales, codes, unary), form), {}

    @staticmethod
    def read(payload: Payload, like: Array) -> Reading:
        require(len(payload.meta) == 3, payload, "size, keep and bits expected as meta")
        try:
            codec = Chunks(*payload.meta)
        except CodecError as error:
            raise WireError(f"payload of {error}") from error
        site = validation_site(payload, like)
        n, form, backend = payload.n, (codec.size, codec.keep, codec.bits), backend_of(site)
        layout = ("float32", -(-n // codec.size)), ("uint8", code_bytes(n, *form)), ("uint8", None)
        scales, codes, unary = parts_of(payload, site, *layout)
        require(unary.size <= codec._most_unary(n), payload, "its unary codes are too long")
        require_scales(scales, payload)
        k = sent(n, codec.size, codec.keep)
        ones, indices = backend.empty(k, "int32"), backend.empty(k, "int32")
        values = backend.empty(k, "float32")
        backend.decode_mask(unary, 8 * unary.size, ones)
        backend.check()
        backend.decode_chunks(codes, scales, ones, n, *form, indices, values)
        backend.check()
        there = values != 0
        return reading_of(*all_brought([indices[there], values[there]], like))
