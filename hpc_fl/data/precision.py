"""Serves float64 samples unrounded for a float64 model, and finds values that float32 cannot hold."""

from collections.abc import Iterator, Sequence
from copy import copy
from dataclasses import replace
from math import prod
from typing import Final, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from hpc_fl.data.batch import Batch
from hpc_fl.data.loading.reading import read_batch
from hpc_fl.data.loading.seeded import seeded
from hpc_fl.data.local import LocalData
from hpc_fl.data.source import ArraySource, BatchSource, ConcatSource, Dataset, Int64Array, Source, is_lazy
from hpc_fl.errors import DataError

_COMPARED_VALUES: Final = 1 << 18
_FEWEST_SAMPLES: Final = 8
"""Among fewer samples, the values of some column may lie close together by chance."""
_TOLERATED_ERROR: Final = 0.01
"""The rounding error of a feature, as a share of its range, beyond which the run is refused."""


def in_float64[SourceT: Source | None](source: SourceT, *, targets: bool = False) -> SourceT:
    """Return a source with these samples that does not round float64 inputs, nor such ``targets``."""
    if isinstance(source, ConcatSource):
        joined = copy(source)
        joined.parts = tuple(in_float64(part, targets=targets) for part in source.parts)
        return joined
    if not isinstance(source, ArraySource | BatchSource):
        return source
    exact = source.in_float64()
    return cast(SourceT, (exact.unrounded() or exact) if targets else exact)


def with_float64[Data: Dataset | LocalData](loaded: Data, targets: torch.dtype) -> Data:
    """Apply :func:`in_float64` to a copy of a run's data, whose ``targets`` get at most that precision."""

    def exact[SourceT: Source | None](source: SourceT) -> SourceT:
        return in_float64(source, targets=targets == torch.float64)

    if isinstance(loaded, Dataset):
        party_test = exact(loaded.party_test)
        return replace(loaded, train=exact(loaded.train), test=exact(loaded.test), party_test=party_test)
    assert isinstance(loaded, LocalData)
    if (named := loaded.named) is not None:
        exact_named = replace(named, open=lambda names: with_float64(named.open(names), targets))
        return replace(loaded, named=exact_named)
    parties = {
        name: replace(party, train=exact(party.train), held_out=exact(party.held_out))
        for name, party in loaded.parties.items()
    }
    return replace(loaded, parties=parties, test=exact(loaded.test))


class Blurred(NamedTuple):
    """Whether float32 blurs a column of the float64 inputs or targets, such as time stamps or energies."""

    inputs: bool = False
    targets: bool = False

    def problems(self, name: str, *, float64: bool) -> Iterator[str]:
        """Yield what the data set ``name`` loses. With ``float64``, the inputs are not rounded."""
        if self.inputs and not float64:
            yield (
                f"{name}: the float64 inputs are rounded to the model's precision, which erases the "
                "differences between some of them. Subtract each feature's mean, as data.prepare=auto does "
                "for a table, or build the model with .double()."
            )
        if self.targets:
            yield (
                f"{name}: the float64 targets are rounded to float32, which erases the differences between "
                "some of them. Subtract their mean and scale them to about 1, as data.prepare=auto does for "
                "a table, or build the model with .double()."
            )


def find_blurred(sources: Sequence[Source], *, only_as_loader: bool = False) -> Blurred:
    """Compare some samples of the sources with their rounded values.

    With ``only_as_loader``, the run reads nothing but a DataLoader's batches, in the user's own dtypes.
    """
    inputs = targets = False
    for batch in _unrounded_samples(sources, only_as_loader):
        inputs |= any(map(_is_blurred, replace(batch, targets=None).tensors()))
        targets |= batch.targets is not None and _is_blurred(batch.targets)
    return Blurred(inputs, targets)


def _unrounded_samples(sources: Sequence[Source], only_as_loader: bool) -> Iterator[Batch]:
    """Yield evenly spaced samples, with their float64 values as they are.

    Every source of float64 arrays gives a batch. Of the sources that decode their samples, which is slow,
    only the first with float64 values does.
    """
    has_decoded = False
    for source in sources:
        if isinstance(source, ConcatSource):
            yield from _unrounded_samples(source.parts, only_as_loader)
        elif only_as_loader and not (isinstance(source, ArraySource) and source.given is None):
            continue
        elif isinstance(source, ArraySource) and not is_lazy(source) and (arrays := source.unrounded()):
            count = max(_FEWEST_SAMPLES, _COMPARED_VALUES // max(1, prod(source.shape)))
            yield read_batch(arrays, _spaced(source, count))
        elif isinstance(source, BatchSource) and not (has_decoded or source.sequential):
            if (exact := source.unrounded()) is None:
                continue
            has_decoded = True
            try:
                with seeded(0):
                    batch = exact.peek(_spaced(source, _FEWEST_SAMPLES))
            except DataError:  # Training reports a bad sample, along with its party.
                continue
            yield batch


def _spaced(source: Source, count: int) -> Int64Array:
    return np.linspace(0, len(source) - 1, min(count, len(source))).astype(np.int64)


def _is_blurred(values: Tensor) -> bool:
    """Return whether rounding ``values`` (rows, ...) to float32 loses much of a column's variation."""
    if values.dtype is not torch.float64 or values.layout != torch.strided or values.is_nested:
        return False
    if not values.dim() or not values.numel() or len(values) < _FEWEST_SAMPLES:
        return False

    # For each column, the range of its values and the largest rounding error, which counts at most as that
    # range. Values that are not finite are reported elsewhere.
    extent = (values.amax(0) - values.amin(0)).nan_to_num(posinf=0.0)
    lost = (values.float() - values).abs().amax(0).minimum(extent)
    # A column that is constant except for noise, such as a field's boundary, loses nothing that matters.
    negligible = torch.finfo(torch.float32).eps * extent.max()
    is_blurred = (lost > _TOLERATED_ERROR * extent) & (lost > negligible)
    if not is_blurred.any():
        return False

    # A column is also harmless if others of its magnitude vary by far more. An example is the nearly constant
    # end of a temperature profile in kelvin.
    magnitude = values.abs().amax(0).nan_to_num(posinf=0.0).flatten()
    sorted_magnitude, order = magnitude.sort()
    # For each column, find the widest extent among all columns of at least half its magnitude.
    # widest_from[i] is the maximum over the sorted columns from i on.
    widest_from = extent.flatten()[order].flip(0).cummax(0).values.flip(0)
    widest_of_kind = widest_from[torch.searchsorted(sorted_magnitude, magnitude / 2)]
    return bool((is_blurred.flatten() & (lost.flatten() > _TOLERATED_ERROR * widest_of_kind)).any())
