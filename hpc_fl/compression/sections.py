"""The encoding of buffers that are too long for the kernels' int32 indices, in sections.

The payload of such a buffer joins those of its sections::

    parts   the parts of each section in turn
    meta    for each section: its number of parts, its number of meta, and its meta
"""

from abc import abstractmethod
from collections.abc import Callable
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import Any

from hpc_fl.compression.arrays import as_tensor, module_of
from hpc_fl.compression.backends import Array, on_device, signature
from hpc_fl.compression.codec import Codec, Inputs, Kept
from hpc_fl.compression.limits import lengths_of
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading, require
from hpc_fl.compression.specs import ChainSpec, SparsitySpec, Spec


def sections_of(n: int) -> list[slice]:
    """Cut n elements into the fewest sections of about equal length that int32 indices can address."""
    count = max(1, -(-n // signature.MAX_N))
    return [slice(n * number // count, n * (number + 1) // count) for number in range(count)]


def codec_for[S: Spec](codec: S, start: int, stop: int, n: int) -> S:
    """Return the codec for a range of n elements, with its share of ``k`` and its part of ``segments``.

    Raises:
        CodecError: If ``k`` or ``segments`` do not fit n elements.
    """
    options: Any = codec
    if stop - start == n:
        return codec
    if isinstance(codec, ChainSpec):
        options = replace(options, sparsifier=codec_for(codec.sparsifier, start, stop, n))
    elif isinstance(codec, SparsitySpec) and codec.k:
        k = codec.amount(n)
        # The shares of consecutive ranges add up to k. A range gets at least 1, because without any share it
        # would keep its residual for ever.
        options = replace(options, k=min(stop - start, max(1, k * stop // n - k * start // n)))
    elif getattr(codec, "segments", None):
        # Cut the segments at the ends of the range, and drop those that lie outside it.
        ends = accumulate(lengths_of(options.segments, n), initial=0)
        clipped_ends = sorted({min(max(end, start), stop) for end in ends})
        lengths = tuple(last - first for first, last in pairwise(clipped_ends))
        options = replace(options, segments=lengths or (0,))
    fitted: S = options
    return fitted


class KernelCodec(Codec):
    """The base class of the built-in codecs that use int32 indices. A subclass handles one section."""

    @abstractmethod
    def _section_bytes(self, n: int) -> int:
        """Return :meth:`Codec.nbytes` for a section."""

    @classmethod
    @abstractmethod
    def _read_section(cls, payload: Payload, like: Array) -> Reading:
        """Return :meth:`Codec.read` for a section."""

    def nbytes(self, n: int) -> int:
        if n <= signature.MAX_N:
            return self._section_bytes(n)
        return sum(
            codec_for(self, section.start, section.stop, n).nbytes(section.stop - section.start)
            for section in sections_of(n)
        )

    def _encode_on_device(self, inputs: Inputs) -> tuple[Payload, Kept]:
        with on_device(inputs.g):
            if inputs.g.size <= signature.MAX_N:
                return self._encode(inputs)
            return self._encode_sections(inputs)

    def _encode_sections(self, inputs: Inputs) -> tuple[Payload, Kept]:
        """Encode each section. The error-feedback state is only the residual, which is never lazy."""
        n = inputs.g.size
        parts = list[Array]()
        meta = list[int]()
        for section in sections_of(n):
            codec = codec_for(self, section.start, section.stop, n)
            e, c = (None if whole is None else whole[section] for whole in (inputs.e, inputs.c))
            payload, extra_state = codec._encode(Inputs(inputs.g[section], e, c))
            if c is not None:  # Forming a residual clears its scales, which the payload shares.
                copies = {name: tensor.clone() for name, tensor in extra_state.items()}
                codec.form_residual({"residual": as_tensor(c), **copies})
            parts += payload.parts
            meta += len(payload.parts), len(payload.meta), *payload.meta
        return Payload(self.id, n, tuple(parts), tuple(meta)), {}

    @classmethod
    def read(cls, payload: Payload, like: Array) -> Reading:
        return cls._read_sections(cls._read_section, payload, like)

    @staticmethod
    def _read_sections(read: Callable[[Payload, Array], Reading], payload: Payload, like: Array) -> Reading:
        """Apply ``read`` to each section of a payload, and join the results."""
        if payload.n <= signature.MAX_N:
            return read(payload, like)
        readings = [(section, read(piece, like[section])) for section, piece in _split(payload)]

        def add(weight: float, out: Array) -> None:
            for section, reading in readings:
                reading.add(weight, out[section])

        def write(out: Array) -> None:
            for section, reading in readings:
                reading.into(out[section])

        indices = [
            reading.indices.astype("int64") + section.start
            for section, reading in readings
            if reading.indices is not None
        ]
        if not indices:
            return Reading(add, write)
        join = module_of(like).concatenate
        return Reading(add, write, join(indices), values=join([reading.values for _, reading in readings]))


def _split(payload: Payload) -> list[tuple[slice, Payload]]:
    """Return the range and the payload of each section, or raise WireError if the meta do not list them."""
    parts = payload.parts
    meta = payload.meta
    pieces = []
    require(payload.n <= len(meta) * signature.MAX_N, payload, "its meta list too few sections")
    for section in sections_of(payload.n):
        # A section's meta starts with its number of parts and its number of further meta.
        complete = len(meta) >= 2 and meta[0] <= len(parts) and meta[1] <= len(meta) - 2
        require(complete, payload, f"the section from element {section.start} is incomplete")

        part_count = meta[0]
        meta_end = 2 + meta[1]
        piece = Payload(payload.codec, section.stop - section.start, parts[:part_count], meta[2:meta_end])
        pieces.append((section, piece))
        parts = parts[part_count:]
        meta = meta[meta_end:]
    require(not parts and not meta, payload, "some parts or meta belong to no section")
    return pieces
