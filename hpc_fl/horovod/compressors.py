"""Gradient compression for the Horovod API: none, fp16, or one of this project's codecs."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from math import prod
from typing import Any, Final, Self, TypeAlias

from torch import Tensor
from torch.optim import Optimizer

from hpc_fl.collectives.cost import Candidate, choose_codec
from hpc_fl.collectives.factory import Route
from hpc_fl.collectives.probe import measure_world
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import QSGD, Codec, LowRank, OneBit, QTopK, TopK
from hpc_fl.compression.defaults import HOROVOD, HOROVOD_BLOCK
from hpc_fl.compression.four_bits import FOUR_BITS
from hpc_fl.compression.registry import named_codec
from hpc_fl.compression.specs import LowRankSpec
from hpc_fl.optimizers.delay_compensation import needs_correction
from hpc_fl.optimizers.method import DEFAULT_RATIO, Method
from hpc_fl.optimizers.step_guard import can_diverge

Shapes: TypeAlias = Sequence[tuple[int, ...]]


class Compressor:
    """The identity compressor. Any class with these two static methods can be used instead."""

    @staticmethod
    def compress(tensor: Tensor) -> tuple[Tensor, Any]:
        """Return the tensor to send, and the context that :meth:`decompress` needs."""
        return tensor, None

    @staticmethod
    def decompress(tensor: Tensor, ctx: Any) -> Tensor:  # noqa: ARG004 - used by subclasses
        """Restore a tensor from its compressed form and context."""
        return tensor


class HalfCompressor(Compressor):
    """A compressor that sends floating-point tensors as float16."""

    @staticmethod
    def compress(tensor: Tensor) -> tuple[Tensor, Any]:
        return (tensor.half() if tensor.is_floating_point() else tensor), tensor.dtype

    @staticmethod
    def decompress(tensor: Tensor, ctx: Any) -> Tensor:
        return tensor.to(ctx)


@dataclass(frozen=True)
class Encoding:
    """A codec for an optimiser's gradients, with error feedback if the codec needs it.

    If `codec` is None, the network and kernels are measured and the fastest predicted codec is used.
    A step is "corrected" if a hook compensates for the delay with which error feedback delivers a gradient.
    """

    codec: Codec | LowRankSpec | None
    route: Route = field(default=Route(), kw_only=True, repr=False)
    """The collective's levels and scheme. Saved states record the ``repr``, but load into any route."""
    corrected: bool = field(default=False, kw_only=True, repr=False)
    """Whether the optimiser's steps are corrected, although no method has chosen the codec."""
    guarded: bool = field(default=False, kw_only=True, repr=False)
    """Whether the optimiser's steps can diverge if they are corrected."""
    compensates: bool = field(default=True, kw_only=True, repr=False)
    """Whether the script allows corrected steps."""

    def for_optimizer(self, optimizer: Optimizer) -> Self:
        """Return this encoding as a new run of ``optimizer`` uses it."""
        corrected = self.compensates and needs_correction(self.codec, optimizer)
        return replace(self, corrected=corrected, guarded=can_diverge(optimizer))

    def choose(self, transport: Transport, shapes: Shapes) -> Codec:
        """Return the codec for a bucket of tensors with these shapes. Every rank must call this."""
        if isinstance(self.codec, Codec):
            return self.codec
        if self.codec is not None:  # A low-rank codec can be built only once the shapes are known.
            return LowRank(self.codec.rank, tuple(shapes))

        # Compression.auto(): measure, and complete the winner's options with this interface's defaults.
        n = sum(map(prod, shapes))
        chosen = choose_codec(measure_world(transport), n, shapes, per_step=True)
        options = {**HOROVOD.options(chosen.codec, chosen.options), **chosen.options}
        codec = Candidate(chosen.codec, options).made(n, shapes)
        assert codec is not None
        return codec

    def compress(self, tensor: Tensor) -> tuple[Tensor, Any]:
        """Raise ValueError: a codec keeps state between steps, so only DistributedOptimizer can use it."""
        raise ValueError("this compression is for DistributedOptimizer; allreduce takes none and fp16")


