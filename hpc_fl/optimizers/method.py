"""The choice of a gradient compression method from the share of the bytes that may be sent.

Under the sparse codec, the residual decays, and the smallest tensors, such as biases, are sent whole as bf16.
Below a ratio of 1/15, the residuals also shrink whenever the compressed mean has a larger norm than the
ranks' own gradients have on average, because one spike could outweigh many later gradients.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import accumulate
from typing import Any, Final, Literal, Self

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer

from hpc_fl.compression import QSGD, Chunks, Codec, OneBit
from hpc_fl.errors import CheckpointError, CodecError

DEFAULT_RATIO: Final = 1 / 7.5
LEAST_RATIO: Final = 1 / 100
SIGN_LOOKAHEAD: Final = 3.0
"""The extrapolation under 1-bit: about the steps by which its two encodings together delay a gradient."""
_QUANTISER_HEADROOM: Final = 1.003
_HEADROOM: Final = 1.01
"""Reserves bytes for the messages' headers, which weigh more in shorter messages."""
_BLOCKS: Final = (32, 64, 128)
_CHUNKS: Final = (512, 1024)
"""The longer chunks cost more loss, and serve only where the shorter ones would keep too few elements."""
_LEAST_KEEP: Final = 16
CHUNKS_SHARE: Final = 0.95
"""The most that chunks take of the bytes. The rest is for the smallest tensors."""
_WHOLE_BLOCKS: Final = 1024
"""A number of elements that all these codecs send without padding."""


@dataclass(frozen=True)
class Method:
    """A codec, and the settings that keep the loss with it. Saved states record :meth:`saved`.

    Attributes:
        codec: The codec of each gradient bucket.
        decay: The factor by which the error-feedback residual shrinks in each step.
        lookahead: The steps by which the weights are extrapolated, or 0.
        small_share: The share of all elements that may bypass the codec, in whole tensors of bf16.
        follows_optimizer: Whether :meth:`for_optimizer` may still change the rounding.
    """

    codec: Codec
    decay: float = 1.0
    lookahead: float = 0.0
    small_share: float = 0.0
    follows_optimizer: bool = field(default=False, repr=False, compare=False)

    @property
    def corrects(self) -> bool:
        """Whether the codec is so coarse that the optimiser's steps are corrected and the residuals damped.

        The other methods accept any optimiser. Their residuals are small enough to be zeroed at any time.
        """
        return self.lookahead > 0

    @classmethod
    def within(cls, ratio: float) -> Self:
        """Return the most accurate method that sends at most ``ratio`` of the bytes of float32 gradients.

        Raises:
            CodecError: If ``ratio`` is not between ``LEAST_RATIO`` and 1.
        """
        if not (isinstance(ratio, int | float) and LEAST_RATIO <= ratio <= 1):
            raise CodecError(
                f"ratio: got {ratio!r}, expected the share of the uncompressed bytes to send, from "
                f"{LEAST_RATIO} to 1. To send less, use hpc_fl.optimizers.DiLoCo."
            )
        codec = next(candidate for candidate in method_codecs() if _fits(candidate, ratio))
        return replace(cls._of(codec, _room_beside(codec, ratio)), follows_optimizer=codec.adapts_levels)

    def for_optimizer(self, given: object) -> Self:
        """Return this method with the rounding that suits an optimiser, a wrapper of one, or a list of them.

        Once an optimiser has needed adaptive rounding, the method keeps that rounding for all others.
        """
        if not (self.follows_optimizer and isinstance(self.codec, QSGD) and base_optimizers(given)):
            return self
        codec = replace(self.codec, rounding=rounding_for(given))
        return replace(self, codec=codec, follows_optimizer=not codec.adapts_levels)

    def saved(self) -> str:
        """Return the fields from which :meth:`resumed` recovers this method, as JSON."""
        return json.dumps(asdict(self) | {"name": self.codec.name})

    @classmethod
    def resumed(cls, saved: str, ratio: float) -> Self:
        """Return the method of a saved state if it fits ``ratio``, and otherwise the best one that does.

        Args:
            saved: A result of :meth:`saved`.
            ratio: The largest share of the bytes of float32 gradients.

        Raises:
            CheckpointError: If the fields are damaged.
        """
        best = cls.within(ratio)
        codec, small_share, follows_optimizer = _read_fields(saved)
        if codec is None or not _fits(codec, ratio):
            return best
        method = cls._of(codec, min(small_share, _room_beside(codec, ratio)))
        return replace(method, follows_optimizer=follows_optimizer)

    @classmethod
    def _of(cls, codec: Codec, small_share: float) -> Self:
        """Return a codec's method. Only the sparse one uses ``small_share``."""
        if codec.selects:
            # An element of a sparse gradient waits several steps. The decay keeps stale parts unsent.
            return cls(codec, decay=0.9, lookahead=5.0, small_share=small_share)
        return cls(codec, lookahead=SIGN_LOOKAHEAD) if codec.coarse else cls(codec)

    def evenly_spaced(self) -> Self:
        """Return this method with nearest in place of adaptive rounding."""
        codec = self.codec
        return replace(self, codec=replace(codec, rounding="nearest")) if isinstance(codec, QSGD) else self

    def smallest(self, parameters: Sequence[Tensor]) -> set[Tensor]:
        """Return the smallest tensors that fit into ``small_share``. Ties go to the earlier one.

        Biases, norms and a new output layer have consistent gradients, whose sparse form slows Adam down.
        """
        ordered = sorted(parameters, key=torch.numel)
        room = self.small_share * sum(map(torch.numel, ordered))
        totals = accumulate(map(torch.numel, ordered))
        return {param for param, total in zip(ordered, totals, strict=True) if 0 < total <= room}


