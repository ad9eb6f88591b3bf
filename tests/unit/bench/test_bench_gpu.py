"""The GPU benchmark's verdicts, and its runs at a tiny size. No test here depends on the machine's speed."""

import json
from pathlib import Path

import pytest

from benchmarks import gpu
from benchmarks.gpu import device, jobs, simulate
from benchmarks.gpu.workers import Run, work
from hpc_fl.errors import ConfigError

pytestmark = pytest.mark.not_in_ci


@pytest.fixture(autouse=True)
def _without_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    monkeypatch.setattr("torch.set_num_threads", lambda _: None)
    monkeypatch.setattr(device, "NAME", "cpu")
    monkeypatch.setattr(device, "IS_GPU", False)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "finds no CUDA GPU"),
        ({"size": "tiny", "steps": "1,2"}, "one for each of the models"),
        ({"size": "tiny", "tasks": "mnist"}, "tasks: got 'mnist'"),
        ({"size": "tiny", "set": "training.stpes=1"}, "stpes"),
    ],
)
def test_a_wrong_call_is_refused_before_anything_runs(options: dict[str, str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        next(gpu.run(options))


@pytest.mark.every_case
def test_the_report_names_the_versions_and_times_each_kernel() -> None:
    machine, *kernels = (record for part in gpu.run({"size": "tiny", "case": "kernels"}) for record in part)
    assert all(name in machine.case for name in ("Python", "torch", "CuPy"))
    assert len(kernels) == 8  # A CPU has no comparison with torch.compile.
    assert all(record.ratio for record in kernels)


def test_a_worker_continues_after_a_failed_run_and_deletes_its_folders(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = ["device=cpu", "telemetry.tensorboard=false", "checkpoint.best=false"]
    runs = [Run(name, "auto", 0, rounds=3, tiny=True, settings=settings) for name in ("missing", "femnist")]
    work(simulate.__name__, "measure", [list(run) for run in runs], str(tmp_path), timeout=600)

    failed, result = (json.loads(line.partition(": ")[2]) for line in capsys.readouterr().out.splitlines())
    assert failed is None
    assert result["executor"].startswith("loop")
    assert result["start"] + sum(result["rounds"]) + result["end"] == pytest.approx(result["whole run"])
    assert min(result["start"], *result["rounds"], result["end"]) > 0
    assert not (tmp_path / "1").exists()


def test_a_simulation_is_held_to_each_baselines_target() -> None:
    seconds = {"auto": 1, "loop": 5, "graphs10": 0.5, "pfl x 1": 11, "pfl x 3": 2, "pfl x 5": 4}
    results = {
        kind: [{"round": value, "whole run": value, "seed": 0, "model": kind, "executor": "graphs (why)"}]
        for kind, value in seconds.items()
    }
    records = [
        *simulate.against_one_process("cifar", "auto", results),
        *simulate.against_best_pfl("cifar", "auto", results),
    ]
    verdicts = {record.yardstick: record.holds for record in records if record.bar}
    assert verdicts == {"loop": True, "graphs10": False, "pfl x 1": True, "pfl x 3, the best of 3": False}
    assert [record.seconds for record in records if "bitwise" in record.case] == [0]


def test_a_jobs_memory_is_counted_without_the_activations() -> None:
    figures = dict.fromkeys(("round", "worst round", "start", "end", "host memory", "folder", "loss"), 1)
    loop = figures | {"GPU memory": 26, "activations": 10}
    ours = figures | {"GPU memory": 37, "round": 1.06, "parameters": 10**9}
    records = list(jobs.against_loop("llama1b", {"loop": [loop], "fourbit": [ours]}, ranks=2))
    assert [(record.seconds, record.holds) for record in records if record.bar] == [(1.06, False), (27, True)]
    assert not any(record.bar for record in jobs.against_loop("llama1b", {"fourbit": [ours]}, ranks=2))
