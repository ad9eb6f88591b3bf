"""Dropout under vmap: each party's masks are drawn outside the traced step, which takes them as inputs.

Every kind of dropout, also inside attention, reaches one of three ATen operations, which are intercepted. A
party's masks depend only on its key, and not on its row, its group or the padding of its batches.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from hpc_fl.core.rng import Int64Array, Words, columns_of, extend_keys, key
from hpc_fl.training.batching.upload import upload

_aten = torch.ops.aten

_MULTIPLIER: Final = 0xBF58476D1CE4E5B9 - 2**64
"""A multiplier of SplitMix64, as int64."""


class Draw(NamedTuple):
    """The layout of one mask of a forward pass, and the probability that an element is 1."""

    shape: torch.Size
    stride: tuple[int, ...]
    keep: float


class _Interception(TorchDispatchMode):
    """Replaces the random operations of dropout with the given masks; see :func:`given_masks`."""

    def __init__(self, masks: Sequence[Tensor] | None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._masks = masks
        self.draws: list[Draw] = []

    def __torch_dispatch__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if kwargs and kwargs.get("generator") is not None:
            raise NotImplementedError("it draws random numbers from a generator of its own")
        if func is _aten.bernoulli_.float:
            return args[0].copy_(self._next_mask(*args))
        if func is _aten.bernoulli.p:  # A copy, because dropout scales its mask in place.
            return self._next_mask(*args).to(args[0].dtype, copy=True)
        if func is _aten.native_dropout.default and args[2] is not False:  # The arguments are (x, p, train).
            x = args[0]
            keep = 1 - args[1]
            mask = self._next_mask(x, keep).bool()
            # The backward operation computes x * mask * scale in one kernel.
            return _aten.native_dropout_backward(x, mask, 1 / keep if keep else 0.0), mask
        return func(*args, **(kwargs or {}))

    def _next_mask(self, like: Tensor, keep: float = 0.5) -> Tensor:
        number = len(self.draws)
        self.draws.append(Draw(like.shape, like.stride(), keep))
        if self._masks is None:
            return torch.ones_like(like)
        if number >= len(self._masks) or self._masks[number].shape != like.shape:
            raise NotImplementedError("it draws other random masks for a group than for one party")
        return self._masks[number]


@contextmanager
def given_masks(masks: Sequence[Tensor] | None) -> Iterator[list[Draw]]:
    """Make dropout take ``masks`` in order, or keep everything if None. Yield a growing list of its draws."""
    interception = _Interception(masks)
    with interception:
        yield interception.draws


class GroupMasks:
    """The dropout masks of a group of B parties over S steps. On the CPU they equal the loop executor's.

    Args:
        draws: Returns the draws of one party's forward pass, given its batch size.
        keys: The seed (B,) that the loop executor gives each party's generator.
        sizes: The number of real samples (S, B) in each batch.
        x: The group's padded inputs (width, b, ...).
    """

    def __init__(
        self, draws: Callable[[int], tuple[Draw, ...]], keys: Words, sizes: Int64Array, x: Tensor
    ) -> None:
        self._draws = draws
        self._padded = draws(x.shape[1])
        self._sizes = sizes
        self._device = x.device
        self._masks = [x.new_ones((len(x), *draw.shape), dtype=torch.float32) for draw in self._padded]
        if x.is_cpu:
            self._generators = [torch.Generator().manual_seed(seed) for seed in keys.tolist()]
            self._by_party = list(zip(*(mask.unbind() for mask in self._masks), strict=True))
        else:
            odd = columns_of(keys, len(sizes)) | np.uint64(1)  # An even factor would lose bits.
            self._step_keys = upload(torch.from_numpy(odd.view(np.int64)), x.device)

    def draw(self, step: int, width: int) -> list[Tensor]:
        """Return the masks (width, ...), valid until the next call. Call it once for each step, in order."""
        if self._device.type == "cpu":
            self._draw_as_loop(step)
        else:
            self._draw_by_hash(step, width)
        return [mask[:width] for mask in self._masks]

    def _draw_as_loop(self, step: int) -> None:
        """Repeat the loop's calls exactly, because a mask's values depend on its shape and strides."""
        parties = zip(self._sizes[step].tolist(), self._generators, self._by_party, strict=False)
        for size, generator, masks in parties:
            if not size:
                continue
            for (shape, stride, keep), mask in zip(self._draws(size), masks, strict=True):
                if shape == mask.shape and stride == mask.stride():
                    mask.bernoulli_(keep, generator=generator)
                else:
                    unpadded = mask.new_empty_strided(shape, stride).bernoulli_(keep, generator=generator)
                    without_padding(mask, shape).copy_(unpadded)

    def _draw_by_hash(self, step: int, width: int) -> None:
        """Hash each pair of a party and an element, in four launches and one more for each mask."""
        bits = self._step_keys[:width, step, None] * _element_keys(self._padded, self._device)
        # (width, elements of all masks). One shift and one multiplication mix the product's bits.
        bits.bitwise_xor_(bits >> 32).mul_(_MULTIPLIER)
        parts = bits.split_with_sizes([draw.shape.numel() for draw in self._padded], 1)
        for draw, mask, part in zip(self._padded, self._masks, parts, strict=True):
            bound = min(int(draw.keep * 2**64), 2**64 - 1) - 2**63  # The bits are uniform over int64.
            torch.lt(part, bound, out=mask[: len(part)].view(part.shape))


def without_padding(mask: Tensor, shape: torch.Size) -> Tensor:
    """Return the view of a padded batch's ``mask`` that belongs to a shorter batch's mask of ``shape``."""
    squeezed = (0,) * (mask.dim() - len(shape))  # A model may squeeze a batch of one sample.
    return mask[squeezed][tuple(slice(length) for length in shape)]


@lru_cache(maxsize=2)
def _element_keys(draws: tuple[Draw, ...], device: torch.device) -> Tensor:
    """Return a random int64 for each element of each mask, from its coordinates, which padding preserves."""
    parts = []
    for number, draw in enumerate(draws):
        keys = np.array([key(number)], np.uint64)
        for length in draw.shape:
            keys = extend_keys(keys[:, None], np.arange(length)).reshape(-1)
        parts.append(keys)
    return upload(torch.from_numpy(np.concatenate(parts).view(np.int64)), device)
