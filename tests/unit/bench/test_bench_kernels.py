"""The kernel benchmark at a small size: it covers every operation, and needs few dependencies."""

import json
import subprocess
import sys
from itertools import chain
from pathlib import Path

import pytest

from hpc_fl.bench import kernels
from hpc_fl.bench.kernels.cases import machine_of
from hpc_fl.compression.backends.library import load
from hpc_fl.errors import ConfigError

TIME_LIMIT = 120.0

WITHOUT_EXTRAS = """
import importlib.abc, sys
from pathlib import Path

class Missing(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path, target=None):
        if name.partition(".")[0] in {"pydantic", "typer", "rich", "yaml", "safetensors", "sklearn"}:
            raise ModuleNotFoundError(f"No module named {name!r}")

sys.meta_path.insert(0, Missing())

from hpc_fl.bench import run_benchmark
run_benchmark("kernels", ["n=2000", "times=1", "peers=0"], Path(sys.argv[1]))
"""


def test_every_operation_is_compared_with_its_baselines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda _: {0, 1})
    records = list(chain.from_iterable(kernels.run({"n": "5000", "times": "1"})))
    assert all(r.seconds and r.yardstick_seconds and r.ratio for r in records)
    assert all(r.holds == (r.ratio <= r.bar) for r in records if r.ratio and r.bar is not None)
    without = {r.case for r in records if r.bar is None}
    assert all(case.startswith("torch.add in place") or case.endswith("portable") for case in without)
    beside = {yardstick: [r.case for r in records if r.yardstick == yardstick] for yardstick in BASELINES}
    assert {name: len(cases) for name, cases in beside.items()} == BASELINES
    one_bit = next(r for r in records if r.case == f"1-bit, gaussian, {SETS[-1]}")
    assert one_bit.bytes == round(12.125 * 5000)
    assert one_bit.bandwidth == one_bit.bytes / one_bit.seconds
    assert one_bit.share == pytest.approx(12.125 / 12 / (one_bit.ratio or 0))


SETS = tuple(load().sets)
BASELINES = {
    "torch.add": 26 * len(SETS) + 4,  # 11 operations of gaussian and heavy data, 2 of ties and crowds
    "torch.add in place": 2 * len(SETS),
    "torch topk path": 4,
    "torch + packbits path": 2,
    "torch topk of chunks": 2,
    "allowed": 12,
    "one thread": 13,
}


@pytest.mark.parametrize("isa", SETS)
def test_every_instruction_set_of_the_processor_has_its_rows(isa: str) -> None:
    first = next(kernels.run({"n": "5000", "times": "1", "peers": "0"}))
    operations = {
        record.case.removesuffix(f", gaussian, {isa}") for record in first if record.case.endswith(isa)
    }
    assert operations == {
        *("top-k 1%", "top-k 0.1% hinted", "1-bit", "1-bit unpack + add", "rotated 1-bit", "4-bit"),
        "chunks, 64 of 4,096 in 2 bits",
        *(f"nearest, {width} bits" for width in (8, 4, 2)),
        *(f"adaptive, {width} bits" for width in (8, 4)),
    }


def test_an_unknown_device_is_refused() -> None:
    with pytest.raises(ConfigError, match="device: 'tpu' given, allowed: cpu, cuda"):
        machine_of("tpu", 1)


@pytest.mark.slow
def test_benchmark_runs_with_only_the_kernels_dependencies(tmp_path: Path) -> None:
    file = tmp_path / "records.json"
    command = [sys.executable, "-c", WITHOUT_EXTRAS, str(file)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=TIME_LIMIT)
    assert done.returncode == 0, done.stderr
    assert "1-bit, gaussian" in done.stdout
    header, *records = json.loads(file.read_text())
    assert header["benchmark"] == "kernels"
    assert len(records) == done.stdout.count("\n") - 2
