"""Some elements as they are, and where they lie: the largest, or those that changed by more than a bound.

Top-k: Aji, Heafield: Sparse Communication for Distributed Gradient Descent, EMNLP 2017; Stich, Cordonnier,
Jaggi: Sparsified SGD with Memory, NeurIPS 2018. Threshold: Strom: Scalable Distributed DNN Training Using
Commodity GPU Cloud Computing, Interspeech 2015; Hsieh et al.: Gaia, NSDI 2017 (significance filter).
"""

from abc import abstractmethod
from dataclasses import dataclass, replace
from typing import Self

from torch import Tensor

from hpc_fl.backends import Array, backend_of
from hpc_fl.compression.arrays import all_brought, as_array, as_tensor, brought
from hpc_fl.compression.codec import Buffer, Codec, Inputs, Kept
from hpc_fl.compression.indices import most_bytes, read_indices, write_indices
from hpc_fl.compression.limits import lengths_of
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading, parts_of, require, require_values, validation_site
from hpc_fl.compression.specs import ThresholdSpec, TopKSpec
from hpc_fl.errors import CodecError


class Sparse(Codec):
    """A codec that sends some elements as they are: decoded + residual = input + old residual, exactly.

    Payload: values, index part; meta (k, coding of the indices).
    """

    @abstractmethod
    def most(self, n: int) -> int:
        """How many of n elements it takes at most."""

    @abstractmethod
    def select(self, inputs: Inputs) -> tuple[Array, Array, Kept]:
        """Chooses elements: indices (k,) int32, ascending, values (k,) float32, and what to keep besides the
        residual. The rest is written to ``inputs.c``, where there is one.
        """

    def nbytes(self, n: int) -> int:
        k = self.most(n)
        return 4 * k + most_bytes(k, n)

    def _encode(self, inputs: Inputs) -> tuple[Payload, Kept]:
        indices, values, extra = self.select(inputs)
        return sparse_payload(self.id, inputs.g.size, indices, values), extra

    @staticmethod
    def read(payload: Payload, like: Array) -> Reading:
        return reading_of(*sparse_parts(payload, like))


@dataclass(frozen=True)
class TopK(TopKSpec, Sparse):
    """``ratio`` of the elements, or ``k`` of them; ties go to the lower index.

    ``segments``: lengths that sum to n, so that the ratio holds for each of them alone; the whole buffer
    where None. ``schedule``: the ratio by round, with ``ratio`` as its last. Kept: the residual, and as
    ``hint`` the smallest magnitude taken in each segment, which saves the next call a pass.
    """

    keeps = ("residual", "hint")

    def at(self, round_: int, party_id: int) -> Self:
        if self.schedule is None or self.ratio is None:
            return self
        return replace(self, ratio=self.schedule.ratio(round_, self.ratio), schedule=None)

    def contraction(self, n: int) -> float | None:
        lengths = lengths_of(self.segments, n)
        return min((self.amount(length) / length for length in lengths if length), default=1.0)

    def most(self, n: int) -> int:
        return sum(map(self.amount, lengths_of(self.segments, n)))

    def encode_sum(self, x: Buffer, e: Buffer, spare: Tensor, hints: Kept) -> Payload:
        g = as_array(x, "update")
        known = {name: brought(as_array(hint, name), g) for name, hint in hints.items()}
        payload, found = self._encode_on_device(Inputs(g, as_array(e, "second term"), kept=known))
        hints |= found
        return payload

    def select(self, inputs: Inputs) -> tuple[Array, Array, Kept]:
        g, hints = inputs.g, inputs.kept.get("hint")
        backend, lengths = backend_of(g), lengths_of(self.segments, g.size)
        taken = list(map(self.amount, lengths))
        indices, values = backend.empty(sum(taken), "int32"), backend.empty(sum(taken), "float32")
        found = backend.empty(len(taken), "float32")
        if hints is not None and hints.size != found.size:
            raise CodecError(f"hint: {hints.size} segments kept, this codec has {found.size}")
        start = place = 0
        for s, (length, k) in enumerate(zip(lengths, taken, strict=True)):
            part, slot = slice(start, start + length), slice(place, place + k)
            second, rest = (None if whole is None else whole[part] for whole in (inputs.e, inputs.c))
            hint = 0.0 if hints is None else hints[s]
            found[s] = backend.add_topk(g[part], second, rest, indices[slot], values[slot], hint)
            if start:
                indices[slot] += start
            start, place = start + length, place + k
        backend.check()
        return indices, values, {"hint": as_tensor(found)}


@dataclass(frozen=True)
class Threshold(ThresholdSpec, Sparse):
    """Sends the elements of magnitude above ``eps``: any number of them, none or all."""

    def contraction(self, n: int) -> float | None:
        return None  # what stays back is bounded by eps an element, not by a share of the input

    def most(self, n: int) -> int:
        return n

    def select(self, inputs: Inputs) -> tuple[Array, Array, Kept]:
        # Room for all, of which the memory is taken as it is written.
        backend, n = backend_of(inputs.g), inputs.g.size
        indices, values = backend.empty(n, "int32"), backend.empty(n, "float32")
        k = backend.add_threshold(inputs.g, inputs.e, inputs.c, self.eps, indices, values)
        return indices[:k].copy(), values[:k].copy(), {}


def sparse_payload(codec: int, n: int, indices: Array, values: Array) -> Payload:
    """The payload, with the id of a sparse codec, of ``values`` (k,) at ``indices`` (k,) of n elements."""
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
    site = validation_site(payload, like)
    values, part = parts_of(payload, site, ("float32", k), (str(payload.parts[1].dtype), None))
    indices = read_indices(coding, part, k, payload)
    require_values(values, payload)
    indices, values = all_brought([indices, values], like)
    return indices, values


def reading_of(indices: Array, values: Array) -> Reading:
    """Wrap validated indices and values in a Reading that scatter-adds them into an output buffer."""

    def add(weight: float, out: Array) -> None:
        backend_of(out).scatter_add(indices, values, weight, out)

    return Reading(add, indices=indices)
