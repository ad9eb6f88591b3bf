"""The stand-in's process group is asynchronous, and as strict as NCCL."""

import threading
from copy import deepcopy
from datetime import timedelta

import pytest
import standin
import torch
import torch.distributed as dist
from standin.nccl import GROUP_TIMEOUT, UserProcessGroup
from support.gloo_ranks import in_threads
from torch import nn
from torch.nn.modules._functions import SyncBatchNorm

from hpc_fl.optimizers.parties import mesh

pytestmark = [pytest.mark.standin, pytest.mark.gpus(2)]


def on_ranks(size, work, timeout=GROUP_TIMEOUT):
    def run(rank):
        torch.cuda.set_device(rank % 2)
        group = UserProcessGroup(store, rank, size, timeout)
        groups.append(group)  # A rank that returns early does not close its connections.
        return work(group, rank)

    store = dist.HashStore()
    groups = []
    return in_threads(size, run)


def gpu(*values):
    return torch.tensor(values, dtype=torch.float32, device="cuda")


def test_a_call_returns_before_the_peers_call_and_its_output_is_poisoned_until_the_wait():
    launched = threading.Event()

    def work(group, rank):
        x = gpu(rank + 1)
        assert rank == 0 or launched.wait(30)
        with standin.record(this_thread=True) as activity:
            pending = group.allreduce([x])
            assert rank == 1 or not pending.is_completed()
            launched.set()
            early = x.clone()
            pending.wait()
        assert (len(activity.nccl), len(activity.syncs)) == (1, 0)
        return early.isnan().item(), x.item()

    assert on_ranks(2, work) == [(True, 3)] * 2


def test_collectives_give_their_results():
    def work(group, rank):
        dist.all_reduce(mean := gpu(rank), dist.ReduceOp.AVG, group)
        dist.broadcast(root := gpu(rank), group=group, group_src=2)
        dist.all_gather(listed := [gpu(0) for _ in range(3)], gpu(rank), group)
        in_place = gpu(rank, rank, rank)
        group._allgather_base(in_place, in_place[rank : rank + 1]).wait()
        dist.reduce_scatter_single(part := gpu(0), gpu(1, 2, 3), group=group)
        dist.all_to_all_single(equal := gpu(0, 0, 0), gpu(0, 10, 20) + rank, group=group)
        unequal = gpu(*[0] * 3 * rank)  # Each rank sends r values to rank r.
        group.alltoall_base(unequal, gpu(rank, rank, rank), [rank] * 3, [0, 1, 2]).wait()
        group.alltoall_base(gpu(), gpu(), [0] * 3, [0] * 3).wait()
        group.barrier().wait()
        assert torch.cat([mean, root, *listed, in_place]).tolist() == [1, 2, 0, 1, 2, 0, 1, 2]
        assert part.item() == 3 * (rank + 1)
        assert equal.tolist() == [10 * rank + peer for peer in range(3)]
        assert unequal.tolist() == [peer for peer in range(3) for _ in range(rank)]

    on_ranks(3, work)


def test_the_collectives_of_fsdp2_and_its_checkpoints_give_their_results():
    def work(group, rank):
        dist.reduce_scatter_single(part := gpu(0), gpu(4, 8, 12), dist.ReduceOp.PREMUL_SUM(0.25), group)
        gathered = [gpu(0) for _ in range(3)] if rank == 1 else None
        dist.gather(gpu(rank), gathered, group=group, group_dst=1)
        dist.scatter(back := gpu(0), gathered and gathered[::-1], group=group, group_src=1)
        return part.item(), back.item()

    assert on_ranks(3, work) == [(3, 2), (6, 1), (9, 0)]


def test_a_later_wait_a_future_or_a_synchronize_delivers_chained_results():
    def work(group, _):
        x = gpu(1)
        y = gpu(1)
        z = gpu(1)
        works = [group.allreduce([tensor]) for tensor in (x, y, x)]
        works[-1].wait()
        assert (x.item(), y.item()) == (4, 2)
        assert group.allreduce([y]).get_future().then(lambda done: done.value()[0] + 1).wait().item() == 5
        group.allreduce([z])
        torch.cuda.synchronize()
        assert z.item() == 2

    on_ranks(2, work)


def test_work_holds_its_input_until_the_wait_and_its_output_until_it_is_dropped():
    def work(group, _):
        before = torch.cuda.memory_allocated()
        pending = group._allgather_base(gpu(0, 0), gpu(1))
        held = [torch.cuda.memory_allocated() - before]
        pending.wait()
        held.append(torch.cuda.memory_allocated() - before)
        del pending
        return [*held, torch.cuda.memory_allocated() - before]

    assert on_ranks(2, work) == [[12, 8, 0]] * 2


