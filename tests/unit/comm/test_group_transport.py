"""The transport on a script's process group, and the reductions in phases on it."""

import numpy as np
import pytest
import torch
from support.gloo_ranks import run_process_groups

from hpc_fl.collectives import Summed, reduction
from hpc_fl.comm.control import allgather_bytes, broadcast_bytes
from hpc_fl.comm.group import transport_on
from hpc_fl.comm.group.transport import translated
from hpc_fl.comm.phases import SOON, Pipeline, complete, with_pauses
from hpc_fl.comm.process_group import backends_of
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import (
    BF16,
    QSGD,
    Chunks,
    LowRank,
    OneBit,
    QTopK,
    RandomK,
    SignSGD,
    Ternary,
    Threshold,
    TopK,
)
from hpc_fl.errors import DeadRanksError, TransportError, TransportTimeout

N = 1003
CASES = {
    "4 bits": (QSGD(4, rounding="nearest"), {}),
    "2 bits": (QSGD(2, rounding="nearest"), {}),
    "onebit": (OneBit(), {}),
    "onebit blocks": (OneBit(block=32), {}),
    "vote": (SignSGD(), {}),
    "qtopk": (QTopK(32, 8), {}),
    "chunks": (Chunks(32, 8), {}),
    "ternary": (Ternary(ratio=0.2), {}),
    "threshold": (Threshold(1.5), {}),
    "global k": (TopK(ratio=0.05), {"global_k": True}),
    **{
        scheme: (TopK(ratio=0.05), {"scheme": scheme})
        for scheme in ("gather", "doubling", "split", "regions", "bounded")
    },
}
ROUNDED_OTHERWISE = {
    "dense": (None, {}),
    "bf16": (BF16(), {}),
    "randomk": (RandomK(ratio=0.2), {}),
    "lowrank": (LowRank(rank=2, shapes=((17, 59),)), {}),
}


def three_rounds(transport, codec, options, *, together):
    """Reduce buffers of three lengths. Rank 1 first has no weight, and then a NaN."""
    lengths = [N] * 3 if isinstance(codec, LowRank) else [N, 7, 200]
    reductions = [reduction(transport, codec, **options) for _ in lengths]
    results = []
    for number in range(3):
        generator = torch.Generator().manual_seed(10 * number + transport.rank)
        buffers = [torch.randn(n, generator=generator) for n in lengths]
        weight = float(transport.rank + 1) * ((number, transport.rank) != (1, 1))
        if (number, transport.rank) == (2, 1):
            buffers[0][5] = torch.nan
        pipeline = Pipeline()
        for one, x in zip(reductions, buffers, strict=True):
            if together:
                pipeline.add(one.allreduce_phases(x, weight))
            else:
                one.allreduce(x, weight)
        pipeline.drain()
        results += buffers
    results += [one.state().get("residual", torch.empty(0)).clone() for one in reductions]
    for one in reductions:
        one.close()
    return torch.cat(results)


@pytest.mark.parametrize("hosts", ["aa", "aaa", "aabb"])
def test_interleaved_reductions_on_a_group_equal_blocking_ones_on_another_transport(hosts):
    def all_cases(transport, *, together):
        cases = (CASES | ROUNDED_OTHERWISE).items()
        return {name: three_rounds(transport, *case, together=together) for name, case in cases}

    expected = run_ranks(len(hosts), lambda transport: all_cases(transport, together=False), hosts=hosts)
    found = run_process_groups(
        len(hosts), lambda group: all_cases(transport_on(group, hosts[group.rank()]), together=True), 180
    )
    for ours, theirs in zip(found, expected, strict=True):
        assert [name for name in CASES if not torch.equal(ours[name], theirs[name])] == []
        for name in ROUNDED_OTHERWISE:
            torch.testing.assert_close(
                ours[name], theirs[name], rtol=0, atol=0.03 if name == "bf16" else 1e-4
            )


