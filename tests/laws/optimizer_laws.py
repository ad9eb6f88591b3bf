"""Properties of the 1-bit optimisers on any transport, and helpers for their tests.

Every rank calls each law. Gradients are seeded by rank and step, so every rank can compute the others'. Their
magnitudes vary widely, and one element never gets a gradient.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import torch
from safetensors.torch import load, save
from torch import Tensor, nn

from hpc_fl.collectives.factory import reduction
from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, Identity, OneBit
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.exchange import Transforms
from hpc_fl.optimizers import Moments, OneBitAdam, OneBitLamb, ZeroOneAdam
from hpc_fl.privacy import Clip

Make = Callable[..., Moments]
Law = Callable[[Transport, Make], None]

WARMUP: Final = 3
MAKERS: Final[dict[str, Make]] = {
    "onebit adam": lambda *given, **options: OneBitAdam(*given, warmup=WARMUP, **options),
    "onebit lamb": lambda *given, **options: OneBitLamb(*given, warmup=WARMUP, **options),
    "zero one adam": lambda *given, **options: ZeroOneAdam(
        *given, **{"kappa": 2, "freeze": 6, "doubling": 2, "longest": 3} | options
    ),
}
IDLE: Final = 5
"""The element that gets no gradient."""


def model() -> FlatModel:
    """Build a fixed model of 163 parameters in four tensors, without the generator that threads share."""
    module = nn.Sequential(nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 3))
    flat = FlatModel(module)
    flat.params.copy_(torch.randn(flat.trainable, generator=torch.Generator().manual_seed(1)))
    return flat


def gradient(rank: int, step: int, n: int) -> Tensor:
    """Return a rank's gradient (n,) for a step. Its magnitudes range from 1e-3 to 10."""
    rng = torch.Generator().manual_seed(1000 * step + rank)
    sizes = torch.logspace(-3, 1, n)[torch.randperm(n, generator=torch.Generator().manual_seed(2))]
    g = (torch.randn(n, generator=rng) + 0.3) * sizes
    g[IDLE] = 0
    return g


def feed(flat: FlatModel, g: Tensor) -> None:
    """Put a flat gradient where a backward pass would."""
    for segment, parameter in zip(flat.segments, flat.parameters, strict=True):
        parameter.grad = segment.of(g).clone().to(parameter.dtype)


def set_up[Optimizer: Moments](
    transport: Transport, make: Callable[..., Optimizer], codec: Codec | None = None, **options: object
) -> tuple[FlatModel, Optimizer, Ledger]:
    """Return a model, its optimiser (lr 0.01 unless given) and the ledger of all that it sends."""
    flat = model()
    ledger = Ledger()
    dense = reduction(transport, Identity(), ledger=ledger)
    compressed = reduction(transport, codec or OneBit(), ledger=ledger)
    return flat, make(flat, dense, compressed, **{"lr": 0.01, **options}), ledger


def run(transport: Transport, flat: FlatModel, optimizer: Moments, steps: int) -> list[Tensor]:
    """Take ``steps`` steps and return the parameters after each."""
    seen = []
    for _ in range(steps):
        feed(flat, gradient(transport.rank, optimizer.steps, flat.trainable))
        optimizer.step()
        seen.append(flat.params.clone())
    return seen


def agreed(transport: Transport, x: Tensor) -> bool:
    """Return whether ``x`` is bitwise identical on all ranks."""
    return len(set(allgather_bytes(transport, x.numpy().tobytes()))) == 1


def together(optimizer: Moments) -> bool:
    """Return whether the ranks should have the same parameters now."""
    return not getattr(optimizer, "local_steps", 0)


def law_ranks_agree(transport: Transport, make: Make) -> None:
    """Parameters are bitwise identical on all ranks after every step, and differ after a local step."""
    for preconditioned in (True, False):
        flat, optimizer, _ = set_up(transport, make, preconditioned=preconditioned, weight_decay=0.1)
        for _ in range(10):
            run(transport, flat, optimizer, 1)
            alike = agreed(transport, flat.params)
            assert alike == (together(optimizer) or transport.size == 1)
            assert bool(flat.params.isfinite().all())


def law_state_continues(transport: Transport, make: Make) -> None:
    """An optimiser restored from a dense or a compressed step continues bitwise identically."""
    for saved_step in (2, 9):
        flat, optimizer, _ = set_up(transport, make)
        run(transport, flat, optimizer, saved_step)
        state = load(save(optimizer.state_dict()))
        params = flat.params.clone()
        uninterrupted = run(transport, flat, optimizer, 5)
        other, resumed, _ = set_up(transport, make)
        resumed.load_state_dict(state)
        other.load(params)
        for expected, found in zip(uninterrupted, run(transport, other, resumed, 5), strict=True):
            assert expected.equal(found)


def law_a_bad_gradient_is_left_out(transport: Transport, make: Make) -> None:
    """A NaN of one rank reaches nobody, in dense and compressed steps; where all have one, nothing moves."""
    flat, optimizer, _ = set_up(transport, make)
    last = transport.size - 1
    for step in (0, 4):
        run(transport, flat, optimizer, step - optimizer.steps)
        g = gradient(transport.rank, step, flat.trainable)
        if transport.rank == last:
            g[7] = float("nan")
        feed(flat, g)
        before = flat.params.clone()
        steps_before = optimizer.steps
        assert optimizer.step().left_out == (last,)
        assert bool(flat.params.isfinite().all())
        assert agreed(transport, flat.params)
        if transport.size == 1:
            assert flat.params.equal(before)
            assert optimizer.steps == steps_before


def law_clipping_bounds_what_a_rank_does_to_the_others(transport: Transport, make: Make) -> None:
    """With ``Clip`` a rank counts as if its batches had given a gradient of that norm, in every step."""
    norm = 0.5
    ledger = Ledger()
    clip = Transforms([Clip(norm, ledger)])
    clipped, optimizer, _ = set_up(transport, make, transforms=clip, rank=transport.rank)
    tame, other, _ = set_up(transport, make)
    for step in range(8):
        g = gradient(transport.rank, step, tame.trainable) * (1e8 if transport.rank == 0 else 1e-3)
        feed(clipped, g)
        optimizer.step()
        feed(tame, g * min(1.0, norm / float(g.double().norm())))
        other.step()
        assert step >= WARMUP or optimizer.momentum.norm() <= norm * 1.001
        torch.testing.assert_close(clipped.params, tame.params, rtol=1e-3, atol=1e-4)
    assert ledger.take().get("clipped", 0) == (8 if transport.rank == 0 else 0)


LAWS: Final[tuple[Law, ...]] = (
    law_ranks_agree,
    law_state_continues,
    law_a_bad_gradient_is_left_out,
    law_clipping_bounds_what_a_rank_does_to_the_others,
)
