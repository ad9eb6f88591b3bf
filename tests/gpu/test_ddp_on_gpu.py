"""``ddp.compress`` on the stand-in GPUs, with the stand-in for NCCL."""

from copy import deepcopy
from functools import partial

import pytest
import standin
import torch
import torch.distributed as dist
from gloo_ranks import in_threads
from laws.ddp_ranks import MAIN, Net, Rank, assert_conserved, with_optimizer
from standin.nccl import UserProcessGroup
from torch.amp import GradScaler
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.standin, pytest.mark.gpus(2)]


@pytest.fixture(autouse=True)
def _ddp_in_threads(monkeypatch):
    monkeypatch.setattr(DistributedDataParallel, "_active_ddp_module", None)  # Threads leave it set.


def on_gpus(work):
    """Return ``work(group, module)`` of two ranks, each with its own GPU."""
    store, modules = dist.HashStore(), [Net(branches=True).to(f"cuda:{rank}") for rank in range(2)]

    def run(rank):
        torch.cuda.set_device(rank)
        return work(UserProcessGroup(store, rank, 2), modules[rank])

    return in_threads(2, run)


def train_with_an_overflow(rank):
    """Take step 2 with a GradScaler, after a step that overflows on rank 1."""
    scaler = GradScaler("cuda", growth_interval=1)
    for step, factor in ((9, torch.inf if rank.rank else 1.0), (2, 1.0)):
        scaler.scale(rank.ddp(step, rank.rank) * factor).backward()
        scaler.step(rank.optimizer)
        scaler.update()
        rank.optimizer.zero_grad()


def test_dense_equals_ddp():
    def work(group, module):
        plain, dense = (Rank(group, module, how, find_unused_parameters=True) for how in ("plain DDP", None))
        assert torch.equal(plain.train(range(2)).weights, dense.train(range(2)).weights)
        dense.state.close()

    on_gpus(work)


@pytest.mark.sampled
@pytest.mark.parametrize("name", MAIN)
def test_gradients_are_conserved_and_a_scaled_resume_is_exact(name):
    def work(group, module):
        options = {"find_unused_parameters": True, "bucket_cap_mb": None}
        first, second = (Rank(group, module, MAIN[name], **options) for _ in range(2))
        second.state.load_state_dict(first.train(range(2)).state.state_dict())
        second.module.load_state_dict(first.module.state_dict())
        train_with_an_overflow(second)
        assert torch.equal(second.weights, first.train([2]).weights)
        saved = first.state.state_dict(gather=True)
        assert all(tensor.is_cpu for tensor in saved["ranks"][first.rank].values())
        first.state.close()
        second.state.close()
        return first, saved

    assert_conserved(on_gpus(work))


@pytest.mark.parametrize(("ratio", "options"), [(None, {"fused": True}), (0.02, {})], ids=str)
def test_compensated_adamw_skips_an_overflow_and_resumes_exactly(ratio, options):
    make = partial(torch.optim.AdamW, lr=0.01, **options)

    def work(group, module):
        first, second = (
            with_optimizer(group, module, make, ratio, find_unused_parameters=True, bucket_cap_mb=None)
            for _ in range(2)
        )
        second.state.load_state_dict(first.train(range(2)).state.state_dict())
        second.module.load_state_dict(first.module.state_dict())
        second.optimizer.load_state_dict(deepcopy(first.optimizer.state_dict()))
        train_with_an_overflow(second)
        assert torch.equal(second.weights, first.train([2]).weights)
        assert first.module(0, 0) < module(0, 0)
        first.state.close()
        second.state.close()
        return first.weights

    assert torch.equal(*on_gpus(work))


def test_only_payloads_reach_the_host():
    def work(group, module):
        rank = Rank(group, module, "topk", find_unused_parameters=True, bucket_cap_mb=None)
        for step in range(2):
            rank.ddp(step, rank.rank).backward()
        rank.state.close()
        return rank.state.dense_bytes

    with standin.record() as activity:
        dense = sum(on_gpus(work))
    assert 0 < activity.d2h.nbytes < dense / 5


@pytest.mark.parametrize("ratio", [None, 0.02])
def test_the_residual_of_a_spike_is_damped(ratio):
    def work(group, module):
        make, lengths = partial(torch.optim.AdamW, lr=1e-4), []
        rank = with_optimizer(group, module, make, ratio, find_unused_parameters=True, bucket_cap_mb=None)
        for step, factor in enumerate((1.0, 1000.0, 1.0, 1.0)):
            (rank.ddp(step, rank.rank) * factor).backward()
            lengths.append(float(rank.module.head.weight.grad.norm()))
            rank.step()
        rank.state.close()
        return lengths

    first, _, after_the_spike, last = on_gpus(work)[0]
    assert last < 3 * first < after_the_spike / 10
