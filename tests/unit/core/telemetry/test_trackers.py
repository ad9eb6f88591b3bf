"""MLflow and Weights & Biases get each round's numbers; a run goes on without one that fails."""

import sys
import threading
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from laws.training_laws import QUIET, run

from hpc_fl.comm.threads.transport import solo
from hpc_fl.core.telemetry import read_jsonl, trackers
from hpc_fl.core.telemetry.events import Recorder, RoundFinished, RunFinished, RunStarted
from hpc_fl.errors import HpcFlError


@pytest.mark.slow
def test_mlflow_has_one_run_with_every_round(mlflow, tmp_path: Path) -> None:
    telemetry = {**QUIET, "mlflow": True}
    run(solo(), tmp_path / "run", rounds=2, telemetry=telemetry)
    run(solo(), tmp_path / "run", rounds=4, telemetry=telemetry, resume=True)
    client = mlflow.MlflowClient()
    (found,) = client.search_runs(["0"])
    assert found.data.params["strategy"] == "fedavg"
    assert found.info.status == "FINISHED"
    expected = [record["accuracy"] for record in read_jsonl(tmp_path / "run" / "metrics.jsonl")]
    history = sorted(client.get_metric_history(found.info.run_id, "accuracy"), key=lambda one: one.step)
    assert [(one.step, one.value) for one in history] == [*enumerate(expected, 1)]


@pytest.mark.slow
@pytest.mark.usefixtures("wandb")
def test_wandb_writes_a_run(tmp_path: Path) -> None:
    run(solo(), tmp_path, rounds=2, telemetry={**QUIET, "wandb": True})
    (file,) = tmp_path.glob("wandb/offline-run-*/*.wandb")
    assert (tmp_path / "wandb.txt").read_text() in file.name
    assert b"party_accuracy" in file.read_bytes()


NAMES = (
    "St. Mary's", "St. Mary?s", "St. Mary_s", "General (north)", "", ".", "..", "/a", "a/", "a//b", "a",
    "a/loss", "a/../b", "two\nlines", "\n", "x" * 300, "x" * 301, "\u75c5" * 90, "\ud800",
    "cohort", "bytes_sent", "time",
)  # fmt: skip
STARTED = RunStarted("name", "folder", 1, 2, 10, 1, 1, {})


@pytest.fixture
def mlflow(tmp_path, monkeypatch):
    monkeypatch.setenv("MLFLOW_TRACKING_URI", (tmp_path / "store").as_uri())
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    return pytest.importorskip("mlflow")


@pytest.fixture
def wandb(tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_SILENT", "true")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    monkeypatch.setenv("WANDB_DIR", str(tmp_path))
    module = pytest.importorskip("wandb")
    yield module
    module.teardown()


def track(sink, *events, error=None):
    """Send a run's start and ``events`` to the sink, and end with ``error`` if one is given."""
    with suppress(MemoryError), Recorder([sink]) as recorder:
        for event in (STARTED, *events):
            recorder.emit(event)
        if error is not None:
            raise error


@pytest.mark.slow
def test_mlflow_gets_a_number_for_every_name(mlflow, tmp_path):
    groups = {name: {"loss": float(number)} for number, name in enumerate(NAMES)}
    metrics = {name: float(len(NAMES) + number) for number, name in enumerate(NAMES)}
    track(trackers.MLflowSink(tmp_path), RoundFinished(1, 1, {"groups": groups, "metrics": metrics}))
    logged = mlflow.get_run((tmp_path / "mlflow.txt").read_text()).data.metrics
    assert sorted(logged.values()) == list(range(2 * len(NAMES)))
    assert logged["groups/St. Mary_s/loss"] == NAMES.index("St. Mary_s")


ENDINGS = {
    "completed": ([RunFinished("completed", 1, 1.0, {})], None, False),
    "parties move": ([], None, False),
    "failed rounds": ([RunFinished("failed", 1, 1.0, {})], None, True),
    "exception": ([], MemoryError, True),
}


@pytest.mark.slow
@pytest.mark.parametrize(("events", "error", "failed"), ENDINGS.values(), ids=ENDINGS)
def test_mlflow_marks_a_crash(events, error, failed, mlflow, tmp_path):
    track(trackers.MLflowSink(tmp_path), *events, error=error)
    status = mlflow.get_run((tmp_path / "mlflow.txt").read_text()).info.status
    assert status == ("FAILED" if failed else "FINISHED")


@pytest.mark.slow
@pytest.mark.parametrize(("error", "status"), [(None, "RUNNING"), (MemoryError, "FAILED")])
def test_another_rank_marks_only_its_crash_in_mlflow(error, status, mlflow, tmp_path):
    run_id = mlflow.MlflowClient().create_run("0").info.run_id
    (tmp_path / "mlflow.txt").write_text(run_id)
    track(trackers.MLflowCrashSink(tmp_path), error=error)
    assert mlflow.get_run(run_id).info.status == status


@pytest.mark.parametrize(("events", "error", "failed"), ENDINGS.values(), ids=ENDINGS)
def test_wandb_marks_a_crash(events, error, failed, tmp_path, monkeypatch):
    module = Mock(run=None)
    monkeypatch.setitem(sys.modules, "wandb", module)
    monkeypatch.setattr(trackers, "find_spec", lambda _: module)
    track(trackers.WandbSink(tmp_path), *events, error=error)
    module.init.return_value.finish.assert_called_once_with(exit_code=int(failed))


@pytest.mark.slow
@pytest.mark.parametrize("resumes_it", [False, True])
def test_the_scripts_mlflow_run_stays_open(resumes_it, mlflow, tmp_path):
    with mlflow.start_run() as active:
        if resumes_it:
            (tmp_path / "mlflow.txt").write_text(active.info.run_id)
        track(trackers.MLflowSink(tmp_path), RoundFinished(1, 1, {"loss": 2.0}))
        assert mlflow.get_run(active.info.run_id).info.status == "RUNNING"
        assert mlflow.get_run((tmp_path / "mlflow.txt").read_text()).data.metrics == {"loss": 2.0}


@pytest.mark.slow
def test_the_scripts_wandb_run_stays_open_and_gets_every_training(wandb, tmp_path):
    with wandb.init() as tracked:
        tracked.log({"before": 1.0}, step=50)
        for loss in (2.0, 3.0):
            track(trackers.WandbSink(tmp_path), RoundFinished(1, 1, {"loss": loss}))
            assert tracked.summary["loss"] == loss
        tracked.log({"after": 1.0})
        assert wandb.run is tracked


def test_training_goes_on_without_a_tracker_that_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(*_: object) -> None:
        raise ConnectionError("no route to host")

    monkeypatch.setattr(trackers.MLflowSink, "begin", refuse)
    session = run(solo(), tmp_path, rounds=3, telemetry={**QUIET, "mlflow": True})
    assert session.federation.round == 3
    assert capsys.readouterr().err.count("no route to host") == 1


def test_the_end_does_not_wait_for_a_server_that_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    answer = threading.Event()
    monkeypatch.setattr(trackers.MLflowSink, "begin", lambda *_: answer.wait(30))
    monkeypatch.setattr(trackers.MLflowSink, "patience", 0.2)
    run(solo(), tmp_path, rounds=1, telemetry={**QUIET, "mlflow": True})
    answer.set()
    assert "no answer for 0.2 s" in capsys.readouterr().err


def test_a_tracker_that_is_not_installed_is_named_in_the_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trackers, "find_spec", lambda _: None)
    with pytest.raises(HpcFlError, match=r'pip install "hpc_fl\[wandb\]"'):
        trackers.WandbSink(tmp_path)
