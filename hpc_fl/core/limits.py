"""Bounded number types, with which pydantic validates configuration options."""

from typing import Annotated, Final

from pydantic import Field

MOST_ROUNDS: Final = 10**15
"""Round numbers are also stored as float64, which holds integers up to this size exactly."""

Positive = Annotated[float, Field(gt=0)]
Count = Annotated[int, Field(ge=1)]
Steps = Annotated[int, Field(ge=1, le=10**9)]
"""A number of steps or epochs, whose product with a number of batches must fit an int64."""
Parts = Annotated[int, Field(ge=1, le=100_000)]
"""A number of threads, stages or micro-batches, each of which gets objects of its own."""
NonNegativeInt = Annotated[int, Field(ge=0)]
NotNegative = Annotated[float, Field(ge=0)]
Fraction = Annotated[float, Field(ge=0, lt=1)]
Share = Annotated[float, Field(gt=0, le=1)]
