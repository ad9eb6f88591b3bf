"""Codec specifications: each codec's options and their limits, its properties, and its collectives.

The codecs inherit from these classes. The configuration, the choice of a collective and the tables in the
documentation read them. This module imports neither NumPy nor torch, so that checking a configuration is
fast.
"""

import math
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Final, Literal

from pydantic import Field

from hpc_fl.compression.limits import MAX_META, ValidatedOptions, WarmUp
from hpc_fl.compression.nearest_blocks import ROTATED_BLOCK, nearest_block
from hpc_fl.core.limits import Count, NonNegativeInt, NotNegative, Positive, Share
from hpc_fl.errors import CodecError

GRAIN: Final = 8
"""The number of elements whose codes fill whole bytes at any bit width."""
Segments = tuple[int, ...]
"""Segment lengths that sum to n. In a configured run they are the sizes of the model's tensors."""
USUAL_RATIO: Final = 0.01
GOSSIP_RATIO: Final = 0.05
"""The default ``ratio`` of a sparsifier, and that of top-k under gossip."""
_FINE_RATIO: Final = 0.25


@dataclass(frozen=True)
class Spec(ValidatedOptions):
    """The base class of a codec's options and properties.

    Attributes:
        made_by: The codec's class in this package, as ``module:Class``.
        id: The codec's number in a payload's header.
        size: The text of :attr:`formula`, unless the codec has an option named ``size``.
        linear: Whether the sum of payloads decodes to the sum of the decoded buffers.
        selects: Whether the codec is a sparsifier, whose unsent elements decode to 0.
        lossy: Whether the compression error is large enough to harm training.
        coarse: Whether so much of each update waits in the residual that momentum needs delay compensation.
            None means that the codec does not say. The oscillation guard then watches server momentum.
        keeps_units: Whether a payload decodes to the units of its buffer, and not to bare signs.
        sends_float32: Whether the payload is the buffer itself.
        half_format: The 16-bit format in which a dense allreduce may sum the buffers, if any.
        scales_signs: Whether it sends every sign with a mean magnitude, which delays nearly every element.
        has_rotated_form: Whether it has the options of :class:`OneBitSpec`, so ``block`` may be ``auto``.
        rotates_by_round: Whether it rotates its blocks, differently in each round, so that no element waits
            for long. Parties may then start ahead under the sharded collective.
        selects_in_chunks: Whether it sends quantised values of equally many elements in each :attr:`grain`.
        adapts_levels: Whether a block gets geometric levels if its magnitudes are spread widely.
        has_known_size: Whether the payload's size hardly depends on the data.
        prefers_two_levels: Whether a node's ranks sum exactly by default, since more senders cost more bytes.
        uses_kernels: Whether the codec calls the compression kernels, which need CuPy on a GPU.
        collectives: The collectives that support the codec, the default first. :attr:`carried_by` also takes
            the options into account.
        mixers: The gossip methods that support the codec, the default first. :attr:`mixed_by` also takes the
            options into account.

    Raises:
        CodecError: If an option is out of range, or two options conflict.
    """

    made_by: ClassVar[str]
    id: ClassVar[int]
    size: ClassVar[Any]
    linear: ClassVar[bool] = False
    selects: ClassVar[bool] = False
    lossy: ClassVar[bool] = False
    coarse: ClassVar[bool | None] = None
    keeps_units: ClassVar[bool] = True
    sends_float32: ClassVar[bool] = False
    half_format: ClassVar[Literal["fp16", "bf16"] | None] = None
    scales_signs: ClassVar[bool] = False
    has_rotated_form: ClassVar[bool] = False
    rotates_by_round: ClassVar[bool] = False
    selects_in_chunks: ClassVar[bool] = False
    adapts_levels: ClassVar[bool] = False
    has_known_size: ClassVar[bool] = True
    prefers_two_levels: ClassVar[bool] = False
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
        """The payload size as a formula, in the notation of docs/algorithms/codecs.md."""
        return str(self.size)

    @property
    def unbiased(self) -> bool:
        """Whether the decoded buffer equals the input in expectation."""
        return False

    @property
    def contracts(self) -> bool:
        """Whether the codec is contractive for buffers of any length, as ``choco`` requires."""
        return "choco" in self.mixers

    @property
    def divisible(self) -> bool:
        """Whether the codec accepts any buffer length, so that it can encode shards separately."""
        return all(getattr(self, option, None) is None for option in ("k", "segments", "shapes"))

    @property
    def grain(self) -> int:
        """The preferred alignment, in elements, of shards that are encoded separately."""
        return GRAIN

    @property
    def rounds_to_nearest(self) -> bool:
        """Whether it uses the kernels of nearest rounding, which send whole blocks of :attr:`grain`."""
        return False

    @property
    def needs_feedback(self) -> bool:
        """Whether training needs error feedback with this codec, because it is lossy and biased."""
        return self.lossy and not self.unbiased

    @property
    def carried_by(self) -> tuple[str, ...]:
        """The collectives that support this codec with its options, the default first."""
        return tuple(name for name in self.collectives if name != "sharded" or self.divisible)

    @property
    def mixed_by(self) -> tuple[str, ...]:
        """The gossip methods that support this codec with its options, the default first."""
        unfit = {"direct": self.needs_feedback, "choco": not self.contracts}
        return tuple(mixer for mixer in self.mixers if not unfit.get(mixer))

    def relative_variance(self, n: int) -> float:
        """Return an unbiased codec's bound on E|Q(x) - x|^2 / |x|^2 for n elements, or 0 without one."""
        return 0.0


