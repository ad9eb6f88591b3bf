"""Chunk-wise top-k with low-bit values, for infrequent exchanges of large models.

Sarfi, Thérien, Lidin, Belilovsky: Communication Efficient LLM Pre-training with SparseLoCo, 2025. Indices are
sent as Rice codes of their gaps, which take 7.5 bits each for 64 random indices out of 4,096.

With 2 bits, the ratio 1.5 of the two magnitudes is a compromise between Gaussian and heavy-tailed data.
"""

from dataclasses import dataclass

import numpy as np

from hpc_fl.compression.arrays import HOST, as_tensor, module_of, move_all_like
from hpc_fl.compression.backends import Array, backend_of
from hpc_fl.compression.backends.chunks import code_bytes, low_bits, selected_count
from hpc_fl.compression.backends.refusal import Refusal
from hpc_fl.compression.codec import Inputs, Kept
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading, require, require_scales, validated_parts, validation_site
from hpc_fl.compression.sections import KernelCodec
from hpc_fl.compression.sparse import sparse_reading
from hpc_fl.compression.specs import ChunksSpec, QTopKSpec
from hpc_fl.errors import CodecError, WireError


@dataclass(frozen=True)
class Chunks(ChunksSpec, KernelCodec):
    """Sends the largest elements of each fixed-size chunk, quantised to a few bits (SparseLoCo).

    Ties go to the lower index, and zeros are not sent. A value is a sign and one of 2^(bits-1) magnitudes:
    with 2 bits, the chunk's scale or 1.5 times that. The scale is fitted by least squares.

    The payload holds the scales, each element's value with the low bits of its index gap, and the rest of the
    gaps in unary. Its meta is (size, keep, bits).

    Attributes:
        size: The elements per chunk, a multiple of 8 from 32 to 4096. The last chunk may be shorter.
        keep: The elements sent per chunk, a multiple of 8 and at most a quarter of ``size``.
        bits: The bits per value, from 1 to 8.

    Raises:
        CodecError: If an option is out of range.
    """

    def contraction(self, n: int) -> float | None:
        # The selection holds at least k / size of the squared norm. Levels are monotonic in the magnitude, so
        # the best scale preserves at least 1 / k of that.
        return 1 / max(1, min(n, self.size))

    def _section_bytes(self, n: int) -> int:
        scale_bytes = 4 * -(-n // self.size)
        return scale_bytes + code_bytes(n, self.size, self.keep, self.bits) + self._most_unary(n)

    def _most_unary(self, n: int) -> int:
        """Return an upper bound on the bytes of the unary codes, reached with one large gap per chunk."""
        low = low_bits(self.size, self.keep)
        # Each element takes a set bit, and a zero for every 2^low elements that are skipped before it.
        zeros = n // self.size * (self.size >> low) + (n % self.size >> low)
        return -(-(selected_count(n, self.size, self.keep) + zeros) // 8)

    def _encode(self, inputs: Inputs) -> tuple[Payload, Kept]:
        backend = backend_of(inputs.g)
        n = inputs.g.size
        form = (self.size, self.keep, self.bits)
        codes = backend.empty(code_bytes(n, *form), "uint8")
        steps = backend.empty(selected_count(n, *form[:2]), "int32")
        scales = backend.empty(-(-n // self.size), "float32")
        backend.add_chunks(inputs.g, inputs.e, inputs.c, *form, codes, scales, steps)
        backend.check()

        # Each unary code ends in a set bit, so the codes together are a bit mask.
        set_bits = steps.cumsum(dtype="int32") - 1
        # The mask ends with the byte of its last set bit.
        unary_bytes = (int(set_bits[-1]) + 8) // 8 if n else 0
        unary = backend.empty(unary_bytes, "uint8")
        backend.encode_mask(set_bits, unary)
        return Payload(self.id, n, (scales, codes, unary), form), {}

    @classmethod
    def _read_section(cls, payload: Payload, like: Array) -> Reading:
        indices, values = cls._entries(payload, like)
        backend_of(values).check()
        # The padding has the value 0.
        nonzero = values != 0
        return sparse_reading(indices[nonzero], values[nonzero])

    @classmethod
    def _read_summand(cls, payload: Payload, like: Array) -> Reading:
        is_received = validation_site(payload, like) is HOST
        if module_of(like) is np or not is_received:
            return cls.read(payload, like)
        return cls._read_sections(cls._read_without_waiting, payload, like)

    @classmethod
    def _read_without_waiting(cls, payload: Payload, like: Array) -> Reading:
        """Read a received payload for a GPU. Its next ``check()`` reports gaps that lead beyond a chunk.

        Removing the padding would wait for the GPU. Its entries have the value 0, as have those of invalid
        gaps, so they are clamped into the buffer and added with the others.
        """
        indices, values = map(as_tensor, cls._entries(payload, like))
        indices.clamp_(0, payload.n - 1)

        def add(weight: float, out: Array) -> None:
            as_tensor(out).index_add_(0, indices, values * weight)

        return Reading(add)

    @staticmethod
    def _entries(payload: Payload, like: Array) -> tuple[Array, Array]:
        """Return the unchecked indices and values with their padding, on the device of ``like``."""
        require(len(payload.meta) == 3, payload, "size, keep and bits expected as meta")
        try:
            codec = Chunks(*payload.meta)
        except CodecError as error:
            raise WireError(f"payload of {error}") from error

        site = validation_site(payload, like)
        n = payload.n
        form = codec.size, codec.keep, codec.bits
        layout = ("float32", -(-n // codec.size)), ("uint8", code_bytes(n, *form)), ("uint8", None)
        scales, codes, unary = validated_parts(payload, site, *layout)
        require(unary.size <= codec._most_unary(n), payload, "its unary codes are too long")
        require_scales(scales, payload)
        k = selected_count(n, codec.size, codec.keep)
        is_uploaded = site is HOST and module_of(like) is not np
        if is_uploaded:  # Counting the set bits on the host saves waiting for the GPU's check below.
            count = int.from_bytes(unary.tobytes()).bit_count()
            if count != k:
                raise Refusal.MASK_BITS(count, k, 8 * unary.size)

        # The decoded indices and values have eight times the payload's bytes, so a GPU decodes them itself.
        scales, codes, unary = move_all_like([scales, codes, unary], like)
        backend = backend_of(unary)
        set_bits = backend.empty(k, "int32")
        indices = backend.empty(k, "int32")
        values = backend.empty(k, "float32")
        backend.decode_mask(unary, 8 * unary.size, set_bits)
        if not is_uploaded:
            backend.check()
        backend.decode_chunks(codes, scales, set_bits, n, *form, indices, values)
        return indices, values


@dataclass(frozen=True)
class QTopK(QTopKSpec, Chunks):
    """Quantised top-k: :class:`Chunks` that keeps 224 of 4,096 elements, and is summed exactly.

    Top-k spends three quarters of its bytes on float32 values. For the bytes of ``TopK(ratio=0.01)``, this
    codec sends 5.5% of the elements, so each waits less in the residual. Every rank receives every payload,
    and from 5 ranks on, 1-bit sends less.
    """
