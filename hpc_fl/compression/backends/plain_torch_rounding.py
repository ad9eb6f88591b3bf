"""The kernels of nearest rounding as torch operations, bitwise identical to those of :mod:`.rounding`."""

from functools import cache, lru_cache
from math import gcd

import torch
from torch import Tensor
from torch.nn.functional import pad

from hpc_fl.compression.backends.geometric_levels import (
    COUNTED_DEPTH,
    GEOMETRIC,
    GREATEST_DEPTH,
    MEAN_DEPTH,
    MOST_ROUNDED_UP,
    OCTAVE,
    SPACINGS,
    STEP_UNITS,
)
from hpc_fl.compression.backends.refusal import Refusal
from hpc_fl.compression.backends.rounding import (
    LEAST_MAGNITUDE,
    MAGNITUDE_LIMIT,
    rotation_factors,
    sum_by_halves,
)
from hpc_fl.compression.nearest_blocks import ROTATED_BLOCK, ROTATED_WIDTH, nearest_block


def add_rounded(
    g: Tensor,
    e: Tensor | None,
    residual: Tensor | None,
    width: int,
    codes: Tensor,
    scales: Tensor,
    adaptive: int = 0,
    key: int = 0,
) -> None:
    """Compute :meth:`~.rounding.RoundingKernels.add_rounded`. The test for NaN waits for the device."""
    total = g if e is None else g + e
    block = nearest_block(width)
    y = pad(total, (0, -len(total) % block)).view(len(scales), block)  # a copy, even without padding
    if width <= ROTATED_WIDTH:
        hadamard_(y.mul_(_factors(y.device, key)))

    if width == 1:
        _encode_signs(y, codes, scales)
    else:
        adapts = adaptive and width in STEP_UNITS  # Only 4 and 8 bits have geometric levels.
        _encode_levels(y, g if adapts else None, width, codes, scales)
    del y  # Decoding reuses its memory.
    if residual is not None:
        torch.sub(total, _decoded(codes[None], scales[None], None, width, key)[: len(total)], out=residual)


def _unsent(top: Tensor) -> Tensor:
    """Return which blocks are too small to be sent, after checking that all magnitudes are in range."""
    if not (top < MAGNITUDE_LIMIT).all():
        raise Refusal.NOT_FINITE()
    return top < LEAST_MAGNITUDE


def _encode_signs(y: Tensor, codes: Tensor, scales: Tensor) -> None:
    """Write the signs and the mean magnitude of each row of ``y``, which is overwritten."""
    bits = y.signbit().view(torch.uint8).view(-1, 8).mul_(_bit_values(y.device))
    top = sum_by_halves(y.abs_()) / ROTATED_BLOCK
    # Adding 0x8000 before the shift rounds a float32 to the nearest bf16.
    scales.view(torch.int16).copy_(top.masked_fill_(_unsent(top), 0).view(torch.int32) + 0x8000 >> 16)
    torch.sum(bits, 1, dtype=torch.uint8, out=codes)


def _encode_levels(y: Tensor, g: Tensor | None, width: int, codes: Tensor, scales: Tensor) -> None:
    """Write the codes and the scale of each row of ``y``. With the new values ``g``, the levels adapt."""
    sizes = y.abs()
    top = sizes.amax(1)[:, None]
    unsent = _unsent(top)
    if g is not None:  # An element is fresh if its update is not zero. A block without any is not sent.
        fresh = pad(g, (0, y.numel() - len(g))).view(y.shape) != 0
        unsent |= ~fresh.any(1, keepdim=True)

    # Blocks that are not sent are filled with ones, which need no special arithmetic.
    sizes = sizes.masked_fill_(unsent, 1)
    top = top.masked_fill(unsent, 1)
    if g is not None:
        # Both kinds of levels give a pair (q, scale bits). Each block takes the pair that suits it.
        is_spread, *spread = _geometric_levels(sizes, fresh, width)
        pairs = zip(spread, _even_levels(sizes, top, width), strict=True)
        q, bits = (torch.where(is_spread, *pair) for pair in pairs)
    elif width == ROTATED_WIDTH:
        q, bits = _two_levels(sizes, top)
    else:
        q, bits = _even_levels(sizes, top, width)

    scales.view(torch.int16).copy_(bits.masked_fill_(unsent, 0).view(-1))
    # A code is the level q, with the sign in bit width - 1.
    code = q.to(torch.uint8).masked_fill_(unsent, 0) | y.signbit().to(torch.uint8) << width - 1
    codes.copy_(_regrouped(code, width, 8))


