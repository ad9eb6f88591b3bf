"""A TensorBoard writer that fails ends a run only if the user has asked for it."""

import sys

import pytest
from laws.training_laws import QUIET

import hpc_fl
from hpc_fl.errors import HpcFlError

writers = pytest.importorskip("tensorboard.summary.writer.event_file_writer")
DATA = {"name": "synthetic", "samples": 40, "shape": [6], "classes": 3, "test_samples": 20}


@pytest.fixture(params=["import", "__init__", "add_event", "close"], autouse=True)
def broken_writer(request, monkeypatch):
    close = writers.EventFileWriter.close

    def fail(writer, *_, **__):
        if request.param == "close":
            close(writer)
        raise OSError("the disk is full")

    if request.param == "import":
        monkeypatch.setitem(sys.modules, writers.__name__, None)
    else:
        monkeypatch.setattr(writers.EventFileWriter, request.param, fail)


def train(folder, asked):
    telemetry = QUIET | {"tensorboard": asked}
    settings = {"rounds": 3, "parties": 2, "data": DATA, "model": "mlp", "telemetry": telemetry}
    return hpc_fl.train(hpc_fl.make_config(settings, ["training.executor=loop"]), run_dir=folder)


def test_a_writer_that_nobody_asked_for_warns_once(tmp_path, capsys):
    assert train(tmp_path, None).outcome.rounds_done == 3
    assert capsys.readouterr().err.count("no more TensorBoard files") == 1


def test_a_writer_that_was_asked_for_ends_the_run(tmp_path):
    with pytest.raises(HpcFlError, match="TensorBoard files"):
        train(tmp_path, True)
