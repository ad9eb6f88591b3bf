"""Tells one validation set that all parties have from a set for each party, and averages their metrics."""

import warnings
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from hashlib import blake2b
from itertools import chain
from math import isnan
from numbers import Real
from typing import Any

import numpy as np
import torch
from torch import distributed as dist

from hpc_fl.core.slots import as_bytes
from hpc_fl.integrations.parties import of_all_ranks


@contextmanager
def fixed_seed() -> Iterator[None]:
    """Draw the same random numbers on every rank's CPU, without using up those of the training."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        yield


def party_digest(batches: Iterable[Any], inside: dist.ProcessGroup) -> bytes:
    """Return one hash of the batches of a party's ranks (collective in the party)."""
    rank_hash = blake2b()
    with fixed_seed():  # A collator may mask tokens at random.
        try:
            for part in chain.from_iterable(map(_contents, batches)):
                rank_hash.update(part)
        except Exception:  # What cannot be compared counts as the party's own, so that no row is skipped.
            rank_hash.update(str(dist.get_rank()).encode())
    return blake2b(b"".join(of_all_ranks(rank_hash.digest(), inside))).digest()


def mean_by_rows(metrics: Mapping[str, Any], rows: int) -> dict[str, float]:
    """Return each number's mean over the ranks that have it, weighted by their ``rows`` (collective).

    Other values, such as decoded samples, are not sent. A metric that is NaN on only some ranks, as an AUROC
    is for one class, is the mean of the others. A NaN loss is a fault, and stays.
    """
    numbers = {name: value for name, value in metrics.items() if rows and isinstance(value, Real)}
    weighted: dict[str, list[tuple[Any, int]]] = {}
    for rank_numbers, rank_rows in of_all_ranks((numbers, rows)):
        for name, value in rank_numbers.items():
            weighted.setdefault(name, []).append((value, rank_rows))

    means = {}
    for name, pairs in weighted.items():
        defined = [(value, rank_rows) for value, rank_rows in pairs if not isnan(value)]
        skips_nan = bool(defined) and not name.endswith("loss")
        if skips_nan and isnan(numbers.get(name, 0)):
            message = f"This party's metric {name!r} is NaN, so it is left out of the mean over the parties."
            warnings.warn(message, RuntimeWarning, stacklevel=2)
        values, weights = zip(*(defined if skips_nan else pairs), strict=True)
        is_equal = len(set(values)) == 1  # Such a value keeps its bits and its type.
        means[name] = values[0] if is_equal else float(np.average(values, weights=weights))
    return means


def _contents(value: Any) -> Iterator[bytes]:
    if isinstance(value, torch.Tensor):
        yield as_bytes(value.detach().cpu().to_dense()).numpy().tobytes()
    elif isinstance(value, np.ndarray):
        yield value.tobytes()
    elif isinstance(value, Mapping | list | tuple):
        items = value.values() if isinstance(value, Mapping) else value
        for item in items:
            yield from _contents(item)
    elif isinstance(value, str | bytes | int | float | None):
        yield repr(value).encode()
    else:
        raise TypeError(type(value))
