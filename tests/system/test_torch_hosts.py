"""The torch transport between the hosts of a virtual cluster, and between the nodes of a real Slurm."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

import pytest
from support.jobs import PYTHONPATH
from system.slurm_cluster import SlurmCluster, why_not
from system.small_run import SMALL
from system.test_slurm import Desk

from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab

LIMIT = 300.0
RANK = """
import json, sys
import numpy as np
from hpc_fl.comm import runtime
from hpc_fl.comm.torch import mesh
from hpc_fl.comm.torch.addresses import listening_sockets
from hpc_fl.errors import ConfigError

# A rank listens only while the ranks connect.
listened, connect_all = [], mesh.connect_all
mesh.connect_all = lambda *given: (listened.extend(listening_sockets()), connect_all(*given))[1]
refused = []
for interface in sys.argv[2:]:
    try:
        runtime.start(interface=interface)
    except ConfigError as error:
        refused.append(str(error))
transport = runtime.start(interface=sys.argv[1] or None)
total = np.full(100_000, transport.rank + 1.0)
transport.allreduce(total)
listening = sorted({address for address, _ in listened + listening_sockets()})
print(json.dumps([transport.rank, transport.local_rank, total[-1], listening, refused]) + "\\n", end="")
"""
ON_IPV6 = """
import json, os, socket
import numpy as np
import torch.distributed as dist
from hpc_fl.collectives.factory import transport_of
from hpc_fl.comm import runtime

def address_of(transport):
    transport.allreduce(total := np.ones(100_000))
    assert total[-1] == 2
    return transport.rendezvous()[1]

rank, lookup = int(os.environ["RANK"]), socket.getaddrinfo
# Rank 0's name is loopback for itself, and for the other host its address on the last network.
master = "fd00:2::1" if rank else "127.0.1.1"
socket.getaddrinfo = lambda host, *rest, **more: lookup(master if host == "master" else host, *rest, **more)
seen = [address_of(runtime.start())]
del os.environ["MASTER_ADDR"]
store = dist.TCPStore(master if rank else "localhost", 29400, is_master=rank == 0, wait_for_workers=False)
for variable in ("", "^lo,eth,second,sixb"):
    os.environ["GLOO_SOCKET_IFNAME"] = "sixb"
    dist.init_process_group("gloo", store=dist.PrefixStore(variable, store), rank=rank, world_size=2)
    os.environ.update(GLOO_SOCKET_IFNAME="", NCCL_SOCKET_IFNAME=variable)
    seen.append(address_of(transport_of(dist.group.WORLD)))
    dist.destroy_process_group()
