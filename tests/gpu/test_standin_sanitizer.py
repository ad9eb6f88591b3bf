"""The sanitizer finds planted faults between streams, and is silent once each fault is repaired."""

import threading
from contextlib import contextmanager, nullcontext, suppress
from datetime import timedelta

import pytest
import standin
import torch
import torch.distributed as dist
from standin.nccl import UserProcessGroup
from support.gloo_ranks import in_threads
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.modules._functions import SyncBatchNorm
from torch.nn.parallel import DistributedDataParallel

from hpc_fl.compression.backends import backend_of, on_device

cupy = pytest.importorskip("cupy", exc_type=ImportError)
pytestmark = [pytest.mark.standin, pytest.mark.gpus(2)]


def ones(n=5):
    return torch.ones(n, device="cuda")


def after_current():
    (side := torch.cuda.Stream()).wait_stream(torch.cuda.current_stream())
    return side


def on_ranks(work, groups=1):
    """Run ``work(rank, *groups)`` on two ranks, each with its own GPU."""

    def run(rank):
        torch.cuda.set_device(rank)
        kept.append(mine := [UserProcessGroup(store, rank, 2) for store in stores])
        work(rank, *mine)

    stores = [dist.HashStore() for _ in range(groups)]
    kept = []
    in_threads(2, run)


def read_before_the_write(repaired):
    x = ones()
    with torch.cuda.stream(after_current() if repaired else torch.cuda.Stream()):
        x.sum()


def write_before_the_read(repaired):
    x = ones()
    with torch.cuda.stream(side := after_current()):
        x.sum()
    if repaired:
        side.synchronize()
    x.zero_()


def event_recorded_too_early(repaired):
    x = ones()
    event = torch.cuda.current_stream().record_event()
    x.mul_(2)
    if repaired:
        event.record()
    with torch.cuda.stream(torch.cuda.Stream()):
        event.wait()
        x.sum()


def overlapping_slices(repaired):
    x = ones()
    with torch.cuda.stream(after_current()):
        x[:3].zero_()
    x[3 if repaired else 2 :].zero_()


def our_kernel_writes_what_another_stream_reads(repaired):
    x = ones()
    index = ones(1).int()
    out = ones(1)
    with torch.cuda.stream(after_current()):
        backend_of(x).add_topk(x, None, None, index, out)
    (x if repaired else out).sum()


def cupy_stays_on_its_own_stream(repaired):
    with torch.cuda.stream(torch.cuda.Stream()):
        with on_device(torch.device("cuda")):
            array = cupy.ones(5)
        with on_device(torch.device("cuda")) if repaired else nullcontext():
            array.get()


def gradient_read_before_the_backward_pass_ends(repaired):
    with torch.cuda.stream(side := torch.cuda.Stream()):
        x = ones().requires_grad_()
        loss = (x * x).sum()
        if not repaired:
            loss.backward()
    if repaired:  # Autograd orders the stream that calls it after the streams of the forward pass.
        torch.cuda.current_stream().wait_stream(side)
        loss.backward()
    x.grad.sum()


def copy_to_another_gpu_read_too_early(repaired):
    x = ones()
    target = torch.cuda.Stream(1)
    with torch.cuda.stream(target):
        moved = x.to("cuda:1", non_blocking=True)
    if repaired:
        torch.cuda.current_stream(1).wait_stream(target)
    moved.sum()


def input_of_a_collective_overwritten(repaired):
    def work(_, group):
        pending = group._allgather_base(ones(10), x := ones())
        if repaired:
            pending.wait()
        x.zero_()
        pending.wait()

    on_ranks(work)


def collective_awaited_on_another_stream(repaired):
    def work(_, group):
        pending = group.allreduce([x := ones()])
        with torch.cuda.stream(torch.cuda.Stream()):
            pending.wait()
        if repaired:
            pending.get_future().wait()
        x.sum()

    on_ranks(work)


def missing_record_stream(repaired):
    x = ones()
    with torch.cuda.stream(side := after_current()):
        x.sum()
    if repaired:
        x.record_stream(side)
    del x
    ones()


def record_stream_on_cupys_memory(repaired):
    x = torch.from_dlpack(cupy.ones(5))
    with torch.cuda.stream(side := after_current()):
        x.sum()
    x.record_stream(side)
    del x
    if repaired:
        torch.cuda.current_stream().wait_stream(side)
    cupy.ones(5)


def new_memory_written_on_another_stream(repaired):
    ones()
    x = torch.empty(5, device="cuda")
    with torch.cuda.stream(after_current() if repaired else torch.cuda.Stream()):
        x.zero_()


def backward_with(hook, group):
    """Run two backward passes. DDP has one bucket in the first, and several in the second."""
    module = nn.Sequential(nn.Linear(5, 5), nn.Linear(5, 5)).cuda()
    ddp = DistributedDataParallel(module, process_group=group, bucket_cap_mb=1e-5)
    if hook:
        ddp.register_comm_hook(group, hook)
    for _ in range(2):
        ddp(ones()).sum().backward()


def exchanging_hook(around_kernels, joins_every_bucket=False):
    """Return a hook that sums and scales each bucket on a side stream."""
    side = torch.cuda.Stream()

    def hook(group, bucket):
        side.wait_stream(compute := torch.cuda.current_stream())
        with torch.cuda.stream(side):
            group.allreduce([x := bucket.buffer()]).wait()
            with around_kernels(x):
                cupy.from_dlpack(x)[...] *= 0.5
        if joins_every_bucket or bucket.is_last():
            compute.wait_stream(side)
        (future := torch.futures.Future()).set_result(x)
        return future

    return hook


