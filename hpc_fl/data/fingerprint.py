"""Fingerprints of data sets, with which ranks or sites check that their data are consistent."""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, Final
from zlib import crc32

import numpy as np

from hpc_fl.data.source import Array, Dataset, Int64Array, Source
from hpc_fl.errors import few

_SAMPLES: Final = 8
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
        return sizes | {"checksum of the held-out labels": _checksum(dataset.test.labels)}
    return {**sizes, **content(dataset.train, "training"), **content(dataset.test, "held-out")}


def layout(source: Source) -> Fingerprint:
    """Return the shapes, dtypes and vocabulary that all samples must share to train one model."""
    x, y = source.rows(np.empty(0, np.int64))
    return {
        "shape of x": list(source.shape),
        "type of x": str(x.dtype),
        "shape of y": list(y.shape[1:]),
        "type of y": str(y.dtype),
        "vocabulary": getattr(source, "vocabulary", "none known"),
    }


def content(source: Source, which: str) -> Fingerprint:
    """Return label and group checksums and a few rows' mean squares, keyed by the split ``which``."""
    x, y = _some_rows(source)
    return {
        f"checksum of the {which} labels": _checksum(source.labels),
        f"checksum of the {which} groups": _checksum(source.groups),
        f"mean squares of x in some {which} samples": _mean_squares(x),
        f"mean squares of y in some {which} samples": _mean_squares(y),
    }


def digest(source: Source) -> str:
    """Return a hash of a few samples, which shows whether two parties hold the same ones."""
    return blake2b(b"".join(part.tobytes() for part in _some_rows(source)), digest_size=16).hexdigest()


def disagreement(facts: Mapping[str, Fingerprint]) -> str:
    """Describe the first entry on which the fingerprints differ, or return "" if all agree.

    ``facts`` maps each owner, such as "rank 3", to its fingerprint. All fingerprints have the same keys.
    """
    for key in next(iter(facts.values()), {}):
        values = {who: found[key] for who, found in facts.items()}
        first = next(iter(values.values()))
        if not all(_same(first, value) for value in values.values()):
            found: dict[str, str] = {}
            for who, value in values.items():
                found.setdefault(_format_value(value), who)  # each value once, with the first who has it
            return f"{key}: {few([f'{text} at {who}' for text, who in found.items()], 4)}"
    return ""


def _some_rows(source: Source) -> tuple[Array, Array]:
    return source.rows(np.linspace(0, len(source) - 1, min(_SAMPLES, len(source))).astype(np.int64))


def _same(one: Any, other: Any) -> bool:
    if isinstance(one, list) and isinstance(other, list) and len(one) == len(other):
        return bool(np.allclose(one, other, rtol=_ROUNDING, equal_nan=True))
    return bool(one == other)


def _format_value(value: Any) -> str:
    return f"({', '.join(f'{part:.6g}' for part in value)})" if isinstance(value, list) else str(value)


def _checksum(labels: Int64Array | None) -> str:
    return "none" if labels is None else f"{crc32(np.ascontiguousarray(labels).data):08x}"


def _mean_squares(rows: Array) -> list[float]:
    flat = rows.reshape(len(rows), -1).astype(np.float64)
    means: list[float] = np.square(flat).mean(axis=1).tolist()
    return means