print(json.dumps(seen))
"""
OWN_NAME_IS_LOOPBACK = """
own=$(mktemp -p "$0"); sed "s/.* $(hostname)$/127.0.1.1 $(hostname)/" /etc/hosts >"$own"
mount --bind "$own" /etc/hosts && exec "$@"
"""
"""A shell script that runs a command with an /etc/hosts as Debian writes it."""

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.usefixtures("forked")]


@pytest.fixture(scope="module")
def lab(need):
    reason = netns.unavailable_reason("none")
    need(not reason, reason)
    with NetLab(2, "none") as running:
        yield running


def on_both_hosts(lab, folder, command_of):
    """Run `command_of(index)` on each host, and return what the ranks printed, in rank order."""

    def on_host(index):
        command = ["sh", "-c", OWN_NAME_IS_LOOPBACK, str(folder), *command_of(index)]
        env = {"PYTHONPATH": PYTHONPATH, "MASTER_ADDR": lab.layout.host_names[0]}
        env |= {"GLOO_SOCKET_IFNAME": "", "NCCL_SOCKET_IFNAME": ""}
        return lab.execute(index + 1, command, timeout=LIMIT, env=env, capture=True)

    with ThreadPoolExecutor(2) as pool:
        hosts = list(pool.map(on_host, range(2)))
    assert [done.returncode for done in hosts] == [0, 0], [done.stderr for done in hosts]
    return sorted(json.loads(line) for done in hosts for line in done.stdout.splitlines())


def test_torchrun_spans_hosts_whose_names_resolve_to_loopback(lab, tmp_path):
    def command(node):
        places = ["--nnodes=2", f"--node-rank={node}", f"--nproc-per-node={2 - node}"]
        master = f"--master-addr={lab.layout.host_names[0]}"
        rank = ["--no-python", sys.executable, "-c", RANK, "", "lo", "nosuch0"]
        return [sys.executable, "-m", "torch.distributed.run", *places, master, *rank]

    first = [lab.layout.address(1)]
    second = [lab.layout.address(2)]
    ranks = on_both_hosts(lab, tmp_path, command)
    assert [seen[:4] for seen in ranks] == [[0, 0, 6.0, first], [1, 1, 6.0, first], [2, 0, 6.0, second]]
    for *_, (loopback, unknown) in ranks:
        assert loopback.startswith(
            "comm.interface: the ranks are on 2 hosts, but rank 0 would listen on loop"
        )
        assert unknown.startswith("comm.interface: got 'nosuch0'")


def test_ranks_listen_on_the_chosen_interface(lab, tmp_path):
    """The hosts' second network carries the run, although the ranks meet on the first."""
    link = f"ip link add second link {netns.INTERFACE} type macvlan mode bridge && ip link set second up"
    for host in (1, 2):
        command = ["sh", "-c", f"{link} && ip address add 192.0.2.{host}/24 dev second"]
        assert lab.execute(host, command, timeout=LIMIT).returncode == 0

    def command(rank):
        return ["env", f"RANK={rank}", "WORLD_SIZE=2", sys.executable, "-c", RANK, "second"]

    assert on_both_hosts(lab, tmp_path, command) == [[r, 0, 3.0, [f"192.0.2.{r + 1}"], []] for r in (0, 1)]


def test_ranks_find_the_ipv6_network_of_their_store_or_take_that_of_nccl(need, lab, tmp_path):
    need(Path("/proc/net/if_inet6").exists(), "this kernel has no IPv6")
    for host, (number, name) in product((1, 2), enumerate(("sixa", "sixb"), 1)):
        steps = [
            f"ip link add {name} link {netns.INTERFACE} type macvlan mode bridge",
            f"echo 0 >/proc/sys/net/ipv6/conf/{name}/disable_ipv6",
            f"ip link set {name} up",
            f"ip address add fd00:{number}::{host}/64 dev {name} nodad",
        ]
        assert lab.execute(host, ["sh", "-c", " && ".join(steps)], timeout=LIMIT).returncode == 0

    def command(rank):
        return ["env", f"RANK={rank}", "WORLD_SIZE=2", "MASTER_ADDR=master", sys.executable, "-c", ON_IPV6]

    expected = [[f"fd00:{network}::{host}" for network in (2, 2, 1)] for host in (1, 2)]
    assert on_both_hosts(lab, tmp_path, command) == expected


def test_a_submitted_job_runs_under_an_srun_without_pmi(need, tmp_path_factory):
    reason = why_not()
    need(not reason, reason)
    folder = tmp_path_factory.mktemp("slurm")
    desk_folder = tmp_path_factory.mktemp("desk")
    for parent in (folder, *folder.parents[:3]):
        if not parent.stat().st_mode & 0o001:
            parent.chmod(0o755)
    (desk_folder / "mpi4py.py").write_text("raise ImportError('this cluster has no MPI')\n")
    with SlurmCluster(folder, nodes=2) as cluster:
        desk = Desk(cluster, desk_folder)
        desk.set_defaults(launcher="srun --mpi=none")
        job = desk.submit("--nodes=2", *SMALL, "rounds=2", "comm.transport=torch")
        assert job.ended() == ("COMPLETED", "0:0"), job.output
    versions = json.loads((job.run / "versions.json").read_text())
    assert (versions["transport"], versions["ranks"], job.rounds()) == ("torch.distributed (TCP)", 2, [1, 2])