@contextmanager
def tied_to_cupys_stream(_):
    """Make torch's stream CuPy's, and order the enclosed work within CuPy's previous stream."""
    outer = cupy.cuda.get_current_stream()
    with cupy.cuda.Stream.from_external(torch.cuda.current_stream()) as stream:
        stream.wait_event(outer.record())
        yield
        outer.wait_event(stream.record())


def kernels_tied_to_the_backward_pass(repaired):
    around = on_device if repaired else tied_to_cupys_stream
    on_ranks(lambda _, group: backward_with(exchanging_hook(around), group))


def backward_pass_waits_for_each_bucket(repaired):
    on_ranks(lambda _, group: backward_with(exchanging_hook(on_device, not repaired), group))


def delayed_exchange_awaited_at_once(repaired):
    def work(_, group):
        pending = group.allreduce([ones()])
        with standin.overlapping():
            ones(1).item()
            if not repaired:
                pending.wait()
        pending.wait()

    on_ranks(work)


def exchange_and_sync_batch_norm_in_different_orders(repaired):
    """A background thread launches the exchange before the norm on one rank, and after it on the other."""

    def work(rank, norms, exchanges):
        def launch():
            thread = threading.Thread(target=lambda: pending.append(exchanges.allreduce([gradient])))
            thread.start()
            thread.join()

        def normalize():
            SyncBatchNorm.apply(ones(6).view(3, 2), ones(2), ones(2), None, None, 1e-5, 0.1, norms, 2)

        gradient = ones()
        pending = []
        for step in (normalize, launch) if rank and not repaired else (launch, normalize):
            step()
        pending[0].wait()

    on_ranks(work, groups=2)


FAULTS = {
    read_before_the_write: "race",
    write_before_the_read: "race",
    event_recorded_too_early: "race",
    overlapping_slices: "race",
    our_kernel_writes_what_another_stream_reads: "race",
    cupy_stays_on_its_own_stream: "race",
    gradient_read_before_the_backward_pass_ends: "race",
    copy_to_another_gpu_read_too_early: "race",
    input_of_a_collective_overwritten: "race",
    collective_awaited_on_another_stream: "race",
    missing_record_stream: "reuse",
    record_stream_on_cupys_memory: "reuse",
    new_memory_written_on_another_stream: "reuse",
    kernels_tied_to_the_backward_pass: "stall",
    backward_pass_waits_for_each_bucket: "stall",
    delayed_exchange_awaited_at_once: "stall",
    exchange_and_sync_batch_norm_in_different_orders: "cycle",
}


@pytest.mark.parametrize("repaired", [False, True], ids=["planted", "repaired"])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_is_found_until_it_is_repaired(fault, repaired):
    with standin.sanitize() as found:
        fault(repaired)
    assert found.kinds == (set() if repaired else {FAULTS[fault]}), found


def test_a_finding_names_both_lines():
    with standin.sanitize() as found:
        write_before_the_read(repaired=False)
    line = write_before_the_read.__code__.co_firstlineno
    assert repr(found) == (
        f"race: zero_ at {__name__}:{line + 6} on the default stream of GPU 0 writes without waiting for "
        f"the reads of sum at {__name__}:{line + 3} on a side stream"
    )


@pytest.mark.usefixtures("sanitized")
@pytest.mark.parametrize("hook", [None, fp16_compress_hook])
def test_torchs_own_ddp_has_no_findings(hook):
    on_ranks(lambda _, group: backward_with(hook, group))


def test_a_deadlock_that_ends_in_a_timeout_is_explained():
    def work(rank, *groups):
        for group in groups[::-1] if rank else groups:
            group.set_timeout(timedelta(seconds=0.2))
            with suppress(dist.DistBackendError):
                group.allreduce([ones()]).wait()

    with standin.sanitize() as found:
        on_ranks(work, groups=2)
    assert found.kinds == {"cycle"}


def test_a_mark_tells_the_awaited_collectives_from_those_that_may_still_run():
    def work(rank, group, other):
        with torch.cuda.stream(after_current()):
            dist.all_reduce(ones(), group=group)
        for name, used in (("another communicator", other), ("the same communicator", group)):
            dist.broadcast(ones(), group=used, group_src=0)
            if rank == 0:
                standin.mark(name)

    with standin.sanitize() as found:
        on_ranks(work, groups=2)
    awaited = [(mark.name, sum("allreduce" in label for label in mark.awaited)) for mark in found.marks]
    assert awaited == [("another communicator", 0), ("the same communicator", 1)]
    assert any("allreduce" in label for label in found.marks[0].unordered)


@pytest.mark.parametrize("repaired", [False, True])
def test_a_resized_storage_keeps_its_values_and_frees_its_old_block(repaired):
    with standin.sanitize() as found:
        x = ones()
        before = torch.cuda.memory_allocated()
        with torch.cuda.stream(side := after_current()):
            x.neg_()
        if repaired:
            torch.cuda.current_stream().wait_stream(side)
        assert x.untyped_storage().resize_(40).nbytes() == 40
        assert x.tolist() == [-1] * 5
        x.untyped_storage().resize_(0)
        assert torch.cuda.memory_allocated() == before - 20
    assert bool(found) != repaired, found


def test_an_array_that_another_gpu_makes_during_a_free_is_no_race(monkeypatch):
    release = cupy._array._release
    made = []

    def allocate_and_release(*arguments):
        """Do what another rank's thread may do at this moment."""
        if not made:
            made.append(None)
            with cupy.cuda.Device(1):
                made.append(cupy.ones(3, "bool"))
        release(*arguments)

    monkeypatch.setattr(cupy._array, "_release", allocate_and_release)
    with standin.sanitize() as found:
        cupy.ones(3, "bool")
    assert len(made) == 2
    assert not found, found
