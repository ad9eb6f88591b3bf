"""Reads a partition that a JSON file spells out, such as that of a paper."""

import json
from collections import Counter
from pathlib import Path
from typing import Any, Final

import numpy as np

from hpc_fl.data.partition import Partition
from hpc_fl.data.splits.rows import SlicedRows
from hpc_fl.errors import DataError

_FORMS: Final = 'Expected {"north": [0, 2], "south": [1, 3]} or [[0, 2], [1, 3]].'


def read_partition(path: Path, samples: int) -> Partition:
    """Read each party's indices into the training samples. The parties' ids follow the file's order.

    Args:
        path: A JSON file with an object from names to lists of indices, or with a list of such lists.
        samples: The number of training samples.

    Raises:
        DataError: If the file is missing or has another form, a party is empty, or an index is out of range.
    """
    content = _load(path)
    # An object has been parsed as a tuple of pairs, because a dictionary would hide a repeated name.
    has_names = isinstance(content, tuple)
    if not isinstance(content, tuple | list) or not content:
        raise DataError(f"partition.path: {path} has no parties. {_FORMS}")
    parties = content if has_names else list(enumerate(content))
    for name, uses in Counter(name for name, _ in parties).items():
        if uses > 1:
            raise DataError(
                f"partition.path: {path} has party {name!r} {uses} times. Give each its own name."
            )
    for name, indices in parties:
        _check_indices(f"partition.path: party {name!r} of {path}", indices, samples)

    order = np.concatenate([np.array(indices, np.int64) for _, indices in parties])
    sizes = np.array([len(indices) for _, indices in parties])
    names = tuple(str(name) for name, _ in parties) if has_names else ()
    return Partition(SlicedRows.of(order, sizes), names=names)


def describe_coverage(partition: Partition, samples: int) -> str:
    """Say how many of the ``samples`` are in several parties or in none, and whether a party repeats any."""
    owners = np.zeros(samples, np.int64)
    for rows in partition.rows:
        owners[np.unique(rows)] += 1
    text = f"{np.sum(owners > 1):,} samples in several parties, {np.sum(owners == 0):,} in none"
    repeats = partition.sizes.sum() - owners.sum()
    return f"{text}, {repeats:,} repeated within a party" if repeats else text


def _load(path: Path) -> Any:
    try:
        return json.loads(path.read_bytes(), object_pairs_hook=tuple)
    except OSError as error:
        raise DataError(
            f"partition.path: {path.absolute()} cannot be read ({error.strerror}). Every rank needs the file."
        ) from error
    except (ValueError, RecursionError) as error:
        raise DataError(f"partition.path: {path} is not JSON ({error}). {_FORMS}") from error


def _check_indices(party: str, indices: Any, samples: int) -> None:
    if not isinstance(indices, list):
        raise DataError(f"{party} is not a list of indices. {_FORMS}")
    if not indices:
        raise DataError(f"{party} has no samples. Give it some, or remove it.")
    for index in indices:
        if type(index) is not int:  # This also refuses true and false.
            raise DataError(f"{party} has {index!r:.40}, which is not an integer. {_FORMS}")
        if not 0 <= index < samples:
            raise DataError(
                f"{party} has the index {index}, but the data have {samples:,} training samples. Number them "
                f"from 0 to {samples - 1}, without the test samples."
            )