class IdentitySpec(Spec):
    """No compression: float32."""

    name = "identity"
    made_by = "floats:Identity"
    id = 0
    size = "4n"
    uses_kernels = coarse = False
    linear = sends_float32 = True
    unbiased = contracts = True
    collectives = ("dense", "allgather")
    mixers = ("dense",)


class Fp16Spec(Spec):
    """Half precision, 2 bytes per element.

    Magnitudes below 6e-8 underflow, and those above 65504 saturate.
    """

    name = "fp16"
    made_by = "floats:FP16"
    id = 1
    size = "2n"
    uses_kernels = False
    coarse = False
    half_format = "fp16"
    collectives = ("halves", "allgather")
    mixers = ("direct", "squeeze")


class Bf16Spec(Spec):
    """bfloat16: 2 bytes per element, the range of float32 with 8 significant bits."""

    name = "bf16"
    made_by = "floats:BF16"
    id = 2
    size = "2n"
    uses_kernels = False
    coarse = False
    half_format = "bf16"
    collectives = ("halves", "allgather")


@dataclass(frozen=True)
class SparsitySpec(Spec):
    """The options of a sparsifier that sends either a ``ratio`` of the elements or ``k`` of them."""

    ratio: Share | None = None
    """Fraction of the elements that is sent.

    A configuration without ``k`` takes 0.01, or 0.05 for ``topk`` under gossip.
    """
    k: NonNegativeInt | None = None
    """Number of elements, instead of a ratio."""

    selects = lossy = True
    gossip_ratio: ClassVar[float] = USUAL_RATIO

    def __post_init__(self) -> None:
        super().__post_init__()
        if (self.ratio is None) == (self.k is None):
            raise CodecError(
                f"{self.name}: give either ratio or k (ratio = {self.ratio}, k = {self.k} given)"
            )
        if self.k is not None and (getattr(self, "segments", None) or getattr(self, "schedule", None)):
            raise CodecError(f"{self.name}: segments and schedule need ratio, not k")

    @property
    def coarse(self) -> bool:  # type: ignore[override]
        return (self.ratio or 0) < _FINE_RATIO

    def amount(self, n: int) -> int:
        """Return the number of elements to send out of n: ``k``, or ``ratio * n`` rounded and at least 1.

        An empty buffer gives 0 with ``ratio``.

        Raises:
            CodecError: If ``k`` exceeds n.
        """
        if self.k is None:
            return min(n, max(1, round((self.ratio or 0.0) * n)))
        if self.k > n:
            raise CodecError(f"k = {self.k} of a buffer of {n} elements; at most {n}")
        return self.k


