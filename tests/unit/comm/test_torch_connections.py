"""The torch transport under restarts, timeouts, lost ranks and corrupt streams, and its choice of address."""

import gc
import socket
import threading
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from support.gloo_ranks import gloo_group, in_threads, run_gloo_ranks

from hpc_fl.collectives import reduction
from hpc_fl.collectives.ranks import transport_of
from hpc_fl.comm import runtime
from hpc_fl.comm.torch import addresses, link, monitor, rendezvous
from hpc_fl.comm.torch.link import Kind, Links
from hpc_fl.comm.torch.mailbox import Channel, Key, Mailbox, Receive, Scope
from hpc_fl.comm.torch.transport import connect
from hpc_fl.comm.transport import CallCounters
from hpc_fl.compression import TopK
from hpc_fl.errors import DeadRanksError, TransportError, TransportTimeout

OPENERS = pytest.mark.parametrize("open_", [transport_of, runtime.start], ids=["reduction", "train"])


def gloo_groups(size, seconds=None):
    store = dist.HashStore()
    groups = in_threads(size, lambda rank: gloo_group(store, rank, size))
    if seconds:
        for group in groups:
            group._get_backend(torch.device("cpu"))._set_default_timeout(timedelta(seconds=seconds))
    return groups


def summed(transport):
    total = np.full(3, transport.rank + 1)
    transport.allreduce(total)
    transport.close()
    return total[0]


@pytest.mark.parametrize("earlier", [[0], [1], [0, 2], [1, 2]], ids=str)
def test_ranks_connect_in_a_store_in_which_only_some_have_tried_before(earlier):
    def give_up(index):
        with pytest.raises(TransportTimeout, match="cannot connect"):
            connect(store, earlier[index], 3, 0.05)

    store = dist.HashStore()
    in_threads(len(earlier), give_up)
    for _ in range(2):
        assert in_threads(3, lambda rank: summed(connect(store, rank, 3, 10))) == [6] * 3


def test_a_meeting_takes_the_offer_of_a_rank_that_was_restarted_while_rank_0_waited():
    def meet(rank, attempt, seconds=10.0):
        patience = rendezvous.Patience(seconds)
        return rendezvous.meet([store], rank, 3, {"attempt": attempt}, lambda all_: {"all": all_}, patience)

    store = dist.HashStore()
    with ThreadPoolExecutor(3) as pool:
        first = pool.submit(meet, 0, 0)
        store.wait(["call"])
        with pytest.raises(TransportTimeout):
            meet(1, 0, 0.2)
        last = pool.submit(meet, 2, 1)
        time.sleep(0.1)
        answers = [meet(1, 1), first.result(), last.result()]
    assert answers == [{"all": [{"attempt": 0}, {"attempt": 1}, {"attempt": 1}]}] * 3


@OPENERS
def test_connecting_obeys_the_timeout_of_the_group_and_names_the_late_rank(open_):
    groups = gloo_groups(2, 0.3)
    with pytest.raises(TransportTimeout, match=r"rank 1 not yet there after 0\.3 s"):
        in_threads(1, lambda _: open_(groups[0]), 20)


@OPENERS
def test_waits_obey_the_timeout_of_the_group(open_):
    groups = gloo_groups(2, 1.5)
    transports = in_threads(2, lambda rank: open_(groups[rank]).dup())
    with pytest.raises(TransportTimeout, match=r"within 1\.5 s"):
        in_threads(1, lambda _: transports[0].barrier(), 20)
    in_threads(2, lambda rank: transports[rank]._mesh.close())


def test_a_later_reduction_has_the_changed_timeout_of_its_group():
    groups = gloo_groups(2)
    assert in_threads(2, lambda rank: transport_of(groups[rank]).timeout) == [60] * 2
    for group in groups:
        group._get_backend(torch.device("cpu"))._set_default_timeout(timedelta(seconds=7))
    assert in_threads(2, lambda rank: transport_of(groups[rank]).timeout) == [7] * 2


@OPENERS
@pytest.mark.parametrize("gone", [0, 2])
def test_a_rank_that_leaves_before_connecting_is_an_error_long_before_the_timeout(open_, gone):
    def rank(index):
        with pytest.raises(DeadRanksError, match="has exited or given up before connecting"):
            open_(groups[index])

    groups = gloo_groups(3)
    del groups[gone]  # This closes gloo's sockets, as an exit would.
    in_threads(2, rank, 20)


