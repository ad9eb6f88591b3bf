"""Fingerprints of data sets, with which ranks or sites check that their data are consistent."""

from collections.abc import Mapping
from hashlib import blake2b
from math import prod
from typing import Any, Final
from zlib import crc32

import numpy as np

from hpc_fl.data.source import Array, BatchSource, Dataset, Int64Array, Source, is_lazy
from hpc_fl.errors import DataError, few

ANY: Final = "any"
"""An entry that agrees with every value, because the samples have no fixed one."""
_SAMPLES: Final = 8
_DECODED_SAMPLES: Final = 4
_HASHED_NUMBERS: Final = 4 << 20
_ROUNDING: Final = 1e-4
"""The relative tolerance of comparisons, because machines may round differently when standardising."""

Fingerprint = Mapping[str, Any]


def fingerprint(dataset: Dataset, *, private: bool = False) -> Fingerprint:
    """Return JSON metadata on which two copies of a data set agree.

    This reads the labels, which a partition needs anyway, and a few rows, so it is cheap at any size.

    Args:
        dataset: The data set.
        private: Omit all that is computed from training samples or from single test samples. A checksum
            would let someone who knows the other labels find one sample's label.
    """
    sizes = {
        "training samples": len(dataset.train),
        "held-out samples": len(dataset.test),
        "classes": dataset.classes,
        **layout(dataset.train),
    }
    if private:
        return sizes | {"checksum of the held-out labels": checksum(dataset.test.labels)}
    return {**sizes, **content(dataset.train, "training"), **content(dataset.test, "held-out")}


def layout(source: Source) -> Fingerprint:
    """Return the shapes, dtypes and vocabulary that all samples must share to train one model."""
    x, y = source.rows(np.empty(0, np.int64))
    if isinstance(source, BatchSource):  # Sizes may vary, and one sample's length may be private.
        varying = dict.fromkeys(("shape of x", "type of x", "shape of y"), ANY)
        if source.collated_apart:
            return varying
        return varying | {"type of y": str(y.dtype), "form of a batch": source.form()}
    return {
        "shape of x": list(source.shape),
        "type of x": str(x.dtype),
        "shape of y": list(y.shape[1:]),
        "type of y": str(y.dtype),
        "vocabulary": getattr(source, "vocabulary", "none known"),
    }


def content(source: Source, split_name: str) -> Fingerprint:
    """Return label and group checksums and a few rows' mean squares, keyed by the split ``split_name``.

    Rows with random augmentation are compared under a fixed seed, or not at all if that does not fix them.
    """
    entries: dict[str, Any] = {
        f"checksum of the {split_name} labels": checksum(source.labels),
        f"checksum of the {split_name} groups": checksum(source.groups),
    }

    # The rows are read under seed 0. If seed 1 gives the same values, they are not random. If only seed 0
    # does, they are augmented reproducibly.
    rows = _some_rows(source)
    is_fixed = _repeats(source, rows, seed=1)
    for part, name in enumerate("xy"):
        mean_squares = _mean_squares(rows[part]) if is_fixed else ANY
        entries[f"mean squares of {name} in some {split_name} samples"] = mean_squares
    if not is_fixed and _repeats(source, rows, seed=0):
        entries[f"mean squares of x in some augmented {split_name} samples"] = _mean_squares(rows[0])
    return entries


def rounded_content(source: Source) -> Fingerprint:
    """Return :func:`content` with rounded numbers, for a comparison that has no tolerance."""
    return {
        key: [f"{number:.3e}" for number in value] if isinstance(value, list) else value
        for key, value in content(source, "held-out").items()
    }


def digest(source: Source) -> str | None:
    """Return a hash that shows whether two parties hold the same samples, or None if the samples vary.

    It covers all samples that are in memory, up to 16 MB, and a few of those that are read on demand. Anyone
    who sees the hash can test guesses of the samples, so it must not be sent.
    """
    if is_lazy(source):
        rows = _some_rows(source)
        if not _repeats(source, rows, seed=1):
            return None
    else:
        most = max(_SAMPLES, _HASHED_NUMBERS // max(1, prod(source.shape)))
        rows = source.rows(np.linspace(0, len(source) - 1, min(most, len(source))).round().astype(np.int64))
    return blake2b(b"".join(part.tobytes() for part in rows), digest_size=16).hexdigest()


def disagreement(facts: Mapping[str, Fingerprint]) -> str:
    """Describe the first entry on which the fingerprints differ, or return "" if all agree.

    ``facts`` maps each owner, such as "rank 3", to its fingerprint. Entries that are missing or ``ANY``
    are not compared.
    """
    for key in dict.fromkeys(key for entries in facts.values() for key in entries):
        values = {owner: entries[key] for owner, entries in facts.items() if entries.get(key, ANY) != ANY}
        first = next(iter(values.values()), None)
        if not all(_same(first, value) for value in values.values()):
            first_owner_by_text: dict[str, str] = {}
            for owner, value in values.items():
                first_owner_by_text.setdefault(_format_value(value), owner)
            variants = [f"{text} at {owner}" for text, owner in first_owner_by_text.items()]
            return f"{key}: {few(variants, 4)}"
    return ""


def _some_rows(source: Source, seed: int = 0) -> tuple[Array, ...]:
    """Return (x, y) of a few evenly spaced rows, or nothing if the user's code cannot read them."""
    most = _DECODED_SAMPLES if isinstance(source, BatchSource) else _SAMPLES
    rows = np.linspace(0, len(source) - 1, min(most, len(source))).astype(np.int64)
    if not is_lazy(source):
        return source.rows(rows)
    from hpc_fl.data.loading.reading import read_batch  # These import torch.
    from hpc_fl.data.loading.seeded import seeded

    try:
        with seeded(seed):
            batch = source.peek(rows) if isinstance(source, BatchSource) else read_batch(source, rows)
    except DataError:  # Training reports the sample, along with its party.
        return ()
    if not isinstance(source, BatchSource):
        return tuple(tensor.numpy().copy() for tensor in batch.tensors())
    # Collated tensors need not have a row per sample, so the whole batch counts as one row. The leading
    # zero stands in for missing targets.
    tensors = [tensor.real if tensor.is_complex() else tensor for tensor in batch.tensors()]
    parts = [np.zeros(1), *(tensor.detach().cpu().double().numpy().ravel() for tensor in tensors)]
    targets = parts[0] if batch.targets is None else parts[-1]
    return np.concatenate(parts)[None], targets[None]


def _repeats(source: Source, rows: tuple[Array, ...], *, seed: int) -> bool:
    """Return whether reading the ``rows`` of :func:`_some_rows` again under ``seed`` gives equal values."""
    if not rows or not is_lazy(source):
        return bool(rows)
    return [part.tobytes() for part in rows] == [part.tobytes() for part in _some_rows(source, seed)]


def _same(first: Any, second: Any) -> bool:
    if isinstance(first, list) and isinstance(second, list) and len(first) == len(second):
        return bool(np.allclose(first, second, rtol=_ROUNDING, equal_nan=True))
    return bool(first == second)


def _format_value(value: Any) -> str:
    return f"({', '.join(f'{part:.6g}' for part in value)})" if isinstance(value, list) else str(value)


def checksum(labels: Int64Array | None) -> str:
    """Return the CRC-32 of integers as text."""
    return "none" if labels is None else f"{crc32(np.ascontiguousarray(labels).data):08x}"


def _mean_squares(rows: Array) -> list[float]:
    flat = rows.reshape(len(rows), -1).astype(np.float64)
    means: list[float] = np.square(flat).mean(axis=1).tolist()
    return means