@dataclass(frozen=True)
class Compensated(Encoding):
    """The encoding of a `method` that sends at most the share `ratio` of the float32 bytes.

    A method is a codec together with the correction of the steps, if any, that the codec needs.
    """

    method: Method
    ratio: float = field(default=DEFAULT_RATIO, kw_only=True, repr=False)

    def for_optimizer(self, optimizer: Optimizer) -> Self:
        return replace(self.using(self.method.for_optimizer(optimizer)), guarded=can_diverge(optimizer))

    def using(self, method: Method) -> Self:
        """Return this encoding with another method."""
        return replace(self, codec=method.codec, method=method)


class Compression:
    """The values for the ``compression`` argument. All except ``none`` are lossy.

    ``none`` and ``fp16`` work with every reduction. The methods return codecs for
    :func:`DistributedOptimizer` only. On several nodes, ``compensated``, top-k and 1-bit compress
    only each node's sum, unless ``levels`` is 1. See :func:`hpc_fl.ddp.compress` for that and ``scheme``.
    """

    none: Final = Compressor
    fp16: Final = HalfCompressor

    @staticmethod
    def compensated(ratio: float = DEFAULT_RATIO, *, levels: int | None = None) -> Encoding:
        """Return the most accurate compression within ``ratio``, as ``ddp.compress`` chooses it.

        It sends at most the share ``ratio`` of the float32 bytes, from 0.01 to 1. The default sends 4 bits
        per element. From 1/15 it works with any optimiser. Lower ratios need SGD, Adam or AdamW, whose steps
        they correct. With a topology, each neighbour gets two messages of that share per step: the gradients
        before the step, and the parameters after it.
        """
        method = Method.within(ratio)
        return Compensated(method.codec, method, route=Route(levels), ratio=ratio)

    @staticmethod
    def fourbit(*, levels: int | None = None) -> Encoding:
        """Return 4-bit quantisation with adaptive rounding, which ``compensated()`` chooses for Adam."""
        return Encoding(named_codec(FOUR_BITS, per_step=True), route=Route(levels))

    @staticmethod
    def topk(ratio: float = 0.01, *, levels: int | None = None, scheme: str = "auto") -> Encoding:
        """Return top-k sparsification, which sends the fraction ``ratio`` of each bucket, by magnitude."""
        return Encoding(TopK(ratio=ratio), route=Route(levels, scheme))

    @staticmethod
    def qtopk(*, levels: int | None = None) -> Encoding:
        """Return quantised top-k, which sends 5.5% of each bucket in about the bytes of ``topk(0.01)``."""
        return Encoding(QTopK(), route=Route(levels))

    @staticmethod
    def onebit(block: int = HOROVOD_BLOCK, *, levels: int | None = None) -> Encoding:
        """Return 1-bit quantisation, which sends signs and one mean magnitude per ``block`` elements."""
        return Encoding(OneBit(block=block), route=Route(levels))

    @staticmethod
    def lowrank(rank: int = 4) -> Encoding:
        """Return PowerSGD compression, which sends each matrix as two factors with ``rank`` columns."""
        return Encoding(LowRankSpec(rank))

    @staticmethod
    def qsgd(width: int = 4) -> Encoding:
        """Return QSGD quantisation to ``width`` bits per element, with stochastic rounding."""
        return Encoding(QSGD(width))

    @staticmethod
    def auto(*, levels: int | None = None) -> Encoding:
        """Return the compression that a short measurement at the start predicts to be fastest, if any."""
        return Encoding(None, route=Route(levels))


def refuse_name(compression: object, *, takes_codecs: bool = False) -> None:
    """Raise ValueError if ``compression`` is a string, as the other interfaces take for a codec."""
    if not isinstance(compression, str):
        return
    members = ["none", "fp16"]
    if takes_codecs:
        members += [
            f"{name}()" for name, member in vars(Compression).items() if isinstance(member, staticmethod)
        ]
    named = [member for member in members if member.removesuffix("()") == compression]
    choices = " or ".join(f"hvd.Compression.{member}" for member in named or members)
    raise ValueError(f"compression: got the string {compression!r}. Pass {choices}.")
