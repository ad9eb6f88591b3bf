"""Benchmark records and their output. No test here depends on the machine's speed."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest
import torch
from support import jobs
from typer.testing import CliRunner

from benchmarks import SUITE, cnn
from benchmarks import prox as prox_benchmark
from benchmarks.__main__ import app
from benchmarks.accuracy import run as run_accuracy
from benchmarks.memory import config_for
from hpc_fl.bench import BENCHMARKS, run_benchmark
from hpc_fl.bench.record import TITLES, Record, caption, header, interleave, print_records, write_records
from hpc_fl.compression.backends import cpu
from hpc_fl.config import make_config
from hpc_fl.errors import ConfigError, HpcFlError

KEYS = {
    "case",
    "n",
    "ranks",
    "threads",
    "seconds",
    "yardstick",
    "yardstick_seconds",
    "ratio",
    "bytes",
    "bar",
    "holds",
}
"""The keys that every record has."""


@pytest.mark.parametrize(
    ("seconds", "bar", "holds"), [(1.0, 0.5, True), (1.01, 0.5, False), (0.5, 0.5, True), (9.0, None, None)]
)
def test_target_is_the_largest_ratio_that_holds(
    seconds: float, bar: float | None, holds: bool | None
) -> None:
    record = Record.of("case", seconds, "yardstick", 2.0, bar)
    assert record.ratio == seconds / 2.0
    assert record.holds is holds


@pytest.mark.parametrize("value", [96.9, 97.0, 97.1])
def test_at_least_and_at_most_are_opposites_except_at_the_target(value: float) -> None:
    above = Record.at_least("a", value, 97.0, "%")
    below = Record.at_most("b", value, 97.0, "%")
    assert above.holds is (value >= 97.0)
    assert below.holds is (value <= 97.0)


def test_details_of_a_record_are_kept() -> None:
    record = Record.of("case", 1.0, "yardstick", 1.0, None, n=7, ranks=3, threads=2, bytes=5, unit="buffers")
    assert (record.n, record.ranks, record.threads, record.bytes, record.unit) == (7, 3, 2, 5, "buffers")


@pytest.mark.parametrize(("block", "order"), [(1, "ababababab"), (3, "abaaabbbab"), (9, "abaaaabbbb")])
def test_interleave_alternates_subject_and_baseline(block: int, order: str) -> None:
    calls: list[str] = []

    def timed(name: str, seconds: list[float]) -> Callable[[], float]:
        def call() -> float:
            calls.append(name)
            return seconds.pop(0)

        return call

    ours = timed("a", [99.0, 3.0, 1.0, 2.0, 9.0])
    theirs = timed("b", [99.0, 30.0, 10.0, 20.0, 90.0])
    medians = interleave(ours, theirs, times=4, block=block)
    assert "".join(calls) == order
    assert medians == [2.5, 25.0]  # the warm-up does not count


@pytest.mark.parametrize("kernels", ["native", "reference"])
def test_the_caption_says_if_the_slow_kernels_are_measured(kernels, monkeypatch):
    monkeypatch.setenv("HPC_FL_BACKEND", kernels)
    monkeypatch.setattr("hpc_fl.compression.backends.cpu", cpu.__wrapped__)
    assert ("WITHOUT THE COMPILED KERNELS" in caption(header("round"))) == (kernels == "reference")


def test_the_file_has_a_header_and_the_promised_keys(tmp_path: Path) -> None:
    records = [Record.of("one", 1.0, "bare", 4.0, 0.5), Record.at_least("two", 98.0, 97.0, "%")]
    write_records(tmp_path / "records.json", header("round"), records)
    first, *written = json.loads((tmp_path / "records.json").read_text())
    assert {"benchmark", "processor", "machine", "commit", "load_average", "packages"} <= first.keys()
    assert all(record.keys() >= KEYS for record in written)
    assert [Record(**record) for record in written] == records


def test_a_file_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    with pytest.raises(HpcFlError, match=r"missing/records\.json"):
        write_records(tmp_path / "missing" / "records.json", header("round"), [])


def test_table_fits_110_columns_and_keeps_every_name(capsys: pytest.CaptureFixture[str]) -> None:
    records = [
        Record.of("lr-one-party (loop)", 0.00123, "bare mpi4py loop", 0.001, 1.3, ranks=4),
        Record.of("until first round", 8.1, "bare imports", 6.0, 1.5, ranks=4),
        Record.at_least("breast_cancer, 30 rounds", 97.4, 97.0, "%", ranks=4),
        Record.at_most("FedAvg, auto (loop)", 4.4, 4.0, "buffers", ranks=2),
    ]
    print_records(records)
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, [TITLES, *lines])) <= 110
    for record, line in zip(records, lines, strict=True):
        assert record.case in line
        assert record.yardstick in line
        assert ("holds" in line) is bool(record.holds)


def test_an_unknown_benchmark_or_option_is_refused() -> None:
    with pytest.raises(ConfigError, match=", ".join(BENCHMARKS)):
        run_benchmark("speed", [], None)
    with pytest.raises(ConfigError, match="key=value"):
        run_benchmark("round", ["lr"], None, suite=SUITE)
    with pytest.raises(ConfigError, match="digits, breast_cancer"):
        next(run_accuracy({"case": "mnist"}))
    with pytest.raises(ConfigError, match="configs=FOLDER"):
        next(run_accuracy({"configs": "/nowhere"}))


def test_a_missing_configuration_is_named() -> None:
    with pytest.raises(ConfigError, match="not found; check the path"):
        run_benchmark("convergence", ["config=missing.yaml"], None, suite=SUITE)


def test_memory_gives_every_rank_as_many_parties_and_samples() -> None:
    one, four = (make_config(config_for(16, ranks, "loop")) for ranks in (1, 4))
    assert four.parties == 4 * one.parties
    assert four.data.options()["samples"] == 4 * one.data.options()["samples"]


@pytest.mark.slow
def test_a_small_benchmark_from_end_to_end(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run_benchmark("round", ["shape=lr", "rounds=2", "ranks=1"], tmp_path / "round.json", suite=SUITE)
    first, record = json.loads((tmp_path / "round.json").read_text())
    assert first["benchmark"] == "round"
    assert record.keys() >= KEYS
    assert record["n"] == 7850
    assert record["ranks"] == 1
    assert record["bytes"] == 0  # nobody to send to
    assert "lr" in capsys.readouterr().out


SLOW = """
import sys, time
from benchmarks import startup
from hpc_fl.bench.record import Record
from hpc_fl.core.telemetry.track import track

