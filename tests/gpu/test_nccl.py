"""GPU tensors go through NCCL, within the rules that the strict stand-in (tests/standin/nccl.py) enforces."""

import ast
import gc
import inspect
import logging
import os
import re
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import standin
import torch
import torch.distributed as dist
from laws import gossip_laws, neighbor_laws
from laws.gossip_cases import CASES as MIXERS
from laws.split_models import gradients, make_case, plain_gradients
from laws.transport_laws import LAWS, split_in_two, staged_tensors
from standin import nccl
from support.gloo_ranks import in_threads, run_gloo_ranks
from support.jobs import wait_until

from hpc_fl.collectives import reduction
from hpc_fl.collectives.dense.algorithm import dense_bytes
from hpc_fl.comm.torch import sums, transport
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import DeadRanksError, TransportError
from hpc_fl.gossip import DenseMixer, neighbor_allreduce
from hpc_fl.gossip.topology import MixingMatrix
from hpc_fl.parallel import split

pytestmark = [pytest.mark.standin, pytest.mark.gpus(2), pytest.mark.usefixtures("sanitized")]

N = 50_001
SCALARS = 256
"""The most bytes that may cross to the host for flags and losses."""


def on_gpus(size, fn, **options):
    """Run ranks on alternating GPUs, and return the activity of all of them."""

    def rank(t):
        torch.cuda.set_device(t.rank % 2)
        fn(t)

    with standin.record() as activity:
        run_gloo_ranks(size, rank, 40, **options)
    return activity


def assert_no_bulk_copies(activity):
    assert activity.nccl
    bulk = standin.Activity(copy for copy in activity.d2h + activity.h2d if copy.nbytes > SCALARS)
    assert not bulk, repr(bulk)


def same(tensor, expected):
    return bool((tensor - expected).abs().max() < 1e-5)


@pytest.mark.usefixtures("gpus_of_their_own")
def test_transport_laws_hold_when_every_tensor_goes_through_nccl(monkeypatch):
    for module in (sums, transport):
        monkeypatch.setattr(module, "CONTROL_BYTES", 0)
    with staged_tensors(torch.Tensor.cuda):
        activity = on_gpus(3, lambda t: [law.values[0](t) for law in LAWS])
    assert {entry.name.split()[0] for entry in activity.nccl} == {"allreduce", "send", "recv"}


@pytest.mark.parametrize("n", [1001, 1_100_001])
def test_dense_sums_stay_on_the_gpu(n):
    def rank(t):
        ledger = Ledger()
        mean = reduction(t, ledger=ledger)
        for call in (mean.allreduce, lambda x: mean.start(x).wait()):
            call(x := torch.full((n,), t.rank + 1.0, device="cuda"))
            assert same(x, 1.5)
        assert 0 <= ledger.total - 2 * dense_bytes(n, 2) < 100
        mean.close()

    activity = on_gpus(2, rank)
    assert_no_bulk_copies(activity)
    assert activity.nccl.nbytes == 2 * 2 * 4 * n


@pytest.mark.usefixtures("gpus_of_their_own")
def test_a_buffer_on_several_gpus_is_summed_part_by_part():
    def rank(t):
        x = split_in_two(torch.full((N,), t.rank + 1.0, device="cuda"), "cuda:0", "cuda:1")
        t.allreduce(x)
        assert all(same(part, 3.0) for part in x.parts)

    assert_no_bulk_copies(on_gpus(2, rank))


@pytest.mark.usefixtures("gpus_of_their_own")
@pytest.mark.parametrize("place", ["one a rank", "several a rank", "none on the last"])
@pytest.mark.parametrize("divided", [False, True])
def test_dense_gossip_stays_on_the_gpu_and_skips_a_row_that_is_not_finite(place, divided):
    placement = gossip_laws.PLACEMENTS[place](3)
    nodes = gossip_laws.nodes_of(placement)
    weights = gossip_laws.ring(nodes)
    start = gossip_laws.everyones(1003, nodes)
    matrix = MixingMatrix.from_dense(weights)
    kept = weights + np.diag(weights[:, 1])
    kept[:, 1] = 0
    expected = torch.from_numpy(kept).float() @ start
    start[1, 500], expected[1] = torch.inf, start[1]
    expected[1, 500] = torch.inf
    rows = [start[list(hosted)].to(f"cuda:{rank % 2}") for rank, hosted in enumerate(placement)]
    rows[0] = split_in_two(rows[0], "cuda:0", "cuda:1") if divided else rows[0]

    def rank(t):
        mixer = DenseMixer(t, Ledger(), placement, segment=1500)
        assert mixer.start(rows[t.rank], matrix, 0).wait() == ((1,) if 1 in placement[t.rank] else ())
        mixer.close()

    assert_no_bulk_copies(on_gpus(3, rank))
    for hosted, mixed in zip(placement, rows, strict=True):
        torch.testing.assert_close(mixed.cpu(), expected[list(hosted)])


