"""A stop signal keeps a run's work, whatever processes the user's code has started."""

import os
import signal
import sys

import pytest
import torch
from safetensors.torch import load_file
from support import jobs

from hpc_fl.checkpoint import layout

pytestmark = [pytest.mark.usefixtures("forked"), pytest.mark.every_case]

SCRIPT = """
import multiprocessing, os, signal, subprocess, sys, time
from pathlib import Path
import torch, hpc_fl
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

CASE = sys.argv[1]
X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
WORKER = {"num_workers": 1, "multiprocessing_context": "fork"}
round_ = 0
Path(f"rank.{os.getpid()}").touch()

class Clock(hpc_fl.Callback):
    def before_round(self, number):
        global round_
        round_ = number + 1

def wait_for_signal(*pids):
    '''In round 3, wait once until the test has signalled this process and ``pids``.'''
    if round_ == 3 and not Path("sent").exists():
        draft = Path(f"draft{os.getpid()}")
        draft.write_text(" ".join(map(str, pids)))
        draft.rename("waiting")
        while not Path("sent").exists():
            time.sleep(0.01)

def slow(number):
    if number == 1:
        wait_for_signal(os.getppid(), os.getpid())
    return number

def metric(outputs, targets):
    if CASE == "pool":
        with multiprocessing.get_context("fork").Pool(3) as pool:
            return sum(pool.map(slow, range(4)))
    if CASE == "program":
        with subprocess.Popen(["sleep", "600"], preexec_fn=os.setsid) as program:
            program.terminate()
    if CASE == "metric fails" and round_ == 3:
        wait_for_signal(os.getpid())
        raise ValueError("no score")
    return 0

def evaluate(model, batches, context):
    if round_ == 3 and (CASE == "evaluation fails" or not Path("sent").exists()):
        wait_for_signal(*(file.suffix[1:] for file in Path().glob("rank.*")))
        model.half()
        raise ValueError("no score")
    return {"loss": 1.0}

def local(model, batches, context):
    optimizer = context.optimizer(model.parameters())
    context.state["calls"] = context.state.get("calls", 0) + 1
    vars(model).setdefault("visits", []).append(1)
    model.steps += 1
    scale = context.state["calls"] + len(model.visits) + model.steps + torch.rand(())
    loader = DataLoader(TensorDataset(X, Y), batch_size=4, **(WORKER if "worker" in CASE else {}))
    for step, (x, y) in enumerate(loader):
        optimizer.zero_grad()
        (nn.functional.cross_entropy(model(x), y) * scale / 10).backward()
        optimizer.step()
        if step == 1 and context.party == 1 and CASE in ("worker", "dead worker", "fails again", "interrupt"):
            children = multiprocessing.active_children()
            is_first = round_ == 3 and not Path("sent").exists()
            wait_for_signal(os.getpid(), *(child.pid for child in children))
            if CASE == "dead worker" and is_first:
                children[0].kill()
                time.sleep(60)  # torch raises its error here.
            if CASE == "fails again" and round_ == 3:
                raise ValueError("always")

def model():
    module = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))
    module.steps = 0
    return module

settings = {"rounds": int(sys.argv[2]), "parties": 2, "partition": "shuffle", "checkpoint": {"every": 2}}
settings["training"] = {"batches": "loader", "buffers": {"*running*": "local"}}
settings["telemetry"] = {"report": False, "tensorboard": False}
scores = {"evaluate": evaluate} if "evaluation" in CASE else {"metrics": {"mine": metric}}
data = hpc_fl.from_arrays("points", X, Y, X, Y)
config = hpc_fl.make_config(settings)
folder = sys.argv[3]
hpc_fl.train(config, model=model, dataset=data, local=local, callbacks=[Clock()], run_dir=folder, **scores)
"""


def command(folder, case, rounds=9, run="run", ranks=1):
    (folder / "job.py").write_text(SCRIPT)
    launcher = [sys.executable, "-m", "hpc_fl", "run", "-n", str(ranks)] if ranks > 1 else []
    return [*launcher, sys.executable, "job.py", case, str(rounds), run]


def stopped(folder, case, ranks=1, rounds=9):
    """Stop the job in round 3, with SIGTERM to a rank and its children as from Slurm, or with Ctrl-C."""
    job = jobs.start(command(folder, case, rounds, ranks=ranks), folder, OMP_NUM_THREADS="1")
    try:
        jobs.wait_until(lambda: (folder / "waiting").exists() or job.poll() is not None)
        assert job.poll() is None, job.communicate()[0]
        if case == "interrupt":
            job.send_signal(signal.SIGINT)
        else:
            for pid in (folder / "waiting").read_text().split():
                os.kill(int(pid), signal.SIGTERM)
        (folder / "sent").touch()
        return jobs.finish(job)
    finally:
        job.kill()


def last_checkpoint(folder):
    return max(layout.rounds(folder / "run" / "checkpoints"))


@pytest.mark.parametrize("case", ["pool", "program"])
def test_a_run_can_end_the_processes_that_it_starts(case, tmp_path):
    (tmp_path / "sent").touch()
    code, output = jobs.run(command(tmp_path, case), tmp_path)
    assert code == 0, output


@pytest.mark.parametrize(
    ("case", "is_repeated"),
    [("pool", False), ("worker", False), ("dead worker", True), ("evaluation fails once", True)],
)
def test_a_signal_to_all_processes_ends_with_the_round_of_an_undisturbed_run(case, is_repeated, tmp_path):
    code, output = stopped(tmp_path, case)
    assert (code, last_checkpoint(tmp_path), "called once more" in output) == (75, 3, is_repeated), output
    assert "Traceback" not in output
    code, output = jobs.run(command(tmp_path, case, 3, "whole"), tmp_path)
    assert code == 0, output
    weights = [load_file(tmp_path / run / "model.safetensors") for run in ("run", "whole")]
    torch.testing.assert_close(*weights, rtol=0, atol=0)


@pytest.mark.usefixtures("mpi")
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize(
    ("case", "saved"), [("fails again", 2), ("evaluation fails", 3), ("metric fails", 3)]
)
def test_a_stop_that_fails_prints_the_error_and_names_the_last_checkpoint(case, saved, ranks, tmp_path):
    code, output = stopped(tmp_path, case, ranks)
    assert (code, last_checkpoint(tmp_path)) == (75, saved), output
    assert "ValueError" in output
    assert f"The last checkpoint is {tmp_path}/run/checkpoints/{layout.folder_name(saved)}" in output
    assert len((tmp_path / "run" / "metrics.jsonl").read_text().splitlines()) == saved


def test_a_last_round_without_its_scores_is_left_for_the_resume_to_repeat(tmp_path):
    code, output = stopped(tmp_path, "evaluation fails", rounds=3)
    assert (code, last_checkpoint(tmp_path)) == (75, 2), output


def test_without_a_signal_a_failed_call_is_not_repeated(tmp_path):
    (tmp_path / "sent").touch()
    code, output = jobs.run(command(tmp_path, "fails again"), tmp_path)
    assert (code, "called once more" in output) == (1, False), output


@pytest.mark.usefixtures("mpi")
def test_ctrl_c_under_the_launcher_for_scripts_writes_a_checkpoint(tmp_path):
    code, output = stopped(tmp_path, "interrupt", ranks=2)
    assert code == 75, output
    assert (
        last_checkpoint(tmp_path) == len((tmp_path / "run" / "metrics.jsonl").read_text().splitlines()) >= 3
    )
    assert "SIGINT stopped the run" in output
