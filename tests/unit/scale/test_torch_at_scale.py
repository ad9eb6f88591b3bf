"""The torch transport on more ranks than send to each other directly, and the limit on open files."""

import resource
import socket
from collections import Counter

import numpy as np
import pytest
import torch
from laws.transport_laws import LAWS
from support.gloo_ranks import in_threads, run_gloo_ranks, run_process_groups

from hpc_fl.collectives.ranks import transport_of
from hpc_fl.comm.open_files import reserve_open_files
from hpc_fl.comm.torch import connecting, group, sums
from hpc_fl.comm.torch.link import Links
from hpc_fl.errors import ConfigError


@pytest.mark.parametrize("size", [2, 3, 5])
def test_relayed_collectives_keep_the_transports_laws(size, monkeypatch):
    monkeypatch.setattr(group, "FEW_RANKS", 1)
    monkeypatch.setattr(sums, "FEW_RANKS", 1)
    monkeypatch.setattr(sums, "SHORT_BYTES", 0)
    run_gloo_ranks(size, lambda transport: [law.values[0](transport) for law in LAWS])


@pytest.mark.parametrize("size", [9, 16])
def test_control_messages_grow_with_the_logarithm_of_the_ranks(size, monkeypatch):
    sent = Counter()
    send = Links.send
    monkeypatch.setattr(Links, "send", lambda links, *all_: (sent.update([links]), send(links, *all_))[1])

    def work(transport):
        rank = transport.rank
        table = np.empty(size * (size - 1) // 2)
        transport.barrier()
        transport.allgatherv(np.full(rank, float(rank)), table, range(size))
        assert table.tolist() == [one for one in range(size) for _ in range(one)]
        for n in (1, 5000):
            transport.allreduce(counts := np.arange(n) + rank)
            assert counts.tolist() == [size * one + len(table) for one in range(n)]
        transport.gather(np.array([rank]), ranks := np.empty(size, int) if rank == 3 else None, 3)
        assert ranks is None or ranks.tolist() == list(range(size))
        return sent[transport._mesh.links]

    assert max(run_gloo_ranks(size, work)) <= 5 * 4


@pytest.mark.parametrize(("size", "n"), [(2, 1_300_001), (3, 2_000_003), (5, 3_101), (4, 4_099)])
def test_sums_are_bitwise_those_of_gloo(size, n):
    def rank(process_group):
        x = torch.randn(n, generator=torch.Generator().manual_seed(process_group.rank()))
        expected = x.clone()
        transport = transport_of(process_group)
        process_group.allreduce([expected]).wait()
        transport.allreduce(x)
        transport.close()
        assert torch.equal(x, expected)

    run_process_groups(size, rank)


@pytest.mark.parametrize("greeting", [b"", b"GET /", b"x" * 100])
def test_a_stranger_on_the_port_delays_no_rank(greeting):
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as stranger,
    ):
        stranger.sendall(greeting)
        listeners = [listener.getsockname()] * 2
        found = in_threads(2, lambda rank: connecting.connect_all(listener, "0" * 16, rank, listeners, 30))
    with found[0][1] as first, found[1][0] as second:
        assert first.getpeername() == second.getsockname()


def test_the_soft_limit_is_raised_and_a_low_hard_limit_is_explained(monkeypatch):
    limits = [1024, 8192]
    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: limits.__setitem__(slice(None), new))
    reserve_open_files(4096, "the launcher")
    assert limits == [8192, 8192]
    with pytest.raises(ConfigError, match=r"the launcher needs 9,\d+ open files, .* is 8,192 \(ulimit -Hn\)"):
        reserve_open_files(9000, "the launcher")
