"""A resume accepts what the manual offers, and a command names the command that resumes its run."""

import json
import signal
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.cli import app
from hpc_fl.cli.app import load
from hpc_fl.engine.federation import Federation
from hpc_fl.engine.resumed_config import config_for_resume
from hpc_fl.engine.rundir import DATA, GIVEN, RunDir
from hpc_fl.errors import EXIT_RESUME, ConfigError

SMALL = [
    "data={name: synthetic, shape: [4], samples: 32, test_samples: 8}",
    "model={name: mlp, hidden: [4, 4]}",
    "telemetry={report: false, tensorboard: false}",
    "parties=2",
    "partition=shuffle",
]


@pytest.fixture(autouse=True)
def _own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def stored(path: str, *settings: str) -> RunDir:
    folder = RunDir(Path(path))
    folder.create(hpc_fl.load_config(None, settings), {GIVEN: [], DATA: None})
    return folder


@pytest.mark.parametrize(
    ("change", "executor"),
    [
        ("rounds=50", "vmap"),
        ("parallel.stages=2", "loop"),
        ("parallel.party_ranks=2", "loop"),
        ("parallel.shards=2", "loop"),
        ("training.executor=loop", "loop"),
    ],
)
def test_a_resume_keeps_vmap_unless_it_needs_or_names_the_loop(change: str, executor: str) -> None:
    folder = stored("run", "training.executor=vmap")
    for requested in (load([change], folder.path), hpc_fl.load_config(None, [change])):
        assert config_for_resume(folder, requested).training.executor == executor


def test_the_loop_permits_no_other_change_of_training() -> None:
    folder = stored("run", "training.executor=vmap")
    with pytest.raises(ConfigError, match=r"training\.steps"):
        config_for_resume(folder, load(["training.executor=loop", "training.steps=7"], folder.path))


def test_a_stopped_train_names_the_command_that_resumes_it(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("hpc_fl.engine.session.stopped.STOPS", [])
        patch.setattr(Federation, "begin", lambda _: signal.raise_signal(signal.SIGTERM))
        done = CliRunner().invoke(app, ["train", *SMALL, "rounds=3", "training.executor=loop"])
    assert done.exit_code == EXIT_RESUME, done.output
    done = CliRunner().invoke(app, done.output.partition("to resume: hpc-fl ")[2])
    assert done.exit_code == 0, done.output
    (folder,) = Path("runs").iterdir()
    assert RunDir(folder).model.exists()
    assert len(RunDir(folder).metrics.read_text().splitlines()) == 3


class ListeningError(Exception):
    """Stands for a lead that waits for its sites."""


@pytest.mark.parametrize(
    ("reasons", "local", "is_named"),
    [
        ([None], True, True),
        ([None, "stopped by SIGINT"], True, True),
        ([None, "completed", None], True, True),
        ([None, "completed: the loss is low"], True, False),
        ([None], False, False),
        ([], True, False),
    ],
)
def test_a_new_lead_names_the_unfinished_run_and_starts(
    monkeypatch: pytest.MonkeyPatch, reasons: list[str | None], local: bool, is_named: bool
) -> None:
    def listen(*_: object, **__: object) -> None:
        raise ListeningError

    settings = ["name=study", "data={name: files, local: true, target: died}"]
    folder = stored("runs/study-20260101-000000", *settings[: 1 + local])
    events = [{"event": "RunFinished", "reason": one} if one else {"event": "RunStarted"} for one in reasons]
    (folder.path / "events.jsonl").write_text("".join(f"{json.dumps(one)}\n" for one in events))
    words = ["lead", *settings, "--sites", "a,b"]
    monkeypatch.setattr(sys, "argv", ["hpc-fl", *words])
    monkeypatch.setattr("hpc_fl.sites.tls.lead.LeadHub", listen)
    done = CliRunner().invoke(app, words)
    assert isinstance(done.exception, ListeningError), done.output
    assert (f"--sites a,b --resume --run-dir {folder.path}\n" in done.output) == is_named
    assert len(list(Path("runs").iterdir())) == 2
