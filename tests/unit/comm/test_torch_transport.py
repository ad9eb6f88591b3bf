"""The torch.distributed transport, with ranks in threads and gloo on loopback."""

import gc
import itertools
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
from laws import membership_laws
from laws.transport_laws import LAWS, ranks_agree, split_in_two, staged_tensors
from support import jobs
from support.gloo_ranks import gloo_group, in_threads, run_gloo_ranks, run_process_groups

from hpc_fl.collectives import AutoDense, allreduce, reduction
from hpc_fl.collectives.dense.algorithm import dense_bytes
from hpc_fl.collectives.ranks import transport_of
from hpc_fl.comm.buffers import REDUCIBLE
from hpc_fl.comm.torch.addresses import listening_sockets
from hpc_fl.comm.torch.link import FRAME_BYTES, NOTHING
from hpc_fl.comm.torch.transport import connect
from hpc_fl.compression import TopK
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.engine.rounds.deadline import RoundDeadline
from hpc_fl.errors import DeadRanksError, TransportError, TransportTimeout
from hpc_fl.gossip import NeighborWindow, PushSumWindow, mixing

LONG = 100_003
"""Elements of a float32 buffer that is a long message, and takes the ring."""


def all_laws(transport):
    for law in LAWS:
        law.values[0](transport)


def crash(transport):
    """Close this rank's sockets without a goodbye, as the death of its process would."""
    transport._mesh.links.sever()


def resources():
    """Return the numbers of this process's threads and descriptors, once they have settled."""
    gc.collect()
    found = None
    while found != (found := (len(os.listdir("/proc/self/task")), len(os.listdir("/proc/self/fd")))):  # noqa: PTH208
        time.sleep(0.02)
    return np.array(found)


@pytest.mark.parametrize("size", [1, 2, 3, 4])
def test_transport_laws(size):
    run_gloo_ranks(size, all_laws)


def test_transport_laws_with_staged_tensors():
    with staged_tensors(split_in_two):
        run_gloo_ranks(2, all_laws)


def test_every_dtype_and_operation_is_exact_on_short_and_long_buffers():
    operations = {"sum": np.add, "min": np.minimum, "max": np.maximum, "prod": np.multiply}

    def rank(t):
        for n in (5, 25_001):
            for dtype in map(np.dtype, sorted(REDUCIBLE)):
                draw = np.random.default_rng(n)
                if dtype.kind == "f":
                    rows = draw.integers(-99, 99, (t.size, n)).astype(dtype)
                else:
                    rows = np.frombuffer(draw.bytes(t.size * n * dtype.itemsize), dtype).reshape(t.size, n)
                for op, combine in operations.items():
                    mine = rows[t.rank].copy()
                    t.allreduce(mine, op)
                    assert np.array_equal(mine, combine.reduce(rows, 0, dtype)), (n, dtype, op)

    run_gloo_ranks(3, rank)


@pytest.mark.parametrize("posted_first", [False, True])
def test_messages_around_the_frame_size_arrive_whole(posted_first):
    lengths = [FRAME_BYTES - 1, FRAME_BYTES, FRAME_BYTES + 1, 2 * FRAME_BYTES, 7 * FRAME_BYTES + 5]
    messages = [np.frombuffer(np.random.default_rng(n).bytes(n), np.uint8) for n in lengths]

    def rank(t):
        buffers = [np.zeros(n + spare % 2, np.uint8) for spare, n in enumerate(lengths)]
        steps = [
            lambda: [t.irecv(buffer, 1 - t.rank, tag) for tag, buffer in enumerate(buffers)],
            lambda: [t.isend(message, 1 - t.rank, tag) for tag, message in enumerate(messages)],
        ]
        requests = steps[not posted_first]()
        t.barrier()
        for request in reversed(requests + steps[posted_first]()):
            request.wait()
        assert all(
            np.array_equal(got[: len(sent)], sent) for got, sent in zip(buffers, messages, strict=True)
        )

    run_gloo_ranks(2, rank)


