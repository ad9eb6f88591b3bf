"""What each codec is: its options with their limits, what it does to an update, and what can carry it.

The codecs inherit these classes; the configuration, the front doors of the collectives and the tables of the
documentation read them. Imports neither NumPy nor torch: the check of a configuration must not wait for them.
"""

import math
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Final

from pydantic import Field

from hpc_fl.compression.limits import MAX_META, Limited, WarmUp
from hpc_fl.errors import CodecError
from hpc_fl.limits import Count, NotNegative, Positive, Share, Whole

GRAIN: Final = 8
"""Elements whose bits fill whole bytes, whatever their width."""
Segments = tuple[int, ...]
"""Lengths that sum to n: in a configuration, those of the model's tensors."""


@dataclass(frozen=True)
class Spec(Limited):
    """The options of a codec, and what is true of it with them. Raises :class:`CodecError` for options
    outside of their limits, and for those that do not go together.

    ``made_by``: its class, ``module:Class`` of this package. ``id``: its number in a payload's header.
    ``size``: its :attr:`formula`, where no option is called so. ``linear``: sums of payloads decode to sums.
    ``selects``: a payload stands for some elements and leaves the others at 0. ``lossy``: a training needs
    what payloads leave out. ``collectives`` and ``mixers``: what carries its payloads between ranks that
    agree, and between neighbours, the usual one first; not with all options: see ``carried_by`` and
    ``mixed_by``. ``uses_kernels`` says whether the codec calls the compression kernels, which need CuPy on a
    GPU.
    """

    made_by: ClassVar[str]
    id: ClassVar[int]
    size: ClassVar[Any]
    linear: ClassVar[bool] = False
    selects: ClassVar[bool] = False
    lossy: ClassVar[bool] = False
    uses_kernels: ClassVar[bool] = True
    collectives: ClassVar[tuple[str, ...]] = ("sharded", "allgather")
    mixers: ClassVar[tuple[str, ...]] = ("direct", "choco", "squeeze")

    def __post_init__(self) -> None:
        super().__post_init__()
        lengths: Segments | None = getattr(self, "segments", None)
        if lengths is not None and not (0 < len(lengths) <= MAX_META and min(lengths) >= 0):
            raise CodecError(
                f"{self.name}: segments are 1 to {MAX_META} lengths of 0 or more; given: {lengths[:8]}"
            )

    @property
    def formula(self) -> str:
        """The bytes of a payload; docs/algorithms/codecs.md has the letters."""
        return str(self.size)

    @property
    def unbiased(self) -> bool:
        """Whether the decoded value is right in expectation."""
        return False

    @property
    def contracts(self) -> bool:
        """Whether some share of any long buffer is sure to arrive, which ``choco`` needs."""
        return "choco" in self.mixers

    @property
    def divisible(self) -> bool:
        """Whether it encodes buffers of any length, and so the parts of one by themselves."""
        return all(getattr(self, option, None) is None for option in ("k", "segments", "shapes"))

    @property
    def grain(self) -> int:
        """A part of a buffer is best encoded by itself where it begins at a multiple of this."""
        return GRAIN

    @property
    def needs_feedback(self) -> bool:
        """Whether its loss, left alone, would stop a training short."""
        return self.lossy and not self.unbiased

    @property
    def carried_by(self) -> tuple[str, ...]:
        """The collectives that can carry its payloads, the usual one first."""
        return tuple(one for one in self.collectives if one != "sharded" or self.divisible)

    @property
    def mixed_by(self) -> tuple[str, ...]:
        """The methods of gossip that can carry its payloads, the usual one first."""
        unfit = {"direct": self.needs_feedback, "choco": not self.contracts}
        return tuple(one for one in self.mixers if not unfit.get(one))


@dataclass(frozen=True)
class IdentitySpec(Spec):
    """Float32 as it is."""

    name, made_by, id, size = "identity", "floats:Identity", 0, "4n"
    uses_kernels = False
    linear = True
    unbiased = contracts = True
    collectives = ("dense", "allgather")
    mixers = ("dense",)


@dataclass(frozen=True)
class Fp16Spec(Spec):
    """Half precision."""

    name, made_by, id, size = "fp16", "floats:FP16", 1, "2n"
    uses_kernels = False
    collectives = ("halves", "allgather")
    mixers = ("direct", "squeeze")


@dataclass(frozen=True)
class Bf16Spec(Spec):
    """bfloat16."""

    name, made_by, id, size = "bf16", "floats:BF16", 2, "2n"
    uses_kernels = False
    collectives = ("halves", "allgather")


@dataclass(frozen=True)
class SparsitySpec(Spec):
    """``ratio`` of the elements, or ``k`` of them."""

    ratio: Share | None = None
    k: Whole | None = None

    selects = lossy = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if (self.ratio is None) == (self.k is None):
            raise CodecError(
                f"{self.name}: give either ratio or k (ratio = {self.ratio}, k = {self.k} given)"
            )
        if self.k is not None and (getattr(self, "segments", None) or getattr(self, "schedule", None)):
            raise CodecError(f"{self.name}: segments and schedule need ratio, not k")

    def amount(self, n: int) -> int:
        """``k``, or ``ratio`` of n rounded to the nearest, at least 1 of a buffer that is not empty.

        Raises :class:`CodecError` where k > n.
        """
        if self.k is None:
            return min(n, max(1, round((self.ratio or 0.0) * n)))
        if self.k > n:
            raise CodecError(f"k = {self.k} of a buffer of {n} elements; at most {n}")
        return self.k


