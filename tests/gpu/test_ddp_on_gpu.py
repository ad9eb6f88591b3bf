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
from torch import nn
from torch.amp import GradScaler
from torch.nn.parallel import DistributedDataParallel

from hpc_fl.collectives.rows import RowLink
from hpc_fl.comm.group import transport_on
from hpc_fl.compression import BF16, OneBit, TopK
from hpc_fl.ddp import compress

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


@pytest.mark.parametrize(("ratio", "options"), [(0.05, {"fused": True}), (0.02, {})], ids=str)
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


@pytest.mark.parametrize(("ratio", "view"), [(1 / 7.5, True), (1 / 15, False)])
def test_a_quantiser_conserves_accumulated_gradients_and_forgets_a_spike_and_an_overflow(ratio, view):
    make = partial(torch.optim.SGD, lr=0.01, fused=True)

    def work(group, module):
        options = {"find_unused_parameters": True, "bucket_cap_mb": None, "gradient_as_bucket_view": view}
        rank = with_optimizer(group, module, make, ratio, **options)
        for factor in (1e6, torch.inf):
            (rank.ddp(9, rank.rank) * (factor if rank.rank else 1.0)).backward()
            rank.optimizer.zero_grad(set_to_none=False)
        rank.backward(0)
        rank.train([2])
        saved = rank.state.state_dict(gather=True)
        rank.state.close()
        return rank, saved

    assert_conserved(on_gpus(work))


@pytest.mark.parametrize("view", [False, True])
def test_telling_accumulation_from_a_discard_reads_no_gradient(view, monkeypatch):
    monkeypatch.setattr("hpc_fl.ddp.discards.is_nonzero", lambda _: pytest.fail("waited for a GPU"))

    def work(group, module):
        options = {"find_unused_parameters": True, "bucket_cap_mb": None, "gradient_as_bucket_view": view}
        rank = with_optimizer(group, module, partial(torch.optim.SGD, lr=0.01, fused=True), **options)
        for step in (0, 2, 3):
            rank.ddp(step, rank.rank).backward()
            if step:
                nn.utils.clip_grad_norm_(rank.module.parameters(), 0.1)
                rank.step(set_to_none=False)
        rank.state.close()

    on_gpus(work)


TWELVE_BUCKETS = {
    "onebit": {"codec": OneBit()},
    "topk": {"codec": TopK(ratio=0.01)},
    "bounded": {"codec": TopK(ratio=0.01), "scheme": "bounded"},
    "bf16": {"codec": BF16()},
    "adamw": {},
    "adamw at 1/20": {"ratio": 0.05},
    "adamw at 1/50": {"ratio": 0.02},
}


@pytest.mark.wide
@pytest.mark.sampled
@pytest.mark.usefixtures("gpus_of_their_own")
@pytest.mark.parametrize("hosts", ["aa", "aabb"])
@pytest.mark.parametrize("case", TWELVE_BUCKETS)
def test_a_step_of_12_buckets_waits_twice_and_exchanges_on_a_side_stream(case, hosts, monkeypatch):
    store, options, streams, move = dist.HashStore(), TWELVE_BUCKETS[case], set(), RowLink.move
    monkeypatch.setattr(
        RowLink, "move", lambda *all_: (streams.add(torch.cuda.current_stream()), move(*all_))[1]
    )
    model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(12)))

    def prepare(rank):
        torch.cuda.set_device(rank % 2)
        group, module = UserProcessGroup(store, rank, len(hosts)), deepcopy(model).cuda()
        transport_on(group, hosts[rank])
        ddp = DistributedDataParallel(module, process_group=group, bucket_cap_mb=0.01)
        optimizer = torch.optim.AdamW(module.parameters())
        state = compress(ddp, **options, optimizer=None if "codec" in options else optimizer)
        return ddp, optimizer, state, torch.full((2, 64), rank + 1.0, device="cuda")

    def step(rank):
        ddp, optimizer, _, x = ranks[rank]
        torch.cuda.set_device(rank % 2)
        with torch.autograd.set_multithreading_enabled(False):  # Two ranks would share a GPU's thread.
            ddp(x).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()

    ranks = in_threads(len(hosts), prepare)
    in_threads(len(hosts), lambda rank: (step(rank), step(rank)))
    with standin.record() as activity:
        in_threads(len(hosts), step)
    assert len(ranks[0][2].state_dict()["buckets"]) == 12
    assert ("two levels" in ranks[0][2].algorithm) == (hosts == "aabb" and case != "bf16")
    in_threads(len(hosts), lambda rank: ranks[rank][2].close())
    assert 0 < len(activity.syncs) <= (2 if options else 1) * len(hosts), activity.syncs
    assert activity.d2h.nbytes <= (1 + 8 * 12) * len(hosts), "only a flag and two norms a bucket are read"
    assert streams.isdisjoint(map(torch.cuda.default_stream, range(2)))
    assert len(activity.nccl) >= 12 * len(hosts)
    weights = [torch.cat([one.detach().cpu().flatten() for one in ddp.parameters()]) for ddp, *_ in ranks]
    assert all(torch.equal(one, weights[0]) for one in weights)


@pytest.mark.parametrize("ratio", [0.05, 0.02])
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


def test_compensated_adamw_needs_no_cupy_down_to_the_documented_ratio(monkeypatch):
    monkeypatch.setattr(torch.version, "hip", "6.4")
    test_compensated_adamw_skips_an_overflow_and_resumes_exactly(0.04, {})
