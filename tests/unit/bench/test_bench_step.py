"""The targets of ``benchmarks.step``."""

import pytest

from benchmarks.step import ddp_records, overhead
from benchmarks.step.ddp_hooks import DDP, DENSE, WRAPPERS

pytestmark = pytest.mark.not_in_ci


def test_compression_is_held_to_ddp_and_to_the_fastest_built_in_hook():
    seconds = {"DDP with bf16": 0.6, "ddp.compress topk 1%": 0.4, "ddp.compress onebit": 0.45}
    results = {name: {"seconds": seconds.get(name, 1.0), "loss": 1.0, "differing": 0} for name in WRAPPERS}

    def failed():
        return [(one.case, one.yardstick) for one in ddp_records(results, "mlp", 4) if one.holds is False]

    assert failed() == [("mlp, ddp.compress onebit", "DDP with bf16")]
    results[DENSE] |= {"seconds": 1.06, "differing": 1}
    assert {(f"mlp, {DENSE}", DDP), (f"{DENSE}, weights that differ from DDP's", "allowed")} < set(failed())


def test_overheads_are_held_to_a_step_without_exchange_and_to_the_memory_of_ddp(monkeypatch):
    def failed(records):
        return [one.case.rpartition(", ddp.compress, ")[2] for one in records if one.holds is False]

    seconds = dict.fromkeys(overhead._SUBJECTS, 2.3) | {"no exchange": 2.0, "ddp.compress, top-k": 2.5}
    monkeypatch.setattr(overhead, "run_worker", lambda *_, **__: seconds)
    assert failed(overhead.time_records(2, 1)) == ["top-k"]
    seconds["ddp.compress, default"] = 1.06 * seconds["DDP"]
    seconds["no exchange"] = 2.0
    assert failed(overhead.time_records(2, 1)) == ["top-k", "default"]
    peaks = {"DDP": 9.0, "ddp.compress, top-k": 10.4}
    monkeypatch.setattr(overhead, "run_worker", lambda _, name, _nodes, **__: peaks.get(name, 11.1))
    assert failed(overhead.memory_records(2)) == ["default", "1-bit"]
    assert len(overhead.memory_records(2, subjects="default")) == 1
