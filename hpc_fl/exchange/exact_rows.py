"""Sends chosen tensors and the padding rows of embeddings as float32, beside the codec.

They are taken from an update after its transforms, so they do not bypass clipping.

A rotation spreads a block's error over all its elements, so the global model has a little noise in rows that
no party trains. A model that pools over its padding multiplies that noise by the padding's length, and can
diverge. The rows are sent, and not just reset, because an output layer may share and train them.
"""

from collections.abc import Container, Mapping, Sequence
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
    """The elements that are sent exactly.

    Attributes:
        names: The buffers that have such elements.
        ranges: The elements in each of these buffers.
        hidden: The ranges in which the codec gets zeros, so that they do not affect their neighbours' scale
            or selection. Padding rows are not among them, which keeps the results of stored runs.
    """

    names: Sequence[str] = ()
    ranges: Sequence[slice] = ()
    hidden: Sequence[slice] = ()

    @classmethod
    def of(
        cls,
        segments: Sequence[Segment],
        names: Sequence[str],
        exact: Container[str],
        padding: Mapping[str, int],
    ) -> Self:
        """Locate the ``exact`` parameters and the ``padding`` row of others among consecutive segments."""
        tensors = []
        rows = []
        for segment in segments:
            start = segment.start - segments[0].start
            if segment.name in exact and segment.stop > segment.start:
                tensors.append(slice(start, segment.stop - segments[0].start))
            elif segment.name in padding:
                # An embedding is (rows, width), and ``padding`` gives the number of its padding row.
                start += padding[segment.name] * segment.shape[1]
                rows.append(slice(start, start + segment.shape[1]))
        return cls(names, tensors + rows, tensors)

    def layouts(self, others: Mapping[str, DeviceLayout]) -> dict[str, DeviceLayout]:
        """Return the layouts of the ``others`` buffers, and that of the rows if there are any."""
        parts = [others[name][span] for name in self.names for span in self.ranges]
        return {**others, EXACT_ROWS: reduce(add, parts)} if parts else dict(others)

    def added_to(self, buffers: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the parties' ``buffers`` (B, length), and a copy of their rows as one more."""
        return {**buffers, EXACT_ROWS: concatenate(self._views(buffers))}

    def hide(self, buffers: Mapping[str, Tensor]) -> None:
        """Zero the ``hidden`` ranges of ``buffers`` (length,), which :meth:`written_back` fills again."""
        for name in self.names:
            for span in self.hidden:
                buffers[name][span].zero_()

    def written_back(self, buffers: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Overwrite the rows of ``buffers`` (length,) with the exact ones, and drop that buffer."""
        start = 0
        for view in self._views(buffers):
            view.copy_(buffers[EXACT_ROWS][start : start + len(view)])
            start += len(view)
        return {name: buffer for name, buffer in buffers.items() if name != EXACT_ROWS}

    def _views(self, buffers: Mapping[str, Tensor]) -> list[Tensor]:
        return [buffers[name][..., span] for name in self.names for span in self.ranges]