def link_threads():
    return {thread for thread in threading.enumerate() if thread.name.startswith("hpc_fl")}


def sockets():
    return sum(path.is_socket() for path in Path("/proc/self/fd").iterdir())


@pytest.mark.parametrize("codec", [None, TopK(ratio=0.1)], ids=["dense", "top-k"])
def test_dropping_a_group_and_its_unclosed_reductions_frees_all_threads_and_sockets(codec):
    def rank(rank):
        mean = reduction(groups[rank], codec)
        groups[rank] = None
        mean.start(x := torch.full((101,), 2.0 * rank)).wait()  # The reduction outlives the group.
        assert x.max() > 0

    gc.collect()
    threads = link_threads()
    before = sockets()
    groups = gloo_groups(2)
    in_threads(2, rank)
    gc.collect()
    for thread in link_threads() - threads:
        thread.join(5)
    assert link_threads() <= threads
    assert sockets() <= before


@contextmanager
def fake_peer(target):
    """Yield the socket of a peer that writes what it likes, and a receive from that peer."""
    mailbox = Mailbox()
    mailbox.scopes[0] = Scope(0, range(2))
    with addresses.listen(addresses.LOOPBACK) as door, socket.create_connection(door.getsockname()) as peer:
        links = Links({1: door.accept()[0]}, mailbox, bool)
        receive = Receive("receive", 10.0, CallCounters("fake peer"), target, "any")
        mailbox.post(Key(1, 0, Channel.USER, 0), receive)
        yield peer, receive
    links.close(0)


def header(length, kind=Kind.DATA, tag=0):
    return link.pack_header(kind, 1, (0, Channel.USER, tag), length)


def test_any_flipped_byte_of_a_header_is_one_error_that_names_the_rank():
    for place in range(len(header(0))):
        corrupt = bytearray(header(5))
        corrupt[place] ^= 0x10
        with fake_peer(np.zeros(5, np.uint8)) as (peer, receive):
            peer.sendall(corrupt + b"12345")
            with pytest.raises(DeadRanksError, match=r"rank 1 was disconnected.* corrupt message header"):
                receive.wait()


@pytest.mark.parametrize(
    ("sent", "text"),
    [
        (lambda: b"GET / HTTP/1.1\r\n" * 9, "corrupt message header"),
        (lambda: bytes(100), "corrupt message header"),
        (lambda: header(0, kind=9), "corrupt message header"),
        (lambda: header(-1), "-1 bytes"),
        (lambda: header(1 << 50), "which this host cannot hold"),
        (lambda: header(1 << 50, tag=7), "which this host cannot hold"),
    ],
)
def test_a_foreign_or_impossible_header_is_an_error(sent, text):
    with fake_peer(None) as (peer, receive):
        peer.sendall(sent())
        with pytest.raises(DeadRanksError, match=text):
            receive.wait()


def test_a_message_that_is_too_long_for_its_receive_takes_no_memory_and_the_next_one_arrives():
    long = np.ones(8_000_003, np.uint8)

    def rank(t):
        room = np.zeros(5, np.uint8)
        requests = [t.irecv(room, 1) for _ in range(2)] if t.rank == 0 else []
        t.barrier()
        if t.rank == 1:
            t.send(long, 0)
            t.send(long[:5], 0)
            return
        with pytest.raises(TransportError, match=f"{long.size} bytes, a buffer of 5"):
            requests[0].wait()
        requests[1].wait()
        assert room.all()

    tracemalloc.start()
    try:
        run_gloo_ranks(2, rank)
        assert tracemalloc.get_traced_memory()[1] < long.size / 2
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("sent", [b"GET /", b"{]\n", b"7\n", b"{" * 101])
def test_a_corrupt_or_endless_line_closes_the_channel_of_the_monitor(monkeypatch, sent):
    monkeypatch.setattr(monitor, "_LONGEST_LINE", 100)
    near, far = socket.socketpair()
    with near, far:
        channel = monitor.Channel(near)
        for piece, expected in ((b'{"claim"', []), (b": 1}\n", [{"claim": 1}]), (sent, [])):
            assert not channel.closed
            far.sendall(piece)
            assert channel.receive() == expected
    assert channel.closed
    assert "corrupt" in channel.ending