def sum_rounded(
    rows: Tensor,
    scales: Tensor,
    shares: Tensor | None,
    width: int,
    factor: float,
    base: Tensor | None,
    weight: float,
    out: Tensor,
    key: int = 0,
) -> None:
    """Compute :meth:`~.rounding.RoundingKernels.sum_rounded`."""
    total = _decoded(rows, scales, shares, width, key)[: len(out)].mul_(factor)
    out.copy_(total if base is None else total.add_(base * weight))


def _even_levels(sizes: Tensor, top: Tensor, width: int) -> tuple[Tensor, Tensor]:
    """Return the nearest levels, in the memory of ``sizes``, and the scales' bits, rounded up to bf16."""
    # A GPU replaces a division that involves a Python number by a product with a rounded reciprocal.
    bits = (top / torch.full_like(top, 2 ** (width - 1) - 1)).view(torch.int32) + 0xFFFF >> 16
    return sizes.mul_(torch.ones_like(top) / _float_of(bits)).add_(0.5).floor_(), bits


def _geometric_levels(sizes: Tensor, fresh: Tensor, width: int) -> tuple[Tensor, Tensor, Tensor]:
    """Compute :func:`~.geometric_levels.geometric_levels`, with scales that fit into int16."""
    heights = sizes.view(torch.int32) >> 16
    top_level = 2 ** (width - 1) - 1
    highest = heights.amax(1, keepdim=True)

    counted = fresh & (heights >= highest - COUNTED_DEPTH)
    depths = (highest - heights).mul_(counted)
    count = counted.sum(1, keepdim=True, dtype=torch.int32)
    depth_sum = depths.sum(1, keepdim=True, dtype=torch.int32)
    deepest = depths.amax(1, keepdim=True)
    has_outlier = deepest > GREATEST_DEPTH

    reach = torch.maximum(3 * depth_sum // (2 * count).clamp_min(1), deepest * has_outlier)
    spacing = ((reach + 3 * OCTAVE // 2) // (3 * OCTAVE) - 2).clamp(0, SPACINGS - 1)
    top = (highest + SPACINGS // 2) & -SPACINGS
    step = (spacing + 2) * STEP_UNITS[width]

    below_top = (top + step - (step // 2).clamp_max(MOST_ROUNDED_UP) - heights).floor_divide_(step)
    is_sent = heights > (top - (top_level - 1) * step - OCTAVE).clamp_min(0)
    levels = (top_level - below_top).clamp_min_(1).mul_(is_sent)
    is_spread = (depth_sum > MEAN_DEPTH * count) | has_outlier
    return is_spread, levels, top + spacing - GEOMETRIC


def _geometric_sizes(levels: Tensor, scales: Tensor, width: int) -> Tensor:
    """Compute :func:`~.geometric_levels.geometric_sizes` of int16 ``scales``."""
    bits = scales.int()
    top = bits & (GEOMETRIC - SPACINGS)
    step = (bits % SPACINGS + 2) * STEP_UNITS[width]
    top_level = 2 ** (width - 1) - 1
    return _float_of((levels * step).add_(top - top_level * step).clamp_min_(0).mul_(levels > 0))


def _two_levels(sizes: Tensor, top: Tensor) -> tuple[Tensor, Tensor]:
    """Return the 2-bit levels and the bits of the scales. :mod:`.rounding` gives the formulas."""
    top_count = torch.full_like(top, 2047)
    counts = sizes.mul_(top_count / top).add_(0.5).floor_().int()
    squares = counts * counts
    total = squares.sum(1, keepdim=True, dtype=torch.int32)
    q = (squares.mul_(ROTATED_BLOCK) >= total).int()
    # With q in {0, 1}, the squared level (2q + 1)^2 is 8q + 1.
    dot, norm = (terms.sum(1, keepdim=True).float() for terms in (counts * (2 * q + 1), 8 * q + 1))
    scale = torch.minimum(total.float() / dot, 1.5 * (dot / norm)) * (top / top_count)
    return q, scale.view(torch.int32) + 0x8000 >> 16


def _decoded(rows: Tensor, scales: Tensor, shares: Tensor | None, width: int, key: int) -> Tensor:
    """Return the weighted sum of the rows' values, with the padding."""
    total = rows.new_zeros((scales.shape[1], nearest_block(width)), dtype=torch.float32)
    steps = scales.view(torch.bfloat16).float()
    bits = scales.view(torch.int16)[:, :, None]
    if width in STEP_UNITS:  # Geometric levels, which a scale's sign bit marks, include their scale.
        steps.masked_fill_(bits[:, :, 0] < 0, 1)

    # Each row is one payload. step (blocks,) is its scales times its share.
    for row, scale_bits, step in zip(
        rows, bits, steps if shares is None else steps * shares[:, None], strict=True
    ):
        if width == 1:
            is_negative = (row[:, None] & _bit_values(row.device)).bool().view(total.shape)
            total += torch.where(is_negative, -step[:, None], step[:, None])
            continue
        code = _regrouped(row, 8, width).view(total.shape)
        q = code & (2 ** (width - 1) - 1)  # The level, without the sign bit. So code > q means negative.
        level = (2 * q + 1 if width <= ROTATED_WIDTH else q).float()
        if width in STEP_UNITS:
            level = torch.where(scale_bits < 0, _geometric_sizes(q, scale_bits, width), level)
        total += torch.where(code > q, -level, level).mul_(step[:, None])

    if width <= ROTATED_WIDTH:
        return hadamard_(total).mul_(_factors(total.device, key)).view(-1)
    return total.view(-1)


def _regrouped(numbers: Tensor, bits: int, new_bits: int) -> Tensor:
    """Read uint8 ``numbers`` of ``bits`` bits as a little-endian stream, and cut it every ``new_bits``."""
    # Split the numbers into pieces of ``unit`` bits, and then join as many pieces as make up a new number.
    unit = gcd(bits, new_bits)
    shifts = torch.arange(0, 8, unit, dtype=torch.uint8, device=numbers.device)
    pieces: Tensor = numbers.reshape(-1, 1) >> shifts[: bits // unit] & 2**unit - 1
    return (pieces.view(-1, new_bits // unit) << shifts[: new_bits // unit]).sum(1, dtype=torch.uint8)


def hadamard_(blocks: Tensor) -> Tensor:
    """Replace each row of 256 elements by its unnormalised Hadamard transform."""
    source = blocks
    target = torch.empty_like(blocks)
    signs = _butterfly_signs(blocks.device)
    for stage in range(8):  # An even number of stages ends in `blocks`.
        pairs = source.view(-1, 2, 1 << stage)  # The middle axis pairs the elements that are 2^stage apart.
        # A product with 1 or -1 is exact, so these are the bits of a sum and a difference.
        torch.addcmul(pairs[:, :1], pairs[:, 1:], signs, out=target.view(pairs.shape))
        source, target = target, source
    return blocks


@cache
def _butterfly_signs(device: torch.device) -> Tensor:
    return torch.tensor([[1.0], [-1.0]], dtype=torch.float32, device=device)


@cache
def _bit_values(device: torch.device) -> Tensor:
    return torch.tensor([1 << bit for bit in range(8)], dtype=torch.uint8, device=device)


@lru_cache(64)
def _factors(device: torch.device, key: int) -> Tensor:
    return torch.from_numpy(rotation_factors(key)).to(device)


def _float_of(bf16_bits: Tensor) -> Tensor:
    return (bf16_bits << 16).view(torch.float32)