@dataclass(frozen=True)
class TopKSpec(SparsitySpec):
    """Top-k sparsification: the elements of largest magnitude, as float32."""

    segments: Segments | None = None
    """Select from each tensor of the model separately (layer-wise top-k)."""
    schedule: WarmUp | None = None
    """Deep Gradient Compression's warm-up: a larger ratio in the first rounds. ``{}`` takes its defaults."""

    name = "topk"
    made_by = "sparse:TopK"
    id = 3
    size = "4k + I(k)"
    prefers_two_levels = True
    gossip_ratio = GOSSIP_RATIO  # The usual ratio loses several points of accuracy.
    collectives = ("sparse", "allgather")


@dataclass(frozen=True)
class RandomKSpec(SparsitySpec):
    """Random-k sparsification. All parties of a round select the same elements, so no indices are sent."""

    unbiased: bool = False
    """Scale the elements by n/k, which makes the mean unbiased. Excludes error feedback."""

    name = "randomk"
    made_by = "randomk:RandomK"
    id = 4
    size = "4k"
    linear = True
    collectives = ("linear", "allgather")

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.unbiased not in (True, False):
            raise CodecError(f"randomk: unbiased is {self.unbiased!r}, not a boolean. A seed needs seed=.")
        if self.unbiased and self.k == 0:
            raise CodecError("randomk: k = 0 cannot be unbiased; give at least 1")

    @property
    def contracts(self) -> bool:
        return not self.unbiased

    def relative_variance(self, n: int) -> float:
        return n / self.amount(n) - 1 if self.unbiased else 0.0


@dataclass(frozen=True)
class ThresholdSpec(Spec):
    """Threshold sparsification: the elements whose magnitude exceeds a constant."""

    eps: NotNegative
    """The threshold."""

    name = "threshold"
    made_by = "sparse:Threshold"
    id = 5
    size = "4k + I(k)"
    selects = True
    lossy = True
    coarse = True
    has_known_size = False
    collectives = ("sparse", "allgather")
    mixers = ("squeeze",)


@dataclass(frozen=True)
class OneBitSpec(Spec):
    """1-bit quantisation: each element's sign, times the mean magnitude."""

    segments: Segments | None = None
    """Use one scale for each tensor of the model."""
    block: Annotated[int, Field(ge=1, lt=2**31)] | None = None
    """Use one scale for each block of this many elements.

    ``auto``, the default of ``exchange.codec`` without ``segments``, takes rotated blocks of 256, or plain
    ones of 64 under gossip, pruning and robust aggregators. An explicit null means one scale.
    """

    name = "onebit"
    made_by = "signs:OneBit"
    id = 6
    size = "ceil(n/8) + 4S"
    lossy = coarse = scales_signs = has_rotated_form = prefers_two_levels = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.segments is not None and self.block is not None:
            raise CodecError("onebit: give either segments or block")

    @staticmethod
    def rotated() -> Spec:
        """Return the form of 1-bit that rotates its blocks first."""
        return RotatedOneBitSpec()


class RotatedOneBitSpec(Spec):
    """1-bit compression of randomly rotated blocks. A configuration selects it by ``block: auto``."""

    name = OneBitSpec.name
    made_by = "rotated_signs:RotatedOneBit"
    id = 14
    size = "34 ceil(n/256)"
    lossy = coarse = scales_signs = prefers_two_levels = rounds_to_nearest = rotates_by_round = True
    grain = ROTATED_BLOCK


@dataclass(frozen=True)
class SignSgdSpec(Spec):
    """signSGD: each element's sign, times a constant."""

    scale: Positive = 1.0
    """The constant: how far an element moves in a round where all parties agree (times ``strategy.lr``)."""

    name = "signsgd"
    made_by = "signs:SignSGD"
    id = 7
    size = "ceil(n/8) + 4"
    coarse = True
    keeps_units = False
    collectives = ("vote", "allgather")
    mixers = ()