def test_gossip_laws_hold_for_host_rows_on_a_transport_with_nccl():
    def rank(t):
        for law in neighbor_laws.LAWS:
            law(t)
        for law in (gossip_laws.law_non_finite_rows_are_not_sent, gossip_laws.law_large_values_stay_finite):
            law(t, MIXERS["dense"], gossip_laws.PLACEMENTS["several a rank"](t.size))

    on_gpus(2, rank)


def test_neighbor_allreduce_stays_on_the_gpu():
    def rank(t):
        x = torch.full((7, 143), t.rank + 1.0, device="cuda")
        other = 1 - t.rank
        neighbor_allreduce(x, t, self_weight=0.5, src_weights={other: 0.25}, dst_weights={other: 2.0})
        assert same(x, 1.5)

    assert_no_bulk_copies(on_gpus(2, rank))


@pytest.mark.slow
@pytest.mark.usefixtures("gpus_of_their_own")
@pytest.mark.parametrize(
    ("name", "schedule", "size", "devices"),
    [("transformer", "1f1b", 3, 1), ("unet", "zero_bubble", 2, 2)],
)
def test_pipeline_activations_stay_on_the_gpu(name, schedule, size, devices):
    _, expected = plain_gradients(make_case(name), 4)
    cases = [make_case(name) for _ in range(size)]
    recorded = []

    def rank(t):
        case = cases[t.rank]
        gpus = [f"cuda:{(t.rank + gpu) % 2}" for gpu in range(devices)]
        model = split(case.module, case.x, stages=size * devices, schedule=schedule, party=t, devices=gpus)
        model.place()
        t.barrier()
        with standin.record() as activity:
            model.backward(case.x, case.y, case.loss)
            t.barrier()
        inputs = activity.h2d  # The batch is uploaded, but not by the code that receives messages.
        recorded.append(standin.Activity(e for e in activity if e not in inputs or "messages" in e.caller))

    on_gpus(size, rank)
    for case, activity in zip(cases, recorded, strict=True):
        assert_no_bulk_copies(activity)
        found = {key: gradient.cpu() for key, gradient in gradients(case.module).items()}
        torch.testing.assert_close(found, {key: expected[key] for key in found})


@pytest.mark.usefixtures("gpus_of_their_own")
def test_rings_and_sums_from_threads_in_any_order_do_not_deadlock():
    def rank(t):
        def work(index):
            twin = twins[index]
            step = 1 if index % 2 else -1
            for turn in range(4):
                time.sleep(0.001 * ((index + t.rank + turn) % 3))
                x = torch.full((1000 + index,), float(t.rank), device=f"cuda:{t.rank % 2}")
                got = [torch.empty_like(x) for _ in range(2)]
                requests = [twin.isend(x + tag, (t.rank + step) % 4, tag) for tag in (0, 1)]
                requests += [twin.irecv(got[tag], (t.rank - step) % 4, tag) for tag in (1, 0)]
                for request in [twin.iallreduce(x), *requests]:
                    request.wait()
                assert same(x, 6.0)
                assert all(same(got[tag], (t.rank - step) % 4 + tag) for tag in (0, 1))

        twins = [t.dup() for _ in range(3)]
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(work, range(3)))

    assert_no_bulk_copies(on_gpus(4, rank))


def test_nccl_runs_after_the_work_on_the_callers_stream():
    def rank(t):
        x = torch.ones(N, device="cuda")
        witness = torch.zeros(N, pin_memory=True)
        torch.cuda.synchronize()
        for start in (t.iallreduce, lambda x: t.irecv(x, 0) if t.rank else t.isend(x, 1)):
            with torch.cuda.stream(torch.cuda.Stream()):
                witness.copy_(x, non_blocking=True)  # It reads as NaN until something has waited for it.
                request = start(x)
            request.wait()
            assert not witness.isnan().any()

    on_gpus(2, rank)


