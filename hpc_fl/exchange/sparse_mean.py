"""The exchange that averages each element over the parties that sent it, and returns a sparse result."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from typing import NamedTuple

import numpy as np
from torch import Tensor

from hpc_fl.compression import Codec, Payload
from hpc_fl.compression.arrays import as_array, as_tensor, module_of, move_like
from hpc_fl.compression.backends import Array, backend_of, on_device
from hpc_fl.compression.reading import output_of, require_id
from hpc_fl.compression.sections import sections_of
from hpc_fl.exchange.message import Contribution
from hpc_fl.exchange.payloads import PayloadExchange, payload_of


class _Sums(NamedTuple):
    """At ascending ``indices``, the senders' weighted ``values`` and ``weights``, each summed."""

    indices: Array
    values: Array
    weights: Array

    def within(self, section: slice) -> _Sums:
        """Return the entries in a section, with int32 indices that count from its start."""
        inside = (self.indices >= section.start) & (self.indices < section.stop)
        indices = (self.indices[inside] - section.start).astype(np.int32)
        return _Sums(indices, self.values[inside], self.weights[inside])

    def plus(self, other: _Sums) -> _Sums:
        """Merge two sets of entries, adding the values and the weights at indices that both have."""
        backend = backend_of(self.values)
        room = self.indices.size + other.indices.size
        indices = backend.empty(room, "int32")
        values = backend.empty(room, "float32")
        weights = backend.empty(room, "float32")
        backend.merge_add(self.indices, self.values, other.indices, other.values, indices, values)
        k = backend.merge_add(self.indices, self.weights, other.indices, other.weights, indices, weights)
        return _Sums(indices[:k], values[:k], weights[:k])


@dataclass(eq=False)
class SparseMeanExchange(PayloadExchange):
    """Computes :class:`hpc_fl.exchange.robust.SendersMean` from the payloads' entries, without dense rows.

    The result has ``indices``. The exchange takes no aggregator, tracked buffers or transforms of the
    aggregate, because these need a dense result. See :class:`PayloadExchange` for the other arguments.
    """

    def workspace(self, name: str) -> Tensor:
        return self._buffers[name]

    def _combine(
        self, received: Sequence[tuple[int, Contribution]], weight: float
    ) -> tuple[Mapping[str, Tensor], Mapping[str, Tensor]]:
        values = {}
        indices = {}
        for place, (name, buffer) in enumerate(self._buffers.items()):
            with on_device(as_array(buffer)):
                entries = self._mean(received, place, name)
                indices[name], values[name] = (as_tensor(array).to(buffer.device) for array in entries)
        return values, indices

    def _mean(
        self, received: Sequence[tuple[int, Contribution]], place: int, name: str
    ) -> tuple[Array, Array]:
        """Return the indices and the values of the mean of every party's ``place``-th payload."""
        buffer = self._buffers[name]
        sent = []
        for rank, contribution in received:
            codec = self.encoders[name].codec.at(self._round, contribution.party_id)
            with payload_of(rank, contribution.party_id):
                indices, values = _entries(codec, contribution.payloads[place], buffer)
            if indices.size and contribution.weight > 0:
                weights = module_of(values).full(values.size, contribution.weight, np.float32)
                sent.append(_Sums(indices, values * np.float32(contribution.weight), weights))
        if not sent:
            return np.empty(0, np.int32), np.empty(0, np.float32)

        sums = _merged(sent, len(buffer))
        mean = sums.values
        mean /= sums.weights
        return _without_zeros(sums.indices, mean)


def _merged(terms: Sequence[_Sums], n: int) -> _Sums:
    """Add up terms with indices below n. Each section is merged on its own, because that takes int32."""
    sections = sections_of(n)
    if len(sections) == 1:
        return reduce(_Sums.plus, terms)
    merged = []
    for section in sections:
        sums = reduce(_Sums.plus, (term.within(section) for term in terms))
        merged.append(sums._replace(indices=sums.indices.astype(np.int64) + section.start))
    return _Sums(*map(module_of(merged[0].values).concatenate, zip(*merged, strict=True)))


def _entries(codec: Codec, payload: Payload, scratch: Tensor) -> tuple[Array, Array]:
    """Return the indices and the values of a payload's non-zero elements. It may overwrite ``scratch``."""
    require_id(payload, codec.id, codec.name)
    out = output_of(payload, scratch)
    reading = codec.read(payload, out)
    if reading.indices is not None and reading.values is not None:
        return _without_zeros(reading.indices, reading.values)
    codec.decode(payload, scratch)  # A user's codec need not list its entries.
    # ``out`` is an array over ``scratch``, and so holds the decoded values now.
    dense = move_like(out, out)
    [indices] = dense.nonzero()
    has_one_section = len(sections_of(out.size)) == 1
    return indices.astype(np.int32 if has_one_section else np.int64), dense[indices]


def _without_zeros(indices: Array, values: Array) -> tuple[Array, Array]:
    nonzero = values != 0
    return (indices, values) if nonzero.all() else (indices[nonzero], values[nonzero])
