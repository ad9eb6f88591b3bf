"""Sends the padding rows of embeddings as float32, beside a codec that would disturb them.

A rotation spreads a block's error over all its elements, so the global model has a little noise in rows that
no party trains. A model that pools over its padding multiplies that noise by the padding's length, and can
diverge. The rows are sent, and not just reset, because an output layer may share and train them.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from operator import add
from typing import Final, Self

from torch import Tensor

from hpc_fl.core.flat import Segment
from hpc_fl.core.multidevice import DeviceLayout, concatenate

EXACT_ROWS: Final = "exact_rows"
"""The name of the buffer that holds those rows."""


@dataclass(frozen=True)
class ExactRows:
    """The ``ranges`` of elements that are sent exactly, in each buffer that has one of these ``names``."""

    names: Sequence[str] = ()
    ranges: Sequence[slice] = ()

    @classmethod
    def of(cls, segments: Sequence[Segment], names: Sequence[str], padding: Mapping[str, int]) -> Self:
        """Locate the ``padding`` rows, which are given by parameter name, among consecutive ``segments``."""
        ranges = []
        for segment in segments:
            if segment.name in padding:
                start = segment.start - segments[0].start + padding[segment.name] * segment.shape[1]
                ranges.append(slice(start, start + segment.shape[1]))
        return cls(names, ranges)

    def layouts(self, others: Mapping[str, DeviceLayout]) -> dict[str, DeviceLayout]:
        """Return the layouts of the ``others`` buffers, and that of the rows if there are any."""
        parts = [others[name][one] for name in self.names for one in self.ranges]
        return {**others, EXACT_ROWS: reduce(add, parts)} if parts else dict(others)

    def added_to(self, buffers: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the parties' ``buffers`` (B, length), and a copy of their rows as one more."""
        return {**buffers, EXACT_ROWS: concatenate(self._views(buffers))}

    def written_back(self, buffers: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Overwrite the rows of the aggregated ``buffers`` with the exact ones, and drop that buffer."""
        start = 0
        for view in self._views(buffers):
            view.copy_(buffers[EXACT_ROWS][start : start + len(view)])
            start += len(view)
        return {name: buffer for name, buffer in buffers.items() if name != EXACT_ROWS}

    def _views(self, buffers: Mapping[str, Tensor]) -> list[Tensor]:
        return [buffers[name][..., one] for name in self.names for one in self.ranges]