@dataclass(frozen=True)
class TopKSpec(SparsitySpec):
    """The elements of largest magnitude: a share of them (``ratio``), or ``k``; of the whole update, or of
    each of the model's tensors (``segments``).
    """

    segments: Segments | None = None
    schedule: WarmUp | None = None

    name, made_by, id, size = "topk", "sparse:TopK", 3, "4k + I(k)"
    collectives = ("sparse", "allgather")


@dataclass(frozen=True)
class RandomKSpec(SparsitySpec):
    """Elements chosen at random, the same by all parties of a round, without indices. ``unbiased``: scaled so
    that the mean is right on average; then without error feedback.
    """

    unbiased: bool = False

    name, made_by, id, size = "randomk", "randomk:RandomK", 4, "4k"
    linear = True
    collectives = ("linear", "allgather")

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.unbiased and self.k == 0:
            raise CodecError("randomk: k = 0 cannot be unbiased; give at least 1")

    @property
    def contracts(self) -> bool:
        return not self.unbiased


@dataclass(frozen=True)
class ThresholdSpec(Spec):
    """The elements of magnitude above ``eps``."""

    eps: NotNegative

    name, made_by, id, size = "threshold", "sparse:Threshold", 5, "4k + I(k)"
    selects = lossy = True
    collectives = ("sparse", "allgather")
    mixers = ("squeeze",)


@dataclass(frozen=True)
class OneBitSpec(Spec):
    """Signs times the mean magnitude: of the whole update, of each of the model's tensors (``segments``), or
    of each ``block`` of elements.
    """

    segments: Segments | None = None
    block: Annotated[int, Field(ge=1, lt=2**31)] | None = None

    name, made_by, id, size = "onebit", "signs:OneBit", 6, "ceil(n/8) + 4S"
    lossy = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.segments is not None and self.block is not None:
            raise CodecError("onebit: give either segments or block")


@dataclass(frozen=True)
class SignSgdSpec(Spec):
    """Signs times a constant."""

    scale: Positive = 1.0

    name, made_by, id, size = "signsgd", "signs:SignSGD", 7, "ceil(n/8) + 4"
    collectives = ("vote", "allgather")
    mixers = ()


@dataclass(frozen=True)
class QsgdSpec(Spec):
    """``width`` bits an element and a scale for each ``block``, rounded at random."""

    width: Annotated[int, Field(ge=2, le=8)] = 4
    block: Annotated[int, Field(ge=8, lt=2**31, multiple_of=8)] = 512

    name, made_by, id, size = "qsgd", "qsgd:QSGD", 8, "w ceil(n/8) + 4 ceil(n/B)"
    unbiased = True

    @property
    def contracts(self) -> bool:
        return self.contraction(self.block) is not None

    def contraction(self, n: int) -> float | None:
        # With unit u = max|x| / L the variance of one element is at most u |x_i|, and at most u^2 / 4; the
        # largest element has none. Summed over a block of b: (b - 1) / 4L^2, and sqrt(b) / L.
        levels, b = 2 ** (self.width - 1) - 1, min(self.block, n)
        variance = min(max(b - 1, 0) / (4 * levels**2), math.sqrt(b) / levels)
        return 1.0 - variance if variance < 1 else None


@dataclass(frozen=True)
class TernarySpec(SparsitySpec):
    """Top-k, then the mean magnitude and a sign in place of each value."""

    schedule: WarmUp | None = None

    name, made_by, id, size = "ternary", "chain:Ternary", 9, "4 + ceil(k/8) + I(k)"


@dataclass(frozen=True)
class LowRankSpec(Spec):
    """Two thin factors of ``rank`` columns for each matrix of the model."""

    rank: Count = 4

    name, made_by, id, size = "lowrank", "lowrank:LowRank", 10, "4r(m + q) a matrix, 4 for each other element"
    uses_kernels = False
    lossy = True
    collectives = ("lowrank", "allgather")


@dataclass(frozen=True)
class ChainSpec(Spec):
    """``sparsifier`` chooses elements, ``values`` makes their values small."""

    sparsifier: TopKSpec | ThresholdSpec = TopKSpec(ratio=0.01)
    values: Fp16Spec | Bf16Spec | OneBitSpec | SignSgdSpec | QsgdSpec = QsgdSpec()

    name, made_by, id, size = "chain", "chain:Chain", 11, "the values' bytes + I(k)"
    selects = lossy = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if getattr(self.values, "segments", None) is not None:
            raise CodecError("chain: values.segments: the chosen values are of no tensor; use values.block")

    @property
    def contracts(self) -> bool:
        return self.sparsifier.contracts and self.values.contracts

    @property
    def divisible(self) -> bool:
        return self.sparsifier.divisible


@dataclass(frozen=True)
class ChunksSpec(Spec):
    """Of each ``size`` elements the ``keep`` largest, at most a quarter, with values of ``bits`` bits: for
    rare exchanges of large models.
    """

    size: Annotated[int, Field(ge=32, le=4096, multiple_of=8)] = 4096  # type: ignore[misc]
    keep: Annotated[int, Field(ge=8, le=1024, multiple_of=8)] = 64
    bits: Annotated[int, Field(ge=1, le=8)] = 2

    name, made_by, id, formula = "chunks", "chunks:Chunks", 12, "ceil(bk/8) + 4 ceil(n/C) + R(k)"
    selects = lossy = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.keep > self.size // 4:
            raise CodecError(f"chunks: keep = {self.keep} of size = {self.size}; at most a quarter expected")

    @property
    def grain(self) -> int:
        return self.size


SPECS: Final[dict[str, type[Spec]]] = {
    one.name: one
    for one in list(vars().values())
    if isinstance(one, type) and issubclass(one, Spec) and "id" in vars(one)
}
"""By name: all above that have an id."""