def base_optimizers(given: object) -> list[object]:
    """Return the optimisers in a list, or inside a wrapper such as Accelerate's, ZeRO's or SAM's."""
    if given is None:
        return []
    optimizers: list[object] = []
    for outer in given if isinstance(given, Sequence) else [given]:
        inner = [value for value in getattr(outer, "__dict__", {}).values() if isinstance(value, Optimizer)]
        optimizers += inner or [outer]
    return optimizers


def rounding_for(optimizer: object) -> Literal["nearest", "adaptive"]:
    """Return the rounding of 4-bit and 8-bit gradients that suits an optimiser, or a list of them.

    Adam normalises each element, and needs the small gradients that adaptive rounding sends. The price is a
    larger error of the large gradients, which SGD follows. That error makes SGD unstable at a high rate.
    """
    return "nearest" if all(isinstance(base, SGD) for base in base_optimizers(optimizer)) else "adaptive"


def _read_fields(saved: str) -> tuple[Codec | None, float, bool]:
    """Return the saved codec (None if unknown), ``small_share`` and ``follows_optimizer``."""
    try:
        fields: dict[str, Any] = json.loads(saved)
        # Only the saved options are compared, so a codec may gain others.
        options = {**fields["codec"], "name": fields["name"]}.items()
        fitting = (
            codec
            for codec in method_codecs()
            if all(getattr(codec, key, None) == value for key, value in options)
        )
        return next(fitting, None), float(fields["small_share"]), bool(fields.get("follows_optimizer"))
    except (ValueError, KeyError, TypeError) as error:
        raise CheckpointError(
            f"the saved method {saved:.60} is damaged. Use an earlier checkpoint."
        ) from error


def method_codecs() -> Iterator[Codec]:
    """Yield the codecs of all methods, the most accurate first."""
    for width in (8, 4):
        yield QSGD(width, rounding="adaptive")
        yield QSGD(width, rounding="nearest")  # It has the same size, so no ratio selects it.
    yield QSGD(2, rounding="nearest")
    yield from (OneBit(block=block) for block in _BLOCKS)
    for size in _CHUNKS:
        for keep in range(size // 4, _LEAST_KEEP - 1, -8):
            yield Chunks(size, keep, 1)


def _fits(codec: Codec, ratio: float) -> bool:
    """Return whether the codec's bits per element, with room for headers, are within ``ratio`` of 32."""
    bits = 32 * ratio / (_QUANTISER_HEADROOM if codec.rounds_to_nearest else _HEADROOM)
    return bits_of(codec) <= (CHUNKS_SHARE * bits if codec.selects else bits)


def _room_beside(codec: Codec, ratio: float) -> float:
    """Return the share of all elements that fit as bf16 into the bytes that ``codec`` leaves."""
    return (32 * ratio / _HEADROOM - bits_of(codec)) / 16


def bits_of(codec: Codec) -> float:
    """Return the most bits that ``codec`` sends per element."""
    n = codec.grain if codec.selects_in_chunks else _WHOLE_BLOCKS
    return 8 * codec.nbytes(n) / n