@dataclass(frozen=True)
class QsgdSpec(Spec):
    """Quantisation to a few bits per element."""

    width: Annotated[int, Field(ge=2, le=8)] = 4
    """Bits per element."""
    block: Annotated[int, Field(ge=8, lt=2**31, multiple_of=8)] = 512
    """Elements that share a scale, a multiple of 8.

    Nearest and adaptive rounding have fixed blocks, which replace the default: 64 elements, or 256 rotated
    ones with 2 bits.
    """
    rounding: Literal["stochastic", "nearest", "adaptive"] = field(default="stochastic", kw_only=True)
    """``stochastic`` is unbiased (QSGD).

    ``nearest`` is more accurate, and uses error feedback. ``adaptive``, for 4 or 8 bits, also rounds to the
    nearest level, but spaces the levels geometrically if a block's magnitudes differ widely. It therefore
    sends small elements beside large ones.
    """

    name = "qsgd"
    made_by = "qsgd:QSGD"
    id = 8
    size = "w ceil(n/8) + 4 ceil(n/B)"
    coarse = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.rounding not in ("stochastic", "nearest", "adaptive"):
            raise CodecError(
                f"qsgd: rounding = {self.rounding!r} given; 'stochastic', 'nearest' or 'adaptive' expected"
            )
        if self.adapts_levels and self.width not in (4, 8):
            raise CodecError(f"qsgd: width = {self.width} given, but adaptive rounding needs 4 or 8")
        if self.rounds_to_nearest:
            fixed = nearest_block(self.width)
            if self.block not in (QsgdSpec.block, fixed):
                raise CodecError(
                    f"qsgd: block = {self.block} given, but nearest rounding to {self.width} bits has blocks "
                    f"of {fixed}. Leave block out."
                )
            object.__setattr__(self, "block", fixed)

    @property
    def rounds_to_nearest(self) -> bool:
        return self.rounding != "stochastic"

    needs_feedback = prefers_two_levels = rounds_to_nearest

    @property
    def adapts_levels(self) -> bool:  # type: ignore[override]
        return self.rounding == "adaptive"

    @property
    def formula(self) -> str:
        if not self.rounds_to_nearest:
            return super().formula
        block_bytes = self.width * self.block // 8 + 2  # The codes, and a bf16 scale.
        return f"{block_bytes} ceil(n/{self.block})"

    @property
    def unbiased(self) -> bool:
        return not self.rounds_to_nearest

    @property
    def grain(self) -> int:
        return self.block if self.rounds_to_nearest else GRAIN

    @property
    def contracts(self) -> bool:
        return self.contraction(self.block) is not None

    def relative_variance(self, n: int) -> float:
        levels = 2 ** (self.width - 1) - 1
        return (math.sqrt(1 + min(self.block, n) / levels**2) - 1) / 2 if self.unbiased else 0.0

    def contraction(self, n: int) -> float | None:
        levels = (1 << (self.width - 1)) - 1
        b = min(self.block, n)
        if self.adapts_levels:  # No error exceeds its element, and the largest of 64 is nearly exact.
            return 1 / 128
        if self.rounds_to_nearest:
            # An error is at most half a unit, which bf16 makes up to 1% larger than max|x| / L. With few
            # levels, only the largest of 64 elements is sure to be sent, or a rotated block may be one spike.
            return max(1 / 128, 1 - 1.02 * self.block / (4 * levels**2))
        # With unit u = max|x| / L the variance of one element is at most u |x_i|, and at most u^2 / 4; the
        # largest element has none. Summed over a block of b: (b - 1) / 4L^2, and sqrt(b) / L.
        variance = min(max(b - 1, 0) / (4 * levels**2), math.sqrt(b) / levels)
        return 1.0 - variance if variance < 1 else None


