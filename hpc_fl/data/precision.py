"""Serves float64 inputs unrounded for a float64 model, and finds inputs that float32 cannot hold."""

from copy import copy
from dataclasses import replace
from math import prod
from typing import Final, TypeVar, cast

import numpy as np

from hpc_fl.data.local import LocalData
from hpc_fl.data.source import ArraySource, BatchSource, ConcatSource, Dataset, Source, is_lazy

_Data = TypeVar("_Data", bound=Dataset | LocalData)
_Source = TypeVar("_Source", bound=Source | None)

_COMPARED_VALUES: Final = 1 << 18
_TOLERATED_ERROR: Final = 0.01
"""The rounding error of a feature, as a share of its range, beyond which the run warns."""


def in_float64(source: _Source) -> _Source:
    """Return a source with the samples of ``source`` that does not round float64 inputs."""
    if isinstance(source, ConcatSource):
        joined = copy(source)
        joined.parts = tuple(map(in_float64, source.parts))
        return joined
    return cast(_Source, source.in_float64()) if isinstance(source, ArraySource | BatchSource) else source


def with_float64_inputs(made: _Data) -> _Data:
    """Apply :func:`in_float64` to all sources of a run's data. ``made`` is not changed."""
    if isinstance(made, Dataset):
        train, test, party_test = in_float64(made.train), in_float64(made.test), in_float64(made.party_test)
        return replace(made, train=train, test=test, party_test=party_test)
    assert isinstance(made, LocalData)
    if (named := made.named) is not None:
        return replace(made, named=replace(named, open=lambda names: with_float64_inputs(named.open(names))))
    parties = {
        name: replace(party, train=in_float64(party.train), held_out=in_float64(party.held_out))
        for name, party in made.parties.items()
    }
    return replace(made, parties=parties, test=in_float64(made.test))


def rounding_warnings(made: Dataset | LocalData) -> tuple[str, ...]:
    """Return a warning if float32 blurs a feature of float64 arrays, as it does time stamps."""
    sources = [made.train] if isinstance(made, Dataset) else [one.train for one in made.parties.values()]
    if not any(_is_blurred(source) for source in sources if not is_lazy(source) and len(source)):
        return ()
    return (
        f"warning: {made.name}: the float64 inputs are rounded to the model's precision, which erases the "
        "differences between some of them. Subtract each feature's mean, or build the model with .double().",
    )


def _is_blurred(source: Source) -> bool:
    exact = in_float64(source)
    if exact.rows(np.empty(0, np.int64))[0].dtype != np.float64:
        return False
    count = min(len(source), max(2, _COMPARED_VALUES // max(1, prod(source.shape))))
    rows = np.linspace(0, len(source) - 1, count).astype(np.int64)
    values = exact.rows(rows)[0]
    with np.errstate(invalid="ignore"):  # Values that are not finite are reported elsewhere.
        error, extent = np.abs(source.rows(rows)[0] - values).max(0), np.ptp(values, axis=0)
    return bool(((extent > 0) & (error > _TOLERATED_ERROR * extent)).any())
