"""A short schedule of ``benchmarks.faults`` with every kind of fault, and the checks of processes."""

import sys

import pytest

from benchmarks.faults import campaign
from benchmarks.faults.schedule import KINDS
from benchmarks.faults.workloads import STORE_HOST
from benchmarks.netlab.workers import run_on_host
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab

pytestmark = [pytest.mark.root, pytest.mark.slow]

SILENCE = 1.5
"""Long enough that a busy machine does not lose healthy workers."""

MISBEHAVE = """
import os, sys, threading, time
from pathlib import Path
from benchmarks.faults.forks import Forks
from hpc_fl.cluster.netlab.lab import NetLab

def leak():
    os.read(go, 1)
    kept = [os.open("/dev/null", os.O_RDONLY) for _ in range(5)], b"x" * (20 << 20)
    threading.Thread(target=time.sleep, args=(600,), daemon=True).start()
    if not os.fork():
        time.sleep(600)
    forks.report()
    time.sleep(600)

reports, (go, release) = [], os.pipe()
with Forks(NetLab.attach(sys.argv[1]), Path(sys.argv[2]), reports.append) as forks:
    child = forks.start(1, lambda: forks.report() or leak())
    assert forks.wait(lambda: reports, 60)
    before = child.usage()
    assert not forks.wait(lambda: len(reports) == 2, 0.05)
    os.write(release, b"x")
    assert forks.wait(lambda: len(reports) == 2, 60)
    grown = [now - then for now, then in zip(child.usage(), before)]
    assert grown[:2] == [5, 1] and grown[2] > 15, grown
assert len(forks.orphans()) == 1
"""


@pytest.fixture(scope="module")
def lab(need):
    reason = netns.unavailable_reason("none")
    need(not reason, reason)
    with NetLab(STORE_HOST, "none") as lab:
        yield lab


def test_a_run_with_residuals_survives_every_kind_of_fault_with_the_recomputed_result(lab):
    arguments = lab.layout.name, "topk", list(KINDS), len(KINDS), 0, SILENCE
    found = run_on_host(campaign.run_schedule, *arguments, lab=lab, host=STORE_HOST, timeout=600)
    assert not found["failure"], found["failure"]
    assert found["injected"].keys() == KINDS.keys()
    assert [record for record in found["records"] if not record["holds"]] == []


def test_a_stall_a_leak_and_an_orphan_are_seen(lab, tmp_path):
    command = [sys.executable, "-c", MISBEHAVE, lab.layout.name, str(tmp_path / "output")]
    done = lab.execute(STORE_HOST, command, timeout=300, capture=True)
    assert done.returncode == 0, done.stderr
