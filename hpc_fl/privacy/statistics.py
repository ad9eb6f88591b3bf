"""Sums of statistics over the ranks, such as counts, moments and histograms, with or without masks."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from hpc_fl.collectives.dense.algorithm import dense_bytes
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.privacy.packages import require_packages

if TYPE_CHECKING:
    from hpc_fl.privacy.masked_allreduce import MaskedAllreduce

StatisticsSum: TypeAlias = Callable[[NDArray[Any]], NDArray[Any]]
"""Returns the sum of an array over the ranks (collective)."""

# A level is a magnitude in one byte: level L bounds a number by 2^(8 L - 1000).
_BITS_PER_LEVEL: Final = 8
_LOWEST_EXPONENT: Final = -1000
_NOT_FINITE: Final = 255


def statistics_sum(transport: Transport, *, secure: bool, ledger: Ledger | None = None) -> StatisticsSum:
    """Return a collective that sums arrays over the ranks.

    Every rank must call the collective with the same shape and dtype. A rank without data passes zeros. The
    collective leaves its argument unchanged, and returns int64 for integers and float64 for floats, bitwise
    identical on all ranks.

    Under masks, integers are summed exactly, in one allreduce of 8 bytes each. For each float, the ranks
    first find the largest magnitude on any rank, up to a factor of 256 and also under masks. A float takes
    about 40 bytes, its error is below 2^-44 of that magnitude on up to 32 ranks, and a sum with a term that
    is not finite is NaN.

    Args:
        transport: The ranks that take part, declared with the kind of the statistics.
        secure: Whether to mask all messages. The ranks agree on keys once, in the first call.
        ledger: Counts the bytes that are sent, as headers.

    Raises:
        ConfigError: If ``secure`` is set and the ``privacy`` extra is not installed.

    Example:
        >>> from hpc_fl.comm.threads.transport import solo
        >>> statistics_sum(solo(), secure=True)(np.array([3, 4])).tolist()
        [3, 4]
    """
    if not secure:
        return partial(_plain_sum, transport, ledger or Ledger())
    require_packages()
    from hpc_fl.privacy.masked_allreduce import MaskedAllreduce

    return partial(_masked_sum, MaskedAllreduce(transport, ledger), transport.size)


def _widened(values: NDArray[Any]) -> NDArray[Any]:
    """Return a contiguous copy in float64 or int64."""
    return np.array(values, np.float64 if values.dtype.kind == "f" else np.int64, order="C")


def _plain_sum(transport: Transport, ledger: Ledger, values: NDArray[Any]) -> NDArray[Any]:
    total = _widened(values)
    if total.size:
        transport.allreduce(total.reshape(-1))
        ledger.add("headers", dense_bytes(total.size, transport.size, total.itemsize))
    return total


def _masked_sum(masked: MaskedAllreduce, ranks: int, values: NDArray[Any]) -> NDArray[Any]:
    if values.dtype.kind != "f":
        return masked.sum(_widened(values))

    numbers = _widened(values).ravel()
    levels = masked.maximum(_levels_of(numbers))
    valid = levels != _NOT_FINITE
    exponents = levels.astype(np.int32) * _BITS_PER_LEVEL + _LOWEST_EXPONENT
    # Each number is scaled by the power of two that keeps the sum over the ranks within 2^62.
    shifts = 62 - (ranks - 1).bit_length() - exponents
    total = masked.sum(np.rint(np.ldexp(np.where(valid, numbers, 0.0), shifts)).astype(np.int64))
    with np.errstate(over="ignore"):
        return np.where(valid, np.ldexp(total.astype(np.float64), -shifts), np.nan).reshape(values.shape)


def _levels_of(numbers: NDArray[np.float64]) -> NDArray[np.uint8]:
    """Return, for each number, the lowest level whose power of two exceeds its magnitude."""
    exponents = np.where(numbers == 0, _LOWEST_EXPONENT, np.frexp(numbers)[1]).clip(min=_LOWEST_EXPONENT)
    levels = -((_LOWEST_EXPONENT - exponents) // _BITS_PER_LEVEL)  # (exponents - lowest) / 8, rounded up
    return np.where(np.isfinite(numbers), levels, _NOT_FINITE).astype(np.uint8)