@pytest.mark.parametrize(
    ("devices", "options", "notice"),
    [
        (["cuda:0", "cuda:0"], {}, "two ranks share a GPU"),
        (["cuda:0", "cpu"], {}, "in host memory"),
        (["cuda:0", "cuda:1"], {"nccl": False}, "does not use NCCL"),
        (["cuda:0", "cuda:1"], {}, "torch has no NCCL"),
    ],
)
def test_tensors_that_nccl_cannot_take_are_staged_with_one_notice(
    devices, options, notice, caplog, monkeypatch
):
    @torch.inference_mode()
    def rank(t):
        x = torch.full((N,), t.rank + 1.0, device=devices[t.rank])
        got = torch.empty_like(x)
        request = t.isend(x, 1 - t.rank)
        t.recv(got, 1 - t.rank)
        request.wait()
        t.iallreduce(x).wait()
        t.allreduce(x)
        assert same(got, 2.0 - t.rank)
        assert same(x, 6.0)

    monkeypatch.setattr(dist, "is_nccl_available", lambda: "has no" not in notice)
    with caplog.at_level(logging.WARNING, "hpc_fl"):
        assert not on_gpus(2, rank, **options).nccl
    assert 1 <= len(caplog.messages) <= 2
    assert all(notice in message for message in caplog.messages)


def test_wrong_lengths_are_errors_before_nccl_sees_them():
    def rank(t):
        with pytest.raises(TransportError, match="same length"):
            t.allreduce(torch.ones(N + t.rank, device="cuda"))
        request = t.isend(torch.ones(N, device="cuda"), 1 - t.rank)
        with pytest.raises(TransportError, match=f"{4 * N} bytes, a buffer of 4000"):
            t.recv(torch.ones(1000, device="cuda"), 1 - t.rank)
        request.wait()

    assert not on_gpus(2, rank).nccl


@pytest.mark.usefixtures("gpus_of_their_own")
def test_survivors_of_a_crash_continue_on_new_communicators():
    def rank(t):
        t.allreduce(x := torch.ones(N, device="cuda"))
        t.agree(1)
        if t.rank == 1:
            t._mesh.links.sever()
            return
        with pytest.raises(DeadRanksError):
            t.allreduce(x)
        t.revoke()
        t.shrink().allreduce(x)
        assert same(x, 6.0)

    assert_no_bulk_copies(on_gpus(3, rank))


@pytest.mark.usefixtures("gpus_of_their_own")
def test_a_crash_ends_a_broadcast_whose_offer_a_survivor_never_answers():
    mailboxes = {}

    def rank(t):
        mailboxes[t.rank] = t._mesh.mailbox
        if t.rank == 2:
            wait_until(lambda: 0 in mailboxes and mailboxes[0].awaited() == {1, 2})
            t._mesh.links.sever()
            return
        if t.rank == 0:
            with pytest.raises(DeadRanksError, match="broadcast from rank 0: rank 2 has died"):
                t.broadcast(torch.ones(N, device="cuda"))
        t.agree(1)

    on_gpus(3, rank)