def run(options):
    for seconds in track({"first case": 0, "second case": 60}):
        time.sleep(seconds)
        yield [Record.of("first", 1.0, "bare", 4.0, 0.5)]

startup.run = run
"""


def test_an_interrupted_benchmark_keeps_what_was_measured(tmp_path: Path) -> None:
    program = f"{SLOW}\nfrom benchmarks.__main__ import main\nmain()"
    command = [sys.executable, "-c", program, "startup", "--json", str(tmp_path / "records.json")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        shown = [next(process.stdout) for _ in range(3)]
        said = [next(process.stderr) for _ in range(3)]
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130
        assert process.stderr.read().count("\n") <= 1
    assert "first | bare" in shown[-1]
    assert "1/2 first case" in said[1]
    assert "2/2 second case, 0:00:0" in said[2]
    _, record = json.loads((tmp_path / "records.json").read_text())
    assert record["case"] == "first"


def test_concurrent_runs_are_compared_with_a_single_run(monkeypatch: pytest.MonkeyPatch) -> None:
    from benchmarks import round as bench

    seconds = iter([(1.0, 2.0), (1.5, 5.0), (2.0, 4.0)])

    def worker(*_: object, **__: object) -> dict[str, Any]:
        ours, plain = next(seconds)
        return asdict(Record.of("digits", ours, "plain torch loop", plain, 2.5))

    monkeypatch.setattr(bench, "run_worker", worker)
    ((ours, plain),) = bench.run({"shape": "two-at-once"})
    assert (ours.case, ours.seconds, ours.yardstick_seconds, ours.holds) == ("2 runs at once", 2.0, 1.0, True)
    assert (plain.seconds, plain.yardstick_seconds, plain.holds) == (5.0, 2.0, None)


def test_the_command_passes_on_its_flags(monkeypatch, tmp_path):
    asked = []

    def run(options):
        asked.append(options)
        yield [Record.of("slow", 2.0, "baseline", 1.0, 1.0)]

    monkeypatch.setattr(prox_benchmark, "run", run)
    file = tmp_path / "records.json"
    assert CliRunner().invoke(app, ["prox", "mu=2", "--strict"]).exit_code == 1
    assert CliRunner().invoke(app, ["prox", "--strict", "--quick", "--json", str(file)]).exit_code == 0
    assert asked == [{"mu": "2"}, {"rounds": "10", "seeds": "0"}]
    assert json.loads(file.read_text())[1]["case"] == "slow"


def test_a_worker_in_another_folder_finds_the_benchmarks_without_pythonpath(tmp_path):
    program = f"""
import os
from benchmarks import __main__, startup
from hpc_fl.bench.processes import run_command

def run(options):
    os.chdir({str(tmp_path)!r})
    print(run_command([{sys.executable!r}, "-c", "import benchmarks; print(benchmarks.__file__)"]))
    return []

del os.environ["PYTHONPATH"]
startup.run = run
__main__.main()
"""
    code, output = jobs.run([sys.executable, "-c", program, "startup"])
    assert code == 0, output
    assert str(jobs.ROOT / "benchmarks" / "__init__.py") in output


def test_a_quick_run_checks_no_target(monkeypatch, capsys):
    monkeypatch.setattr(prox_benchmark, "run", lambda _: [[Record.of("slow", 2.0, "baseline", 1.0, 1.0)]])
    assert run_benchmark("prox", [], None, quick=True, suite=SUITE)
    assert "FAILS" not in capsys.readouterr().out
    assert not run_benchmark("prox", [], None, suite=SUITE)


def test_the_cnn_is_compared_with_a_model_that_computes_the_same():
    task = cnn.TASKS["femnist"]
    built_in = cnn._built_in(task).eval()
    usual = cnn._usual(task).eval()
    usual.load_state_dict(built_in.state_dict())
    images = torch.randn(3, *task.shape)
    torch.testing.assert_close(built_in(images), usual(images))
    assert [type(layer) for layer in usual[3:5]] == [torch.nn.ReLU, torch.nn.MaxPool2d]
    layouts = []
    for model in (usual, built_in):
        model[1].register_forward_pre_hook(lambda _layer, inputs: layouts.append(inputs[0].is_contiguous()))
        model(images)
    assert layouts == [True, False]
