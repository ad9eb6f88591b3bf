"""Three sites on a virtual cluster, each with its own files, its own paths and no file system in common."""

import json
import shutil
import subprocess
import sys
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from safetensors.torch import load_file

from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.sites.report.audit_summary import lines

LIMIT = 300.0
SITES = {"mayo": 60, "charite": 40, "hug": 50}
"""Patients of each site, in the order of hosts and ranks."""
GUIDE = Path(__file__).parents[2] / "docs" / "privacy" / "sites.md"
PORTS = next(line for line in GUIDE.read_text().splitlines() if line.startswith("--prtemca oob")).split()
TUNNELS = "10.88.0.0/24"
NOBODY_IN = """table inet site {
    chain arriving {
        type filter hook input priority 0
        tcp flags & (syn | ack) == syn drop
    }
}
"""
"""A firewall that lets no connection in."""
PATIENTS = "age,bmi,sick"
# A mount namespace of its own: what lies at /mnt is this site's alone.
ENTER = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /mnt && exec "$@"']

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("forked")]


def open_site(folder: Path, site: str, number: int) -> None:
    """Its table, at a path that no other site has."""
    rng = np.random.default_rng(number)
    x = rng.normal(size=(SITES[site], 2))
    rows = np.column_stack([x, x.sum(1) > 0])
    (folder / site / "data").mkdir(parents=True)
    np.savetxt(folder / site / "data" / f"{site}.csv", rows, "%g", ",", header=PATIENTS, comments="")


@contextmanager
def tunnels(lab: NetLab, folder: Path) -> Iterator[None]:
    """WireGuard between all sites, as docs/privacy/sites.md has it: 10.88.0.1 and so on."""
    keys = {host: X25519PrivateKey.generate() for host in range(1, len(SITES) + 1)}
    public = {host: b64encode(key.public_key().public_bytes_raw()).decode() for host, key in keys.items()}
    running = []
    try:
        for host, key in keys.items():
            enter = ["sh", str(lab.folder / "enter"), lab.layout.host_names[host - 1]]
            running.append(subprocess.Popen([*enter, "wireguard-go", "--foreground", f"wg{host}"]))
            (folder / f"{host}.key").write_bytes(b64encode(key.private_bytes_raw()))
            peers = " ".join(
                f"peer {theirs} allowed-ips 10.88.0.{other}/32 endpoint {lab.layout.address(other)}:51820"
                for other, theirs in public.items()
                if other != host
            )
            script = (
                f"until ip link show wg{host} >/dev/null 2>&1; do sleep 0.1; done; "
                f"wg set wg{host} listen-port 51820 private-key {folder / f'{host}.key'} {peers} && "
                f"ip address add 10.88.0.{host}/24 dev wg{host} && ip link set wg{host} mtu 1420 up"
            )
            done = lab.execute(host, ["sh", "-c", script], capture=True, timeout=20)
            assert done.returncode == 0, done.stdout + done.stderr
        yield
    finally:
        for process in running:
            process.terminate()
            process.wait()


def train(lab: NetLab, folder: Path, *settings: str, interface: str = "") -> None:
    """One rank a site, an application context for each."""
    done = try_to_train(lab, folder, *settings, interface=interface)
    assert done.returncode == 0, done.stdout + done.stderr


def try_to_train(
    lab: NetLab, folder: Path, *settings: str, interface: str = ""
) -> "subprocess.CompletedProcess[str]":
    command: list[str] = []
    for host, site in zip(lab.layout.host_names, SITES, strict=True):
        data = f"data={{name: files, local: true, train: /mnt/data/{site}.csv, target: sick}}"
        context = [] if not command else [":", "-n", "1", "--host", f"{host}:1"]
        program = [sys.executable, "-m", "hpc_fl", "train", data, "model=logistic", *settings]
        command += [*context, *ENTER, str(folder / site), *program, "--run-dir", "/mnt/run"]
    return lab.run(command, ranks=1, timeout=LIMIT, capture=True, options=PORTS, interface=interface)


@pytest.mark.usefixtures("mpi")
def test_sites_train_and_resume_without_a_common_file_system(
    tmp_path: Path, need: Callable[[object, str], None]
) -> None:
    reason = netns.unavailable_reason()
    need(not reason, reason)
    for number, site in enumerate(SITES):
        open_site(tmp_path, site, number)
    with NetLab(3, "200mbit") as lab:
        codec = ("exchange.codec=topk", "exchange.collective=allgather")
        train(lab, tmp_path, "rounds=2", *codec)
        train(lab, tmp_path, "rounds=4", *codec, "--resume")
    first, *others = (tmp_path / site / "run" for site in SITES)
    records = read_jsonl(first / "metrics.jsonl")
    assert [record["round"] for record in records] == [1, 2, 3, 4]
    assert records[-1]["by_party"].keys() == SITES.keys()
    assert records[-1]["world_size"] == 3
    for site, run in zip(SITES, (first, *others), strict=True):
        newest = run / "checkpoints" / "round-00000004"
        held = {name.split("/")[0] for file in newest.glob("parties-*") for name in load_file(file)}
        assert held == {str(sorted(SITES).index(site))}
        assert f"/mnt/data/{site}.csv" in (run / "config.yaml").read_text()
    assert not any((run / "metrics.jsonl").exists() for run in others)
    notes = [event["text"] for event in read_jsonl(first / "events.jsonl") if event["event"] == "Notice"]
    assert any("3 file systems" in note for note in notes), json.dumps(notes)


