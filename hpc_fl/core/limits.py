"""Bounded number types, with which pydantic validates configuration options."""

from typing import Annotated, Final

from pydantic import Field

MOST_ROUNDS: Final = 10**15
"""Round numbers are also stored as float64, which holds integers up to this size exactly."""
LARGEST_INTEGER: Final = 2**63 - 1
"""The largest value of any integer key, because NumPy and torch count in int64."""

Positive = Annotated[float, Field(gt=0)]
Count = Annotated[int, Field(ge=1)]
Steps = Annotated[int, Field(ge=1, le=10**9)]
"""A number of steps or epochs, whose product with a number of batches must fit an int64."""
Parts = Annotated[int, Field(ge=1, le=100_000)]
"""A number of threads, stages or micro-batches, each of which gets objects of its own."""
Population = Annotated[int, Field(ge=1, le=10**8)]
"""A number of parties, or of the samples that are made for one. Each takes some memory."""
Extent = Annotated[int, Field(ge=1, le=10**7)]
"""A layer's width or a sequence's length. The product of two must leave a tensor's bytes within an int64."""
Depth = Annotated[int, Field(ge=1, le=10_000)]
"""A number of layers, each of which is built before the model's size is known."""
Margin = Annotated[int, Field(ge=0, le=10_000)]
"""A number of pixels that are added to each side of an image."""
NonNegativeInt = Annotated[int, Field(ge=0)]
NotNegative = Annotated[float, Field(ge=0)]
Fraction = Annotated[float, Field(ge=0, lt=1)]
Share = Annotated[float, Field(gt=0, le=1)]