@pytest.mark.usefixtures("gpus_of_their_own")
@pytest.mark.parametrize("victim", [1, 2], ids=["its peer", "a rank of another group"])
def test_a_late_wait_for_an_aborted_sum_raises(victim, monkeypatch):
    launched = threading.Barrier(3)
    compare = nccl.ProcessGroupNCCL._compare_with_all

    def stuck_in_pairs(self, *arguments):
        if self._size == 2:
            raise RuntimeError("the peer's data never come")
        compare(self, *arguments)

    def rank(t):
        t.allreduce(x := torch.ones(N, device="cuda"))
        request = t.split(t.rank // 2).iallreduce(x)
        works = list(request.future.result(30)) if t.rank < 2 else []
        communicators = list(t._nccl._communicators.values())
        if t.rank == 0:  # As in NCCL, one abort may end only after the other has begun.
            together = threading.Barrier(2, timeout=20)
            for communicator in communicators:
                communicator.abort = lambda abort=communicator.abort: (together.wait(), abort())
        launched.wait(30)
        if t.rank == victim:
            t._mesh.abandon()
        if t.rank == 0:
            wait_until(works[0].is_completed)
            assert works[0].wait()
            with pytest.raises(DeadRanksError):
                request.wait()
            assert len(communicators) == 2
            assert not together.broken

    monkeypatch.setattr(nccl.ProcessGroupNCCL, "_compare_with_all", stuck_in_pairs)
    on_gpus(3, rank)
    assert "TORCH_NCCL_ASYNC_ERROR_HANDLING" not in os.environ


def test_a_process_group_with_nccl_is_summed_through_nccl():
    def rank(rank):
        torch.cuda.set_device(rank)
        mean = reduction(nccl.UserProcessGroup(store, rank, 2))
        mean.allreduce(x := torch.full((N,), float(rank), device="cuda"))
        mean.close()
        assert same(x, 0.5)

    store = dist.HashStore()
    with standin.record() as activity:
        in_threads(2, rank)
    assert_no_bulk_copies(activity)


def ones(n=4, **options):
    return [torch.ones(n, **{"device": "cuda", **options})]


def summed(backend, tensors):
    return backend.allreduce(tensors, dist.AllreduceOptions())


@pytest.mark.parametrize(
    ("complaint", "calls"),
    [
        ("ignores tags", lambda b, r: [b.send(ones(), 1 - r, 7)]),
        ("on a GPU", lambda b, _: [summed(b, ones(device="cpu"))]),
        ("not supported", lambda b, _: [summed(b, ones(dtype=torch.int16))]),
        ("sizes or dtypes", lambda b, r: [summed(b, ones(4 + r))]),
        ("sizes or dtypes", lambda b, r: [summed(b, ones(dtype=(torch.int32, torch.float32)[r]))]),
        ("order of calls", lambda b, r: [b.send(ones(), 1 - r, 0), b.recv(ones(), 1 - r, 0)]),
        ("same GPU", lambda b, _: [torch.cuda.set_device(0) or summed(b, ones())]),
        ("deadlock", lambda b, r: [summed(b, ones()) if r else b.send(ones(), 1, 0)]),
    ],
)
def test_the_stand_in_rejects_what_nccl_does_not_support(complaint, calls, monkeypatch):
    def rank(rank):
        torch.cuda.set_device(rank)
        gpu = torch.device("cuda", 0 if complaint == "same GPU" else rank)
        backend = dist.ProcessGroupNCCL(store, rank, 2, dist.ProcessGroupNCCL.Options(), gpu)
        try:
            works = calls(backend, rank)
            while not all(work.is_completed() for work in works):
                time.sleep(0.001)
            return str([work.wait() for work in works])
        except RuntimeError as error:
            return str(error)

    store = dist.HashStore()
    monkeypatch.setattr(nccl, "DEADLOCK_SECONDS", 0.5)
    assert complaint in " ".join(in_threads(2, rank))


def test_the_stand_in_offers_only_what_torch_declares():
    """hpc_fl can call nothing else on the stand-in, so its calls exist in a CUDA build of torch."""
    stubs = ast.parse((Path(torch.__file__).parent / "_C" / "_distributed_c10d.pyi").read_text())
    classes = {node.name: node for node in stubs.body if isinstance(node, ast.ClassDef)}
    declared = ast.unparse(classes["ProcessGroupNCCL"]) + ast.unparse(classes["Backend"])
    assert "def __init__(self, store: Store, rank: int, size: int, options: Options)" in declared
    for option in nccl.ProcessGroupNCCL.Options.__slots__:
        assert re.search(rf"\b{option}[:(]", declared)
    for stand_in, real in (
        (nccl.ProcessGroupNCCL, torch._C._distributed_c10d.Backend),
        (nccl.Work, dist.Work),
    ):
        for name, method in vars(stand_in).items():
            if inspect.isfunction(method) and not name.startswith("_"):
                parameters = ".*".join(f"{parameter}:" for parameter in inspect.signature(method).parameters)
                assert re.search(parameters, getattr(real, name).__doc__), name


def test_a_communicator_outlives_its_abort_because_torchs_works_point_to_it():
    def rank(t):
        t.allreduce(torch.ones(N, device="cuda"))
        (communicator,) = map(weakref.ref, t._nccl._communicators.values())
        finished.wait(30)
        t.revoke()
        wait_until(lambda: not t._nccl._communicators)
        with t._nccl._aborting:
            gc.collect()
        assert communicator() is not None

    finished = threading.Barrier(2)
    on_gpus(2, rank)
