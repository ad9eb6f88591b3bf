"""Unusual training loops around hvd.DistributedOptimizer, compared with a single process."""

import copy
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss

from hpc_fl import horovod as hvd

STEPS = 6
Training = tuple[nn.Sequential, Any, Callable[[int], tuple[Tensor, Tensor]]]
"""Model, optimiser, and the batch of a step."""


@pytest.fixture(autouse=True)
def started() -> Iterator[None]:
    hvd.init()
    yield
    hvd.shutdown()


def rows(rank: int, step: int) -> tuple[Tensor, Tensor]:
    x = torch.randn(6, 2, 4, 4, generator=torch.Generator().manual_seed(100 * step + rank))
    return x, x.sin().flatten(1).sum(1, keepdim=True)


def two(made: Callable[[nn.Module], torch.optim.Optimizer], *, channels_last: bool = False) -> list[Training]:
    """The same training distributed, and in one process."""
    torch.manual_seed(0)
    layers = nn.Conv2d(2, 64, 3), nn.Tanh(), nn.Flatten(), nn.Linear(256, 600), nn.Linear(600, 1)
    ours = nn.Sequential(*layers)
    if channels_last:
        ours.to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    theirs = copy.deepcopy(ours)

    def joined(step: int) -> tuple[Tensor, Tensor]:
        x, y = zip(*(rows(rank, step) for rank in range(hvd.size())), strict=True)
        return torch.cat(x), torch.cat(y)

    mine = hvd.DistributedOptimizer(made(ours)), lambda step: rows(hvd.rank(), step)
    return [(ours, *mine), (theirs, made(theirs), joined)]


def require_same(trained: list[Training]) -> None:
    (ours, *_), (theirs, *_) = trained
    for parameter, wanted in zip(ours.parameters(), theirs.parameters(), strict=True):
        torch.testing.assert_close(parameter, wanted, atol=1e-5, rtol=1e-4)


def test_channels_last_works_with_a_fused_optimizer() -> None:
    """Fused optimisers work in memory order, so gradients must have the strides of their parameters."""
    trained = two(lambda model: torch.optim.Adam(model.parameters(), lr=1e-3, fused=True), channels_last=True)
    for model, optimizer, batch in trained:
        for step in range(STEPS):
            optimizer.zero_grad()
            x, y = batch(step)
            mse_loss(model(x), y).backward()
            optimizer.step()
    require_same(trained)


def test_schedulers_and_hooks_stay_with_an_optimiser_whose_state_is_broadcast() -> None:
    calls = []
    plain = torch.optim.SGD([nn.Parameter(torch.ones(3))], lr=1.0, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.StepLR(plain, 1, 0.5)
    optimizer = hvd.DistributedOptimizer(plain)
    optimizer.register_step_post_hook(lambda *_: calls.append(1))
    hvd.broadcast_optimizer_state(optimizer, 0)
    for _ in range(3):
        optimizer.zero_grad()
        optimizer.param_groups[0]["params"][0].sum().backward()
        optimizer.step()
        scheduler.step()
    assert optimizer.param_groups[0]["lr"] == 0.125
    assert len(calls) == 3


def test_gradients_held_by_the_caller_are_not_overwritten() -> None:
    (model, optimizer, batch), _ = two(lambda model: torch.optim.SGD(model.parameters(), lr=0.001))
    kept: list[Tensor] = []
    copies: list[Tensor] = []
    for step in range(STEPS):
        optimizer.zero_grad()
        x, y = batch(step)
        mse_loss(model(x), y).backward()
        optimizer.step()
        # Some as they are, some as views of them.
        kept += [p.grad.flatten() if step % 2 else p.grad for p in model.parameters() if p.grad is not None]
        copies += [grad.clone() for grad in kept[len(copies) :]]
    assert all(map(torch.equal, kept, copies))


def test_unreferenced_gradient_memory_is_reused() -> None:
    """Allocating it in every step would take longer than the exchange."""
    (model, optimizer, batch), _ = two(lambda model: torch.optim.SGD(model.parameters(), lr=0.001))
    places = set()
    for step in range(STEPS):
        optimizer.zero_grad()
        x, y = batch(step)
        mse_loss(model(x), y).backward()
        optimizer.step()
        if step:  # the first one finds out in which order gradients come
            places.add(tuple(p.grad.data_ptr() for p in model.parameters() if p.grad is not None))
    assert len(places) == 1 or hvd.size() == 1


def test_a_line_search_decides_alike_on_all_ranks() -> None:
    trained = two(
        lambda model: torch.optim.LBFGS(model.parameters(), max_iter=4, line_search_fn="strong_wolfe")
    )
    for model, optimizer, batch in trained:
        x, y = batch(0)

        def loss(
            model: nn.Module = model, optimizer: Any = optimizer, x: Tensor = x, y: Tensor = y
        ) -> Tensor:
            optimizer.zero_grad()
            found = mse_loss(model(x), y)
            found.backward()
            return found

        for _ in range(2):
            optimizer.step(loss)
    for parameter in trained[0][0].parameters():
        assert torch.equal(parameter, hvd.broadcast(parameter.detach(), 0))
    (ours, _, _), (theirs, _, _) = trained
    x, y = trained[1][2](0)
    with torch.no_grad():
        assert float(mse_loss(ours(x), y)) == pytest.approx(float(mse_loss(theirs(x), y)), rel=0.05)


def test_layers_are_frozen_between_a_step_and_the_next_backward_pass() -> None:
    trained = two(lambda model: torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.9))
    for model, optimizer, batch in trained:
        for step in range(STEPS):
            model[0].requires_grad_(step not in (2, 3))
            x, y = batch(step)
            mse_loss(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
    require_same(trained)


def test_a_backward_pass_that_fails_leaves_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOROVOD_FUSION_THRESHOLD", "2000")
    trained = two(lambda model: torch.optim.SGD(model.parameters(), lr=0.001))

    def fail(_: Tensor) -> None:
        raise RuntimeError("out of memory")

    for model, optimizer, batch in trained:
        for step in range(STEPS):
            optimizer.zero_grad()
            x, y = batch(step)
            hidden = model[:3](x)
            if step == 3:
                hidden.register_hook(fail)
                with pytest.raises(RuntimeError, match="out of memory"):
                    mse_loss(model[3:](hidden), y).backward()
                continue
            mse_loss(model[3:](hidden), y).backward()
            optimizer.step()
    require_same(trained)


def test_two_partial_backward_passes_work_without_overlap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HPC_FL_OVERLAP", "0")
    trained = two(lambda model: torch.optim.SGD(model.parameters(), lr=0.001))
    for model, optimizer, batch in trained:
        for step in range(STEPS):
            optimizer.zero_grad()
            x, y = batch(step)
            hidden = model[:3](x)
            hidden.square().mean().backward()
            mse_loss(model[3:](hidden.detach()), y).backward()
            optimizer.step()
    require_same(trained)