@dataclass(frozen=True)
class TernarySpec(SparsitySpec):
    """Sparse ternary compression: top-k, with signs and one shared magnitude instead of the values."""

    schedule: WarmUp | None = None
    """Deep Gradient Compression's warm-up: a larger ratio in the first rounds. ``{}`` takes its defaults."""

    name = "ternary"
    made_by = "chain:Ternary"
    id = 9
    size = "4 + ceil(k/8) + I(k)"


@dataclass(frozen=True)
class LowRankSpec(Spec):
    """Low-rank compression (PowerSGD) of each matrix. One-dimensional tensors are sent uncompressed."""

    rank: Count = 4
    """Rank of the approximation."""

    name = "lowrank"
    made_by = "lowrank:LowRank"
    id = 10
    size = "4r(m + q) a matrix, 4 for each other element"
    uses_kernels = False
    lossy = coarse = True
    collectives = ("lowrank", "allgather")


@dataclass(frozen=True)
class ChainSpec(Spec):
    """Sparsification followed by quantisation of the values."""

    sparsifier: TopKSpec | ThresholdSpec = TopKSpec(ratio=0.01)
    """The codec that selects the elements: ``topk`` or ``threshold``, with its keys."""
    values: Fp16Spec | Bf16Spec | OneBitSpec | SignSgdSpec | QsgdSpec = QsgdSpec()
    """The codec of the selected values: ``fp16``, ``bf16``, ``onebit`` (without ``segments``), ``signsgd``,
    ``qsgd`` or ``fourbit``, with its keys.
    """

    name = "chain"
    made_by = "chain:Chain"
    id = 11
    size = "the values' bytes + I(k)"
    selects = lossy = coarse = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if getattr(self.values, "segments", None) is not None:
            raise CodecError(
                "chain: values.segments: the selected values are not grouped by tensor; use values.block"
            )

    @property
    def keeps_units(self) -> bool:  # type: ignore[override]
        return self.values.keeps_units

    @property
    def contracts(self) -> bool:
        return self.sparsifier.contracts and self.values.contracts

    @property
    def divisible(self) -> bool:
        return self.sparsifier.divisible


@dataclass(frozen=True)
class ChunksSpec(Spec):
    """Chunk-wise top-k with values of a few bits, for infrequent exchanges of large models."""

    size: Annotated[int, Field(ge=32, le=4096, multiple_of=8)] = 4096  # type: ignore[misc]
    """Elements of a chunk, a multiple of 8."""
    keep: Annotated[int, Field(ge=8, le=1024, multiple_of=8)] = 64
    """Elements sent per chunk: a multiple of 8, and at most a quarter of ``size``."""
    bits: Annotated[int, Field(ge=1, le=8)] = 2
    """Bits of a value."""

    name = "chunks"
    made_by = "chunks:Chunks"
    id = 12
    formula = "ceil(bk/8) + 4 ceil(n/C) + R(k)"
    selects = lossy = coarse = selects_in_chunks = prefers_two_levels = True
    collectives: ClassVar[tuple[str, ...]] = ("sharded", "allgather", "sparse")

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.keep > self.size // 4:
            raise CodecError(
                f"{self.name}: keep = {self.keep} of size = {self.size}; at most a quarter expected"
            )

    @property
    def grain(self) -> int:
        return self.size


@dataclass(frozen=True)
class QTopKSpec(ChunksSpec):
    """Quantised top-k: ``chunks`` whose payloads are summed exactly.

    By default it sends 5.5% of the elements with 2 bits each, in about the bytes of top-k 1%.
    """

    keep: Annotated[int, Field(ge=8, le=1024, multiple_of=8)] = 224

    name = "qtopk"
    made_by = "chunks:QTopK"
    id = 13
    collectives = ("sparse", "allgather")


SPECS: Final[dict[str, type[Spec]]] = {
    cls.name: cls
    for cls in list(vars().values())
    if isinstance(cls, type) and issubclass(cls, Spec) and "id" in vars(cls) and cls is not RotatedOneBitSpec
}
"""The specifications of all built-in codecs, by configuration name. Rotated 1-bit is a form of ``onebit``."""