def test_addresses_of_interfaces_that_are_up_come_by_family_and_index(monkeypatch):
    def entries(*texts):
        return [SimpleNamespace(family=addresses.family_of(text), address=text) for text in texts]

    assigned = {
        "ib0": entries("192.0.2.2", "2001:db8::2", "fe80::1%ib0"),
        "ib0:1": entries("192.0.2.3"),
        "down0": entries("192.0.2.9"),
        "eth0": entries("2001:db8::1"),
    }
    flags = {"eth0": "up,running", "ib0": "up", "down0": "broadcast"}
    stats = {name: SimpleNamespace(flags=text) for name, text in flags.items()}
    monkeypatch.setattr("psutil.net_if_addrs", lambda: assigned)
    monkeypatch.setattr("psutil.net_if_stats", lambda: stats)
    monkeypatch.setattr("socket.if_nametoindex", {"eth0": 2, "ib0": 3, "ib0:1": 3}.get)
    expected = [("ib0", "192.0.2.2"), ("ib0:1", "192.0.2.3"), ("eth0", "2001:db8::1"), ("ib0", "2001:db8::2")]
    assert addresses.own_addresses() == expected


@pytest.fixture
def host(monkeypatch):
    """A host with several networks, and a function that sets variables and returns the chosen address."""
    own = [("lo", "127.0.0.1"), ("docker0", "192.0.2.1"), ("eth10", "192.0.2.10"), ("eth1", "192.0.2.11")]
    own += [("lo", "::1"), ("eth1", "2001:db8::11"), ("ib0", "2001:db8::2")]
    monkeypatch.setattr(addresses, "own_addresses", lambda: own)

    def chosen(nccl, gloo="", family="", interface=None):
        monkeypatch.setenv("NCCL_SOCKET_IFNAME", nccl)
        monkeypatch.setenv("NCCL_SOCKET_FAMILY", family)
        monkeypatch.setenv("GLOO_SOCKET_IFNAME", gloo)
        return addresses.chosen_address(interface)

    return chosen


@pytest.mark.parametrize(
    ("value", "address"),
    [
        ("", None),
        ("eth", "192.0.2.10"),
        ("eth1", "192.0.2.10"),
        ("=eth1", "192.0.2.11"),
        ("=nosuch0,eth1:7,", "192.0.2.11"),
        ("ib,nosuch", "2001:db8::2"),
        ("^lo,docker", "192.0.2.10"),
        ("^docker,eth", "2001:db8::2"),
        ("^=docker0,eth1", "192.0.2.10"),
        ("^=docker0,eth10", "192.0.2.11"),
        ("lo", "127.0.0.1"),
    ],
)
def test_the_interfaces_of_nccl_are_prefixes_names_or_exclusions(host, value, address):
    assert host(value) == address


def test_the_configuration_precedes_gloos_variable_which_precedes_nccls(host):
    assert host("eth", gloo="ib0,eth1", interface="docker0") == "192.0.2.1"
    assert host("eth", gloo="ib0,eth1") == "2001:db8::2"
    assert host("eth", family="AF_INET6") == "2001:db8::11"
    assert addresses.interface_of("2001:db8::11") == "eth1"


def test_a_host_without_the_interface_of_nccl_says_so_and_uses_the_route(host, monkeypatch):
    monkeypatch.setattr(addresses, "_warn_once", (warnings := []).append)
    assert host("=eth") is None
    assert "NCCL_SOCKET_IFNAME==eth matches no interface" in warnings[0]


@pytest.mark.parametrize("master", ["::1", "[::1]"])
def test_ranks_meet_and_connect_over_ipv6(need, monkeypatch, master):
    need(("lo", "::1") in addresses.own_addresses(), "this host has no IPv6")
    with addresses.listen("::1") as free:
        monkeypatch.setenv("MASTER_PORT", str(free.getsockname()[1]))
    monkeypatch.setenv("MASTER_ADDR", master)
    monkeypatch.delenv("LOCAL_WORLD_SIZE", raising=False)
    monkeypatch.setattr(addresses, "own_addresses", lambda: [("lo", "::1")])

    def rank(rank):
        (store,) = rendezvous.launcher_stores(runtime.Launch("a launcher", rank, 2), range(2), None)
        transport = connect(store, rank, 2, 10)
        return transport.rendezvous()[1], summed(transport)

    assert in_threads(2, rank) == [("::1", 3)] * 2
