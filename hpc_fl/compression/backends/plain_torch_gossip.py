"""The kernels of lookahead gossip as torch operations. :mod:`.plain_torch` says when they run."""

from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad

from hpc_fl.compression.backends.plain_torch_rounding import hadamard_
from hpc_fl.compression.backends.rounding import sum_by_halves
from hpc_fl.compression.nearest_blocks import ROTATED_BLOCK, SIGN_BLOCK


def pack_signs(values: Tensor, bits: Tensor) -> None:
    """Write the sign bits of ``values`` (n,) to ``bits`` (ceil(n / 8),)."""
    signs = bits.new_zeros(8 * len(bits))
    signs[: len(values)] = values.signbit()
    bits.copy_((signs.view(-1, 8) * _bit_values(bits)).sum(1, dtype=torch.uint8))


def with_signs(sizes: Tensor, bits: Tensor) -> Tensor:
    """Return ``sizes`` (n,), negated where their bit is set."""
    # (bytes, 8) tests each bit of each byte. The padding bits of the last byte are cut off.
    return torch.where((bits[:, None] & _bit_values(bits)).view(-1)[: len(sizes)] != 0, -sizes, sizes)


def _bit_values(like: Tensor) -> Tensor:
    return torch.tensor([1 << bit for bit in range(8)], dtype=torch.uint8, device=like.device)


def encode_difference(
    x: Tensor, public: Tensor, residual: Tensor, bits: Tensor, scales: Tensor, squares: Tensor
) -> None:
    """Compute :meth:`~.lookahead.LookaheadKernels.encode_difference`."""
    difference = (residual + x).sub_(public)
    blocks = pad(difference, (0, -len(x) % SIGN_BLOCK)).view(-1, SIGN_BLOCK)
    # The elements in each block, without the padding of the last one.
    lengths = (len(x) - SIGN_BLOCK * torch.arange(len(blocks), device=x.device)).clamp_(max=SIGN_BLOCK)
    scales.copy_(sum_by_halves(blocks.abs()) / lengths)
    squares.copy_(sum_by_halves(blocks * blocks))
    pack_signs(difference, bits)


def mix_lookahead(
    rows: Tensor,
    scales: Tensor,
    sources: Tensor,
    weights: Tensor,
    step: float,
    gain: float,
    in_model: float,
    kept: float,
    *buffers: Tensor,
) -> None:
    """Compute :meth:`~.lookahead.LookaheadKernels.mix_lookahead`."""
    x, public, pull, trend, residual = buffers
    rest = (residual + x).sub_(public)
    trend.mul_(0.5)
    payloads = zip(rows.index_select(0, sources), scales.index_select(0, sources), weights, strict=True)
    for position, (bits, block_scales, weight) in enumerate(payloads):
        sent = with_signs(block_scales.repeat_interleave(SIGN_BLOCK)[: len(x)], bits)
        is_own_payload = position == 0
        if is_own_payload:
            rest -= sent
            public += sent
        pull += (weight - 1 if is_own_payload else weight) * sent
        trend += weight * sent

    x.copy_(public + step * pull + gain * trend + in_model * rest)
    residual.copy_(kept * rest)


def store_difference(x: Tensor, public: Tensor, residual: Tensor, squares: Tensor) -> None:
    """Compute :meth:`~.lookahead.LookaheadKernels.store_difference`."""
    blocks = pad(residual.add_(x).sub_(public), (0, -len(x) % SIGN_BLOCK)).view(-1, SIGN_BLOCK)
    squares.copy_(sum_by_halves(blocks.square_()))


def mix_sparse(
    indices: Tensor, values: Tensor, starts: Tensor, stops: Tensor, weights: Tensor, *rest: Any
) -> None:
    """Compute :meth:`~.lookahead.LookaheadKernels.mix_sparse`."""
    flips, weight, step, gain, in_model, kept, x, public, pull, trend, residual = rest
    padded = x.new_zeros(2, len(x) + 2)  # Both ends take the indices outside the row.
    for position, term in enumerate(map(slice, starts.tolist(), stops.tolist())):
        columns = indices[term].long().clamp(-1, len(x)) + 1
        # Row 0 takes the node's own term, and row 1 the sum of its neighbours' terms.
        padded[min(position, 1)].index_add_(0, columns, weights[position] * values[term])
    sent, others = padded[:, 1:-1]
    if flips is not None:
        for decoded in (sent, others):
            rotate_blocks(decoded, flips, 1, decoded)

    # The subtraction is in float32, as in the reference.
    weight_minus_one = float(torch.tensor(weight, dtype=torch.float32, device="cpu") - 1)
    pull.add_(weight_minus_one * sent).add_(others)
    trend.mul_(0.5).add_(weight * sent).add_(others)
    # public += sent and residual -= sent, in place. Then x = public + step pull + gain trend + in_model rest,
    # where rest is that new residual.
    x.copy_(public.add_(sent)).add_(step * pull).add_(gain * trend).add_(in_model * residual.sub_(sent))
    residual.mul_(kept)


def rotate_blocks(x: Tensor, flips: Tensor, inverse: int, out: Tensor) -> None:
    """Compute :meth:`~.rotation.RotationKernels.rotate_blocks`."""
    whole = len(x) - len(x) % ROTATED_BLOCK
    factors = with_signs(x.new_full((ROTATED_BLOCK,), 1 / 16), flips)  # 1 / sqrt(256) makes H orthogonal.
    blocks = x[:whole].view(-1, ROTATED_BLOCK)
    if inverse:
        out[:whole] = hadamard_(blocks.clone()).mul_(factors).view(-1)
    else:
        out[:whole] = hadamard_(blocks * factors).view(-1)
    out[whole:] = x[whole:].clone()  # out may be x.
