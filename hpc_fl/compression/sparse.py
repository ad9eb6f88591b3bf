"""Top-k and threshold sparsification, which send selected float32 values with their indices.

Top-k: Aji, Heafield: Sparse Communication for Distributed Gradient Descent, EMNLP 2017; Stich, Cordonnier,
Jaggi: Sparsified SGD with Memory, NeurIPS 2018. Threshold: Strom: Scalable Distributed DNN Training Using
Commodity GPU Cloud Computing, Interspeech 2015; Hsieh et al.: Gaia, NSDI 2017 (significance filter).
"""

from abc import abstractmethod
from dataclasses import dataclass, replace
from typing import Self

from torch import Tensor

from hpc_fl.compression.arrays import as_array, as_tensor, move_all_like, move_like
from hpc_fl.compression.backends import Array, backend_of
from hpc_fl.compression.codec import Buffer, Inputs, Kept
from hpc_fl.compression.indices import max_index_bytes, read_indices, write_indices
from hpc_fl.compression.limits import lengths_of
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading, require, require_values, validated_parts, validation_site
from hpc_fl.compression.sections import KernelCodec
from hpc_fl.compression.specs import ThresholdSpec, TopKSpec
from hpc_fl.errors import CodecError


class Sparse(KernelCodec):
    """The base class of codecs that send selected elements unrounded.

    Decoded + new residual = input + old residual holds exactly. The payload holds the values and then the
    indices, and its meta is (k, index coding).
    """

    @abstractmethod
    def most(self, n: int) -> int:
        """Return the largest number of elements that can be selected out of n."""

    @abstractmethod
    def select(self, inputs: Inputs) -> tuple[Array, Array, Kept]:
        """Select the elements to send, and write the others to ``inputs.c`` if it is given.

        Returns:
            The ascending int32 indices, their float32 values, and the state other than the residual.
        """

    def _section_bytes(self, n: int) -> int:
        # A value takes 4 bytes. An index takes fewer, since the gaps between ascending indices are small.
        k = self.most(n)
        return 4 * k + max_index_bytes(k, n)

    def _encode(self, inputs: Inputs) -> tuple[Payload, Kept]:
        indices, values, extra = self.select(inputs)
        return sparse_payload(self.id, inputs.g.size, indices, values), extra

    @classmethod
    def _read_section(cls, payload: Payload, like: Array) -> Reading:
        return sparse_reading(*sparse_parts(payload, like))