@pytest.mark.usefixtures("mpi")
def test_secure_aggregation_runs_over_wireguard(tmp_path: Path, need: Callable[[object, str], None]) -> None:
    """Masked, sparse and noisy, with a key that all must have, over WireGuard."""
    reason = netns.unavailable_reason()
    need(not reason, reason)
    need(shutil.which("wireguard-go") and shutil.which("wg"), "wireguard-go and wireguard-tools")
    for number, site in enumerate(SITES):
        open_site(tmp_path, site, number)
        (tmp_path / site / "consortium.key").write_text("correct horse battery staple")
    noise = "{name: noise, multiplier: 0.01, where: distributed}"
    private = (
        "exchange.secure={threshold: 1}", "exchange.codec={name: randomk, ratio: 0.5}",
        f"exchange.transforms=[{{name: clip, norm: 1}}, {noise}]", "strategy.weighting=equal",
        "comm.key=/mnt/consortium.key", "rounds=3",
    )  # fmt: skip
    with NetLab(3, "200mbit") as lab, tunnels(lab, tmp_path):
        train(lab, tmp_path, *private, interface=TUNNELS)
        shown = lab.execute(1, ["wg", "show", "wg1", "transfer"], capture=True).stdout
        (tmp_path / "hug" / "consortium.key").write_text("incorrect horse battery staple")
        refused = try_to_train(lab, tmp_path, *private, "--run-dir", "/mnt/other", interface=TUNNELS)
    assert refused.returncode != 0
    assert "comm.key: /mnt/consortium.key is not the key of rank" in refused.stdout + refused.stderr
    folders = [tmp_path / site / "run" for site in SITES]
    accounts, agree = lines(folders)
    assert agree
    assert len(accounts) == 3
    assert all("updates with noise and masked" in one for one in accounts), accounts
    sent = sum(json.loads(line)["bytes"]["allreduce"] for line in (folders[0] / "sent" / "0000.jsonl").open())
    assert sum(int(line.split()[-1]) for line in shown.splitlines()) > sent


def test_sites_without_open_ports_train_through_a_lead(
    tmp_path: Path, need: Callable[[object, str], None]
) -> None:
    """Over TLS, each with a file system of its own; the lead has no table."""
    reason = netns.unavailable_reason()
    need(not reason, reason)
    need(shutil.which("nft"), "nftables")
    (tmp_path / "firewall").write_text(NOBODY_IN)
    (tmp_path / "lead").mkdir()
    for number, site in enumerate(list(SITES)[:2]):
        open_site(tmp_path, site, number)
    running = []
    with NetLab(3, "200mbit") as lab:
        for host in (2, 3):
            closed = lab.execute(host, ["nft", "-f", str(tmp_path / "firewall")], capture=True)
            assert closed.returncode == 0, closed.stderr

        def start(host: int, name: str, *words: str) -> Path:
            enter = ["sh", str(lab.folder / "enter"), lab.layout.host_names[host - 1]]
            said = tmp_path / f"{name}.txt"
            with said.open("w") as output:
                command = [*enter, *ENTER, str(tmp_path / name), sys.executable, "-m", "hpc_fl", *words]
                running.append(subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT))
            return said

        try:
            settings = ["data={name: files, local: true, target: sick}", "model=logistic", "rounds=4"]
            sites = ["--sites", "mayo,charite", "--keys", "/mnt/keys", "--run-dir", "/mnt/run"]
            said = start(1, "lead", "lead", *settings, *sites)
            end = time.monotonic() + LIMIT
            while "at port 7443" not in said.read_text():
                assert time.monotonic() < end
                time.sleep(0.1)
            for host, site in ((2, "mayo"), (3, "charite")):
                shutil.copy(tmp_path / "lead" / "keys" / f"{site}.key", tmp_path / site)
                address = f"{lab.layout.address(1)}:7443"
                own = ["--key", f"/mnt/{site}.key", "--data", "/mnt/data/*.csv", "--run-dir", "/mnt/run"]
                start(host, site, "site", "--lead", address, *own)
            assert [process.wait(LIMIT) for process in running] == [0, 0, 0], said.read_text()
        finally:
            for process in running:
                process.kill()
                process.wait()
    records = read_jsonl(tmp_path / "lead" / "run" / "metrics.jsonl")
    assert records[-1]["by_party"].keys() == {"mayo", "charite"}
    for site in ("lead", "mayo", "charite"):
        assert (tmp_path / site / "run" / "checkpoints" / "round-00000004").is_dir()
