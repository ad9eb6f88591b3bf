"""Validation of codec options, the sparsity warm-up, and segment lengths."""

import math
import operator
from collections.abc import Callable
from dataclasses import dataclass, fields
from functools import cache
from typing import Any, ClassVar, Final, get_args

from hpc_fl.core.limits import Count, Share
from hpc_fl.errors import CodecError

MAX_META: Final = 65535 - 8
"""The maximum number of segment lengths in a payload's meta, leaving room for a codec's other fields."""

Holds = Callable[[Any, Any], bool]

_BOUNDS: Final[dict[str, tuple[Holds, str]]] = {
    "ge": (operator.ge, ">="),
    "gt": (operator.gt, ">"),
    "le": (operator.le, "<="),
    "lt": (operator.lt, "<"),
    "multiple_of": (lambda value, step: value % step == 0, "a multiple of"),
}


class ValidatedOptions:
    """A dataclass that raises :class:`CodecError` for an option outside the limits of its annotation."""

    name: ClassVar[str]

    def __post_init__(self) -> None:
        for option, holds, bound, sign in self._limits():
            value = getattr(self, option)
            if value is not None and not (math.isfinite(value) and holds(value, bound)):
                raise CodecError(f"{self.name}: {option} = {value} given; {sign} {bound} expected")

    @classmethod
    @cache
    def _limits(cls) -> tuple[tuple[str, Holds, Any, str], ...]:
        """Return (option, test, bound, operator text) for each limit. String annotations have no limits."""
        options: Any = cls
        # The type's arguments are searched too, because ``Share | None`` holds its limits in one of them.
        return tuple(
            (option.name, holds, getattr(limit, key), sign)
            for option in fields(options)
            for part in (option.type, *get_args(option.type))
            for annotation in getattr(part, "__metadata__", ())
            for limit in annotation.metadata
            for key, (holds, sign) in _BOUNDS.items()
            if hasattr(limit, key)
        )


@dataclass(frozen=True)
class WarmUp(ValidatedOptions):
    """A sparsity warm-up that lowers the ratio exponentially from ``start`` over ``rounds`` rounds.

    Lin, Han, Mao, Wang, Dally: Deep Gradient Compression, ICLR 2018.
    """

    rounds: Count = 4
    """Number of rounds in which the ratio falls exponentially to ``ratio``."""
    start: Share = 0.25
    """Ratio of the first round."""

    name: ClassVar[str] = "warm-up"

    def ratio(self, round_: int, final: float) -> float:
        """Return the fraction of elements to send in ``round_``, given the ``final`` fraction."""
        progress = min(max(round_, 0) / self.rounds, 1.0)
        return max(final, self.start * math.pow(final / self.start, progress))


def lengths_of(segments: tuple[int, ...] | None, n: int) -> tuple[int, ...]:
    """Return ``segments``, or ``(n,)`` for None. Raise :class:`CodecError` if they do not sum to n."""
    lengths = (n,) if segments is None else segments
    if sum(lengths) != n:
        raise CodecError(f"segments sum to {sum(lengths)}, the buffer has {n} elements")
    return lengths