@dataclass(frozen=True)
class TopK(TopKSpec, Sparse):
    """Top-k sparsification, which sends the elements of largest magnitude. Ties go to the lower index.

    Use it with error feedback. That state holds the residual and, as ``hint``, the smallest selected
    magnitude of each segment, which saves the next call a pass over the buffer.

    Attributes:
        ratio: The fraction of elements to send, in (0, 1].
        k: The number of elements to send, instead of ``ratio``.
        segments: Lengths that sum to n. If given, ``ratio`` applies to each segment separately.
        schedule: An optional warm-up that lowers the fraction to ``ratio`` over the first rounds.

    Raises:
        CodecError: Unless exactly one of ``ratio`` and ``k`` is given, or if ``segments`` or ``schedule`` is
            used with ``k``.

    Example:
        >>> payload = TopK(ratio=0.01).encode(torch.randn(100_000))
    """

    keeps = ("residual", "hint")

    def at(self, round_: int, party_id: int) -> Self:
        if self.schedule is None or self.ratio is None:
            return self
        return replace(self, ratio=self.schedule.ratio(round_, self.ratio), schedule=None)

    def contraction(self, n: int) -> float | None:
        lengths = lengths_of(self.segments, n)
        # The k largest of n elements hold at least k/n of ||x||^2, so ||x - topk(x)||^2 <= (1 - k/n) ||x||^2.
        # Error feedback and CHOCO converge at a rate that this bound sets. The worst segment decides.
        return min((self.amount(length) / length for length in lengths if length), default=1.0)

    def most(self, n: int) -> int:
        return sum(map(self.amount, lengths_of(self.segments, n)))

    def encode_sum(self, x: Buffer, e: Buffer, spare: Tensor, hints: Kept) -> Payload:
        g = as_array(x, "update")
        old_hints = {name: move_like(as_array(hint, name), g) for name, hint in hints.items()}
        # Without an output c, the kernel only reads x + e. Gossip keeps a public copy and no residual.
        payload, new_hints = self._encode_on_device(Inputs(g, as_array(e, "second term"), kept=old_hints))
        hints |= new_hints
        return payload

    def select(self, inputs: Inputs) -> tuple[Array, Array, Kept]:
        g = inputs.g
        hints = inputs.kept.get("hint")
        backend = backend_of(g)
        lengths = lengths_of(self.segments, g.size)
        counts = list(map(self.amount, lengths))

        # All segments write into one pair of arrays, so that the payload needs no concatenation.
        indices = backend.empty(sum(counts), "int32")
        values = backend.empty(sum(counts), "float32")
        new_hints = backend.empty(len(counts), "float32")
        if hints is not None and hints.size != new_hints.size:
            raise CodecError(f"hint: {hints.size} segments kept, this codec has {new_hints.size}")

        start = slot_start = 0
        for segment, (length, k) in enumerate(zip(lengths, counts, strict=True)):
            part = slice(start, start + length)
            slot = slice(slot_start, slot_start + k)
            e, c = (None if whole is None else whole[part] for whole in (inputs.e, inputs.c))
            # The k-th magnitude changes little between calls. Starting from the last one, the kernel usually
            # collects few more than k candidates in the pass that adds the residual.
            hint = 0.0 if hints is None else hints[segment]
            new_hints[segment] = backend.add_topk(g[part], e, c, indices[slot], values[slot], hint)
            # The kernel counts from the start of its segment.
            if start:
                indices[slot] += start
            start = start + length
            slot_start = slot_start + k

        backend.check()
        return indices, values, {"hint": as_tensor(new_hints)}


@dataclass(frozen=True)
class Threshold(ThresholdSpec, Sparse):
    """Threshold sparsification, which sends every element whose magnitude exceeds ``eps``.

    Attributes:
        eps: The non-negative threshold. The number of elements sent varies from 0 to n.
    """

    def contraction(self, n: int) -> float | None:
        return None  # The error is bounded by eps per element, not relative to the input.

    def most(self, n: int) -> int:
        return n

    def select(self, inputs: Inputs) -> tuple[Array, Array, Kept]:
        # Reserve room for all n elements. Unused pages are never touched.
        backend = backend_of(inputs.g)
        n = inputs.g.size
        indices = backend.empty(n, "int32")
        values = backend.empty(n, "float32")
        k = backend.add_threshold(inputs.g, inputs.e, inputs.c, self.eps, indices, values)
        # A view would keep both arrays of n elements alive.
        return indices[:k].copy(), values[:k].copy(), {}


def sparse_payload(codec: int, n: int, indices: Array, values: Array) -> Payload:
    """Build the payload of ``values`` at ``indices`` in a buffer of n elements, with the id ``codec``."""
    coding, part = write_indices(indices, n)
    return Payload(codec, n, (values, part), (values.size, coding))


def sparse_parts(payload: Payload, like: Array) -> tuple[Array, Array]:
    """Validate a sparse payload, and return its ascending int32 indices and its values next to ``like``.

    Raises:
        WireError: If :func:`sparse_payload` cannot have produced the payload.
    """
    require(
        len(payload.meta) == 2 and len(payload.parts) == 2, payload, "a sparse payload has 2 meta, 2 parts"
    )
    k, coding = payload.meta
    # A payload comes from another rank, and an index outside the buffer would corrupt memory.
    site = validation_site(payload, like)
    values, part = validated_parts(payload, site, ("float32", k), (payload.parts[1].dtype, None))
    indices = read_indices(coding, part, k, payload)
    require_values(values, payload)
    indices, values = move_all_like([indices, values], like)
    return indices, values


def sparse_reading(indices: Array, values: Array) -> Reading:
    """Wrap validated indices and values in a Reading that scatter-adds them into an output buffer."""

    def add(weight: float, out: Array) -> None:
        backend_of(out).scatter_add(indices, values, weight, out)

    return Reading(add, indices=indices, values=values)