def test_a_long_message_waits_for_its_receive_and_is_an_error_if_it_does_not_fit():
    def rank(t):
        request = t.isend(np.ones(LONG), 1 - t.rank)
        t.barrier()
        assert not request.done()
        t.barrier()
        room = np.zeros(10)
        with pytest.raises(TransportError, match=f"{8 * LONG} bytes, a buffer of 40"):
            t.recv(room[:5], 1 - t.rank)
        request.wait()
        assert not room.any()

    run_gloo_ranks(2, rank)


def test_duplicates_sum_from_several_threads_in_any_order():
    def rank(t):
        def add(index):
            for turn in range(3):
                time.sleep(0.002 * ((index + t.rank + turn) % 3))
                x = np.full(LONG + index, t.rank + index, np.float32)
                twins[index].allreduce(x)
                assert (x == 3 + 3 * index).all()

        twins = [t.dup() for _ in range(3)]
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(add, range(3)))

    run_gloo_ranks(3, rank)


def test_the_first_long_iallreduce_does_not_wait_for_the_other_ranks():
    def rank(t):
        first = np.ones(LONG)
        second = np.ones(LONG + 1)
        if t.rank == 1:
            t.recv(np.empty(1), 0)
        requests = [t.iallreduce(first), t.iallreduce(second)]
        if t.rank == 0:
            t.send(np.empty(1), 1)
        for request in reversed(requests):
            request.wait()
        assert (first == 2).all() and (second == 2).all()  # noqa: PT018

    run_gloo_ranks(2, rank)


def test_a_first_allreduce_of_different_lengths_is_an_error_on_all_ranks():
    def rank(t):
        with pytest.raises(TransportError, match="same length"):
            t.allreduce(np.ones(LONG + t.rank))

    run_gloo_ranks(3, rank)


def test_a_long_allreduce_that_timed_out_can_be_waited_for_again():
    def rank(t):
        x = np.ones(LONG)
        t.allreduce(x)
        if t.rank == 0:
            request = t.iallreduce(x)
            with pytest.raises(TransportTimeout, match="allreduce"):
                request.wait(0.05)
        t.barrier()
        (request if t.rank == 0 else t.iallreduce(x)).wait()
        assert (x == 4).all()

    run_gloo_ranks(2, rank)


def test_connecting_without_the_other_ranks_times_out():
    with pytest.raises(TransportError, match="rank 0 of 2 cannot connect"):
        connect(dist.HashStore(), 0, 2, 0.1)


@pytest.mark.pairwise
@pytest.mark.parametrize("leave", [crash, lambda t: t._mesh.close()], ids=["crash", "exit"])
@pytest.mark.parametrize("call", ["allreduce", "barrier", "recv", "send"])
@pytest.mark.parametrize("size", [4, 10])
def test_a_lost_rank_is_an_error_on_every_rank_that_waits(size, call, leave):
    def rank(t):
        x = np.ones(LONG)
        t.allreduce(x)
        t.agree(1)
        if t.rank == 1:
            time.sleep(0.05)
            return leave(t)
        with pytest.raises(DeadRanksError) as lost:
            getattr(t, call)(*{"allreduce": [x], "barrier": []}.get(call, [x, 1]))
        assert 1 in lost.value.ranks
        return t.agree(1)  # No survivor leaves before all have noticed.

    run_gloo_ranks(size, rank)