@pytest.mark.parametrize("size", [1, 3])
def test_control_messages_and_queued_messages_of_any_length_arrive(size):
    def work(group):
        transport = transport_on(group)
        rank = group.rank()
        assert allgather_bytes(transport, b"x" * rank) == [b"x" * one for one in range(size)]
        assert broadcast_bytes(transport, b"last" if rank == size - 1 else None, size - 1) == b"last"
        gathered = np.zeros(size, np.int32)
        transport.gather(np.array([rank + 1], np.int32), None if rank else gathered)
        assert rank or gathered.tolist() == list(range(1, size + 1))

        early = np.zeros(8, np.int16)
        late = np.zeros(3, np.float32)
        source = (rank - 1) % size
        request = transport.irecv(early, source)
        transport.isend(np.full(3, rank, np.float32), (rank + 1) % size, tag=5)
        transport.isend(np.ones(rank, np.int16), (rank + 1) % size)
        with pytest.raises(TransportError, match="has not brought it"):
            request.wait()
        complete(transport.deliver())
        transport.recv(late, source, 5, "no")
        assert request.done()
        assert (early.sum(), *late) == (source,) * 4

    run_process_groups(size, work)


def test_subgroups_are_created_once_and_know_their_hosts():
    def work(group):
        first, again = (transport_on(group, "aabb"[group.rank()]).split(group.rank() % 2) for _ in range(2))
        total = np.array([group.rank()])
        first.allreduce(total)
        assert first.group is again.group
        return int(total[0]), first.rank, first.local_size

    assert run_process_groups(4, work) == [(2, 0, 1), (4, 0, 1), (2, 1, 1), (4, 1, 1)]


def test_a_subgroup_connects_once_if_one_backend_serves_two_types_of_device():
    """A second backend would be dropped, and a peer that was still connecting to it would fail."""

    def work(group):
        gloo = group._get_backend(torch.device("cpu"))
        kind = torch.distributed.ProcessGroup.BackendType.GLOO
        group._register_backend(torch.device("cuda"), kind, gloo)  # as init_process_group does
        transport = transport_on(group)
        store = group.get_group_store()
        transport.barrier()
        before = store.num_keys()
        part = transport.split(group.rank() % 2)
        transport.barrier()
        assert set(backends_of(part.group)) == {"cpu", "cuda"}
        return store.num_keys() - before

    assert run_process_groups(4, work) == [4] * 4, "each gloo backend publishes one address"


def test_groups_connect_when_gloo_makes_its_connections_on_demand(monkeypatch):
    monkeypatch.setenv("TORCH_GLOO_LAZY_INIT", "1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")

    def work(group):
        total = np.array([group.rank()])
        transport = transport_on(group)
        transport.split(group.rank() % 2).allreduce(total)
        transport.barrier()
        return int(total[0])

    assert run_process_groups(4, work, seconds=20) == [2, 4, 2, 4]


def test_a_users_reduction_without_phases_still_works():
    class Largest(Summed):
        def _reduce(self, x, call):
            self.transport.allreduce(x, "max")
            return ()

    def work(group):
        x = torch.full((3,), float(group.rank()))
        assert reduction(transport_on(group), collective=Largest).allreduce(x).left_out == ()
        return x.tolist()

    assert run_process_groups(2, work) == [[1.0] * 3] * 2


@pytest.mark.parametrize("hints", [[], [None], [SOON, None, SOON, None, None, SOON]], ids=len)
def test_an_exchange_of_any_length_pauses_equally_often_and_runs_to_its_end(hints):
    rest = iter(hints)
    assert list(with_pauses(2, (hint for hint in rest))).count(None) == 2
    assert not list(rest)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (RuntimeError("Connection closed by peer [127.0.0.1]:5"), DeadRanksError),
        (RuntimeError("Read error [127.0.0.1]:5: Connection reset by peer"), DeadRanksError),
        (RuntimeError("NCCL error: remote process exited or there was a network error"), DeadRanksError),
        (RuntimeError("Timed out waiting 200ms for recv operation"), TransportTimeout),
        (RuntimeError("NCCL error: unhandled cuda error. Cuda failure 2 'out of memory'"), TransportError),
        (torch.OutOfMemoryError("CUDA out of memory"), torch.OutOfMemoryError),
    ],
)
def test_only_a_lost_connection_counts_as_a_dead_rank(error, expected):
    found = translated("allreduce", error)
    assert type(found) is expected
    assert isinstance(found, RuntimeError)
