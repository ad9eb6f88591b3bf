"""The ledger's byte counts agree, within 3%, with the interface counters of virtual hosts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict

import pytest

from hpc_fl.bench.collectives.ranks import Series, measure_all
from hpc_fl.bench.processes import run_worker
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab

HOSTS = 3
LIMIT = 120.0
SCHEMES = ("ring", "bf16", "onebit", "topk 1%")
SERIES = [
    Series(1_000_000, SCHEMES[:2], times=2, warmup=1, wire=True),
    Series(12_000_000, SCHEMES[2:], times=2, warmup=1, wire=True),
]

pytestmark = pytest.mark.usefixtures("forked")


@pytest.mark.root
@pytest.mark.usefixtures("mpi")
def test_the_ledger_matches_the_interface_counters(need: Callable[[object, str], None]) -> None:
    reason = netns.unavailable_reason("none")
    need(not reason, reason)
    with NetLab(HOSTS, "none") as lab:
        found = run_worker(measure_all, *map(asdict, SERIES), where=lab, timeout=LIMIT)
        counted = sum(host["tx_bytes"] for host in lab.counters().values())
    assert [one["name"] for one in found] == list(SCHEMES)
    for one in found:
        assert one["bytes"] > 1_000_000, one
        assert one["off"] < 0.03, one
        assert one["wire"] > one["bytes"], one  # headers of packets, at least
    # The ranks read the counters that the lab sees from outside: timed calls are a part of all that was sent.
    assert counted > 2 * sum(one["wire"] for one in found)