def test_a_crash_ends_an_allreduce_that_only_waits_for_the_receipt_of_a_survivor():
    """Rank 2 completes the ring and crashes. Rank 0 then gives up before rank 1's last segment has come."""

    def withhold_last_segment(links):
        send = links.send
        segments = itertools.count(1)

        def send_all_but_last(kind, key, data=NOTHING):
            if data.size > FRAME_BYTES and next(segments) == 8:  # 2 segments in each of the ring's 4 steps
                key = key._replace(tag=-1)
            return send(kind, key, data)

        links.send = send_all_but_last

    def rank(t):
        x = np.ones(6 * LONG, np.float32)
        if t.rank == 1:
            withhold_last_segment(t._mesh.links)
        if t.rank == 2:
            t.allreduce(x)
            return crash(t)
        with pytest.raises(DeadRanksError, match="allreduce: rank 2 has died"):
            t.allreduce(x)
        return t.shrink().size

    assert run_gloo_ranks(3, rank) == [2, 2, None]


def test_a_crash_ends_a_long_gather_to_a_survivor():
    mailboxes = {}

    def rank(t):
        x = np.ones(LONG)
        mailboxes[t.rank] = t._mesh.mailbox
        if t.rank == 2:
            t.recv(np.empty(1), 1)
            jobs.wait_until(mailboxes[1].awaited)  # Rank 1 waits for the receipt of its gather.
            return crash(t)
        if t.rank == 0:
            return t.agree(1)
        t.send(np.empty(1), 2)
        with pytest.raises(DeadRanksError, match="gather to rank 0: rank 2 has died"):
            t.gather(x, None)
        return t.agree(1)

    run_gloo_ranks(3, rank)


def test_a_long_send_to_a_survivor_outlasts_a_crash():
    def rank(t):
        x = np.full(LONG, t.rank)
        if t.rank == 2:
            return crash(t)
        request = t.isend(x, 0) if t.rank == 1 else None
        t.agree(1)  # Both survivors now know of the crash.
        (request or t.irecv(x, 1)).wait()
        return set(x.tolist())

    assert run_gloo_ranks(3, rank) == [{1}, {1}, None]


def test_a_buffer_may_change_once_its_broadcast_has_failed():
    claimed = threading.Event()
    changed = threading.Event()
    paused = []

    def pause_after_header(mailbox):
        claim = mailbox.claim

        def claim_and_pause(key):
            receive = claim(key)
            claimed.set()
            assert changed.wait(60)
            return receive

        mailbox.claim = claim_and_pause
        paused.append(mailbox)

    def rank(t):
        x = np.full(32 << 20, t.rank == 0, np.uint8)  # more than the sockets hold
        if t.rank == 1:
            pause_after_header(t._mesh.mailbox)
        if t.rank == 2:
            assert claimed.wait(60)
            return crash(t)
        if t.rank == 0:
            jobs.wait_until(lambda: paused and paused[0].awaited())  # Rank 1 has posted its receive.
            with pytest.raises(DeadRanksError, match="rank 2 has died"):
                t.broadcast(x)
            x.fill(0)
            changed.set()
        else:
            t.broadcast(x)
            assert x.all()
        return t.agree(1)

    run_gloo_ranks(3, rank)


def test_survivors_agree_shrink_and_continue():
    run_gloo_ranks(4, lambda t: membership_laws.law_the_others_average_on(t, lambda: crash(t)))


@pytest.mark.slow
def test_a_killed_process_is_named_and_the_survivors_exit_silently_without_closing(tmp_path):
    code, output = jobs.run(
        [sys.executable, Path(__file__).with_name("torch_exit_job.py"), tmp_path / "store"]
    )
    assert (code, output.splitlines()) == (0, ["dead (2,) sum {3.0}"] * 3 + ["[0, 0, -9, 0]"])


def test_a_revoked_group_can_be_replaced():
    run_gloo_ranks(3, membership_laws.law_a_revoked_group_can_be_replaced)


def test_a_message_outlives_the_close_of_its_sender():
    closed = threading.Event()

    def rank(t):
        x = np.full(30_000, t.rank + 1.0)
        if t.rank == 0:
            for _ in range(20):
                t.send(x, 1)
            t.close()
            closed.set()
        else:
            assert closed.wait(30)
            for _ in range(20):
                t.recv(x, 0)
        assert (x == 1).all()

    run_gloo_ranks(2, rank)


