"""Per-step optimisers and parameters for which some ranks, or all, have no gradient; ranks are threads."""

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from hpc_fl.collectives.factory import reduction
from hpc_fl.comm.threads.transport import InProcessTransport, run_ranks
from hpc_fl.compression import BF16, Codec, LowRank, OneBit, TopK
from hpc_fl.core.flat import FlatModel
from hpc_fl.gossip.topology import complete, ring
from hpc_fl.optimizers import (
    AsynchronousOptimizer,
    DecentralisedOptimizer,
    Moments,
    OneBitAdam,
    OneBitLamb,
    SynchronousOptimizer,
    ZeroOneAdam,
)

RANKS = 3
STEPS = 10


class Branches(nn.Module):
    """``always`` takes part, ``unused`` never, ``some`` on rank 1 and not in every step."""

    def __init__(self) -> None:
        super().__init__()
        self.always = nn.Linear(4, 4)
        self.some = nn.Linear(4, 4)
        self.unused = nn.Linear(4, 4)

    def forward(self, step: int, rank: int) -> Tensor:
        x = torch.randn(5, 4, generator=torch.Generator().manual_seed(10 * step + rank))
        found: Tensor = self.always(x)
        if rank == 1 and step % 3 != 1:
            found = found + self.some(x).tanh()
        return (found - x.sin()).square().mean()


def adamw(parameters: Any) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr=0.05, weight_decay=0.5)


def along_the_mean(module: nn.Module) -> nn.Module:
    """Return the model that a single process trains on the mean of all ranks' losses."""
    model = copy.deepcopy(module)
    optimizer = adamw(model.parameters())
    for step in range(STEPS):
        optimizer.zero_grad()
        torch.stack([model(step, rank) for rank in range(RANKS)]).mean().backward()
        optimizer.step()
    return model


def trained(module: nn.Module, make: Callable[[FlatModel, InProcessTransport], Any]) -> list[nn.Module]:
    def work(transport: InProcessTransport) -> nn.Module:
        flat = FlatModel(copy.deepcopy(module))
        optimizer = make(flat, transport)
        for step in range(STEPS):
            flat.module(step, transport.rank).backward()
            optimizer.step()
        if isinstance(optimizer, AsynchronousOptimizer):
            optimizer.finish()
        return flat.module

    return run_ranks(RANKS, work)


def require_same(model: nn.Module, wanted: nn.Module, atol: float = 1e-5) -> None:
    for (name, one), other in zip(model.named_parameters(), wanted.parameters(), strict=True):
        torch.testing.assert_close(one, other, atol=atol, rtol=0, msg=f"{name} differs")


def test_synchronous_optimizer_skips_parameters_unused_on_all_ranks() -> None:
    module = Branches()
    wanted = along_the_mean(module)
    for model in trained(module, lambda flat, comm: SynchronousOptimizer(flat, adamw(flat.parameters), comm)):
        require_same(model, wanted)


@pytest.mark.parametrize(
    "codec", [BF16(), OneBit(), TopK(ratio=0.3), LowRank(1, ((4, 4), (4,)) * 3)], ids=str
)
def test_compression_does_not_move_unused_parameters(codec: Codec) -> None:
    module = Branches()

    def make(flat: FlatModel, comm: InProcessTransport) -> SynchronousOptimizer:
        return SynchronousOptimizer(flat, adamw(flat.parameters), comm, codec=codec)

    for model in trained(module, make):
        require_same(model.get_submodule("unused"), module.unused, atol=0)


MOMENTS: dict[str, Callable[..., Moments]] = {
    "1-bit Adam": lambda *given, **options: OneBitAdam(*given, warmup=5, **options),
    "1-bit LAMB": lambda *given, **options: OneBitLamb(*given, warmup=5, **options),
    "0/1 Adam": lambda *given, **options: ZeroOneAdam(
        *given, kappa=2, freeze=4, doubling=2, longest=2, **options
    ),
}


@pytest.mark.parametrize("name", MOMENTS)
def test_one_bit_optimizers_do_not_move_unused_parameters(name: str) -> None:
    """This holds for dense, compressed and local steps, once the ranks have synchronised."""
    module = Branches()

    def make(flat: FlatModel, comm: InProcessTransport) -> Moments:
        options = {"lr": 0.05, "weight_decay": 0.5}
        return MOMENTS[name](flat, reduction(comm), reduction(comm, OneBit()), **options)

    for model in trained(module, make):
        require_same(model.get_submodule("unused"), module.unused, atol=0)


def test_the_warm_up_is_adamw() -> None:
    """This includes parameters that get gradients only in some steps."""
    module = Branches()
    wanted = along_the_mean(module)

    def make(flat: FlatModel, comm: InProcessTransport) -> OneBitAdam:
        dense = reduction(comm), reduction(comm)
        return OneBitAdam(flat, *dense, warmup=STEPS, lr=0.05, weight_decay=0.5)

    for model in trained(module, make):
        require_same(model, wanted)


def words(step: int, rank: int) -> Tensor:
    """Rows 0 to 5 of 12 in the first steps, then all but the last."""
    return torch.randint(
        6 if step < 5 else 11, (8,), generator=torch.Generator().manual_seed(9 * step + rank)
    )


@pytest.mark.parametrize("name", MOMENTS)
def test_embedding_rows_first_used_after_warm_up_are_trained(name: str) -> None:
    """They train nearly as well as the others, with one warning. A row that is never used stays at zero."""
    start = torch.zeros(12, 3)

    def work(transport: InProcessTransport) -> Tensor:
        flat = FlatModel(nn.Embedding.from_pretrained(start.clone(), freeze=False))
        optimizer = MOMENTS[name](flat, reduction(transport), reduction(transport, OneBit()), lr=0.02)
        for step in range(240):
            (flat.module(words(step, transport.rank)) - 1).square().sum().backward()
            optimizer.step()
        return flat.params.view(12, 3)

    with pytest.warns(RuntimeWarning, match="elements of weight got their first gradient") as said:
        learnt = run_ranks(2, work)[0]
    assert len(said) == 1
    assert bool((learnt[11] == 0).all())
    assert float(learnt[6:11].mean()) > 0.5 * float(learnt[:6].mean()) > 0.02


def test_gossip_does_not_move_unused_parameters() -> None:
    module = Branches()

    def mixing(flat: FlatModel, comm: InProcessTransport) -> Any:
        return DecentralisedOptimizer(flat, adamw(flat.parameters), comm, complete(comm.size))

    def pairs(flat: FlatModel, comm: InProcessTransport) -> Any:
        return AsynchronousOptimizer(flat, adamw(flat.parameters), comm, ring(comm.size))

    for make in (mixing, pairs):
        for model in trained(module, make):
            require_same(model.get_submodule("unused"), module.unused, atol=1e-6)