def test_split_group_gives_each_rank_its_subgroup():
    def work(group, rank):
        pair = group.split_group([rank % 2, rank % 2 + 2])
        pair.allreduce([x := gpu(rank)]).wait()
        return pair.rank(), x.item()

    assert on_ranks(4, work) == [(0, 2), (0, 4), (1, 2), (1, 4)]


def test_a_party_mesh_binds_its_groups_to_the_ranks_gpu(monkeypatch):
    monkeypatch.setattr(mesh, "device_rank", lambda _: 1)  # torch would take the GPU of the global rank, 0.
    try:
        groups = [*mesh.party_mesh().get_all_groups(), dist.group.WORLD]
        assert torch.cuda.current_device() == 1
        assert {group.bound_device_id for group in groups} == {torch.device("cuda", 1)}
    finally:
        dist.destroy_process_group()


def test_a_party_mesh_keeps_the_scripts_choice_of_gloo():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        assert {dist.get_backend(group) for group in mesh.party_mesh().get_all_groups()} == {"gloo"}
    finally:
        dist.destroy_process_group()


def test_a_party_mesh_counts_the_local_ranks_by_their_nodes(monkeypatch):
    store = dist.HashStore()
    local_ranks = []
    for rank, node in enumerate("abaab"):
        monkeypatch.setenv("SLURMD_NODENAME", node)
        local_ranks.append(mesh._local_rank(store, rank))
    assert local_ranks == [0, 0, 1, 2, 1]


def test_init_process_group_and_new_group_return_the_stand_in():
    timeout = timedelta(seconds=7)
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1, device_id=0)
    try:
        group = dist.new_group([0], timeout)
        dist.all_gather_object(found := [None], "text", group)
        dist.barrier()
        assert (type(group), group.options._timeout, found) == (UserProcessGroup, timeout, ["text"])
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize(
    ("complaint", "call"),
    [
        ("order of calls", lambda group, rank: (group.allreduce, group.broadcast)[rank]([gpu(1)])),
        ("order of calls", lambda group, rank: group.broadcast(gpu(1), rank)),
        ("sizes or dtypes", lambda group, rank: group.allreduce([gpu(1, 2)[rank:]])),
        ("sizes or dtypes", lambda group, rank: group.allreduce([gpu(1).int() if rank else gpu(1)])),
        ("sizes or dtypes", lambda group, _: group.alltoall_base(gpu(0, 0), gpu(1, 2), [1, 1], [2, 0])),
        ("on a GPU", lambda group, _: group.allreduce([torch.ones(1)])),
    ],
)
def test_calls_that_do_not_match_are_errors_on_all_ranks(complaint, call):
    def work(group, rank):
        with pytest.raises(dist.DistBackendError, match=complaint):
            call(group, rank).wait()

    on_ranks(2, work)


def test_the_groups_timeout_ends_a_wait_for_a_missing_rank():
    def work(group, rank):
        if rank == 0:
            with pytest.raises(dist.DistBackendError, match=r"timed out after 0\.2 s"):
                group.allreduce([gpu(1)]).wait()

    on_ranks(2, work, timedelta(seconds=0.2))


def test_sync_batch_norm_equals_batch_norm_of_the_whole_batch():
    torch.manual_seed(0)
    whole = torch.randn(7, 3, 5, requires_grad=True)
    scale = torch.randn(7, 3, 5)
    norm = nn.BatchNorm1d(3)
    nn.init.normal_(norm.weight)
    copies = [deepcopy(norm), deepcopy(norm)]
    parts = [slice(0, 3), slice(3, 7)]
    (norm(whole) * scale).sum().backward()

    def work(group, rank):
        own = copies[rank].cuda()
        x = whole.detach()[parts[rank]].cuda().requires_grad_()
        state = own.weight, own.bias, own.running_mean, own.running_var, own.eps, own.momentum
        (SyncBatchNorm.apply(x, *state, group, 2) * scale[parts[rank]].cuda()).sum().backward()
        torch.testing.assert_close(x.grad.cpu(), whole.grad[parts[rank]])
        torch.testing.assert_close(own.running_var.cpu(), norm.running_var)
        return own.weight.grad.cpu()

    torch.testing.assert_close(sum(on_ranks(2, work)), norm.weight.grad)
