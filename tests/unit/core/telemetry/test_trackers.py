"""MLflow and Weights & Biases get each round's numbers; a run goes on without one that fails."""

import threading
from pathlib import Path

import pytest
from laws.training_laws import QUIET, run

from hpc_fl.comm.threads.transport import solo
from hpc_fl.core.telemetry import read_jsonl, trackers
from hpc_fl.errors import HpcFlError


@pytest.mark.slow
def test_mlflow_has_one_run_with_every_round(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", (tmp_path / "store").as_uri())
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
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
def test_wandb_writes_a_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("wandb")
    for name, value in (("WANDB_MODE", "offline"), ("WANDB_SILENT", "true")):
        monkeypatch.setenv(name, value)
    run(solo(), tmp_path, rounds=2, telemetry={**QUIET, "wandb": True})
    (file,) = tmp_path.glob("wandb/offline-run-*/*.wandb")
    assert (tmp_path / "wandb.txt").read_text() in file.name
    assert b"party_accuracy" in file.read_bytes()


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
