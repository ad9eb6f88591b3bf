"""Faults of the virtual cluster: cuts are silent and exact, they heal, and a small disk can be filled."""

import errno
import json
import sys

import pytest

from benchmarks.netlab.faults import Links, small_disk
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.errors import ConfigError

pytestmark = pytest.mark.root

# Every host sends a datagram to every host. A last one, sent after the healing, ends each wait.
REACH = """
import json, socket, sys
from benchmarks.netlab.enter import enter_host
from benchmarks.netlab.faults import Links
from hpc_fl.cluster.netlab.lab import NetLab
lab, sockets = NetLab.attach(sys.argv[1]), {}
for host in (1, 2, 3, 4):
    enter_host(lab, host)
    assert socket.gethostbyname(socket.gethostname()) == lab.layout.address(host)
    sockets[host] = socket.socket(type=socket.SOCK_DGRAM)
    sockets[host].bind((lab.layout.address(host), 7000))
    sockets[host].settimeout(60)

def send_all(word):
    for host, one in sockets.items():
        for other in sockets:
            one.sendto(f"{word} {host}".encode(), (lab.layout.address(other), 7000))

def senders(one):
    found = {"cut": set(), "healed": set()}
    while len(found["healed"]) < 4:
        word, host = one.recv(64).decode().split()
        found[word].add(int(host))
    return sorted(found["cut"])

links = Links(lab)
for method, *arguments in json.loads(sys.argv[2]):
    getattr(links, method)(*arguments)
    send_all("cut")
    links.heal()
    send_all("healed")
    print(json.dumps([senders(one) for one in sockets.values()]))
"""


@pytest.fixture(scope="module")
def lab(need):
    reason = netns.unavailable_reason("none")
    need(not reason, reason)
    with NetLab(4, "none") as lab:
        yield lab


def test_cuts_drop_exactly_the_packets_between_their_sides_until_healed(lab):
    faults = [["cut", 1, 3], ["isolate", 2], ["partition", [1, 2], [3, 4]]]
    command = [sys.executable, "-c", REACH, lab.layout.name, json.dumps(faults)]
    done = lab.execute(1, command, timeout=120, capture=True)
    assert done.returncode == 0, done.stderr
    assert [json.loads(line) for line in done.stdout.splitlines()] == [
        [[1, 2, 4], [1, 2, 3, 4], [2, 3, 4], [1, 2, 3, 4]],
        [[1, 3, 4], [2], [1, 3, 4], [1, 3, 4]],
        [[1, 2], [1, 2], [3, 4], [3, 4]],
    ]


@pytest.mark.parametrize("sides", [([1], [5]), ([1, 2], [2])])
def test_a_partition_rejects_unknown_and_repeated_hosts(lab, sides):
    with pytest.raises(ConfigError, match="different numbers from 1 to 4"):
        Links(lab).partition(*sides)


@pytest.mark.usefixtures("lab")
def test_a_filled_disk_refuses_writes_until_it_is_freed(tmp_path):
    with small_disk(tmp_path / "disk", 1 << 21) as disk:
        disk.fill()
        with pytest.raises(OSError) as refused:  # noqa: PT011 - the number is checked below
            (disk.path / "file").write_text("text")
        assert refused.value.errno == errno.ENOSPC
        disk.free()
        (disk.path / "file").write_text("text")
    assert list(disk.path.iterdir()) == []