def test_groups_cost_no_threads_or_descriptors_and_close_frees_all():
    def on_all(fn):
        return in_threads(3, lambda rank: fn(transports[rank]))

    def sum_on_a_duplicate(t):
        twin = t.dup()
        twin.iallreduce(np.ones(LONG)).wait()
        twin.close()

    store = dist.HashStore()
    before, earlier = resources(), set(listening_sockets())  # MPI may listen in this process too.
    for _ in range(2):
        transports = in_threads(3, lambda rank: connect(store, rank, 3, 30))
        on_all(sum_on_a_duplicate)
        connected = resources()
        assert set(listening_sockets()) <= earlier
        groups = on_all(lambda t: [made for _ in range(10) for made in (t.dup(), t.split(t.rank % 2))])
        for _ in range(3):
            on_all(sum_on_a_duplicate)
        assert (resources() <= connected).all()
        on_all(lambda t, groups=groups: [one.close() for one in (t, *groups[t.rank])])
        assert (resources() <= before).all()


def test_dense_sums_equal_gloos_own_bitwise_and_measure_nothing():
    def rank(group):
        x = torch.randn(LONG, generator=torch.Generator().manual_seed(group.rank()))
        ledger = Ledger()
        expected = x.clone()
        transport = transport_of(group)
        group.allreduce([expected]).wait()
        dense = AutoDense(transport, ledger)
        dense.allreduce(x)
        assert torch.equal(x, expected)
        assert ranks_agree(transport, x.numpy().tobytes())
        assert ledger.total == dense_bytes(LONG, 3)
        dense.close()
        transport.close()

    run_process_groups(3, rank)


def test_traffic_does_not_mix_with_calls_on_the_users_group():
    def rank(group):
        mean = reduction(group)
        for turn in range(4):
            ours = torch.full((LONG,), float(group.rank()))
            theirs = torch.ones(LONG)
            calls = [lambda x=ours: mean.start(x), lambda x=theirs: group.allreduce([x])]
            for handle in [call() for call in calls[:: 1 if (group.rank() + turn) % 2 else -1]]:
                handle.wait()
            assert (ours.unique().tolist(), theirs.unique().tolist()) == ([0.5], [2.0])
        mean.close()

    run_process_groups(2, rank)


def test_only_the_members_of_a_subgroup_call_and_the_connections_end_with_the_group():
    def rank(rank):
        if rank == 1:
            with pytest.raises(TransportError, match="not a member"):
                reduction(dist.GroupMember.NON_GROUP_MEMBER)
            return
        group = gloo_group(dist.PrefixStore("even", store), rank // 2, 2)
        x = torch.full((9,), float(rank))
        allreduce(x, group)
        assert x.tolist() == [1.0] * 9
        reduction(group, TopK(ratio=0.1)).close()
        mixing(group).close()

    store = dist.HashStore()
    before = resources()
    in_threads(3, rank)
    assert (resources() <= before).all()


def test_a_group_that_is_collected_inside_a_receive_does_not_deadlock():
    def rank(_):
        group = gloo_group(dist.HashStore(), 0, 1)
        transport = transport_of(group)
        mailbox = transport._mesh.mailbox
        with mailbox._lock:  # The garbage collector may run at any allocation.
            del group
        transport.barrier()
        transport._mesh.close()

    in_threads(1, rank)


@pytest.mark.parametrize(
    ("feature", "make"),
    [
        ("PushSumWindow", lambda t: PushSumWindow(t, Ledger(), 3)),
        ("NeighborWindow", lambda t: NeighborWindow(t, Ledger(), 3, [])),
        ("first parties", lambda t: RoundDeadline(t, first=1)),
        ("window", lambda t: t.window(1)),
    ],
)
def test_features_that_need_windows_are_rejected_by_name(feature, make):
    with pytest.raises(TransportError, match=f"{feature}.* needs MPI windows.*Use the MPI transport"):
        run_gloo_ranks(1, make)
