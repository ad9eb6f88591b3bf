"""An output path that is a link or a pipe is written through, and stays what it is."""

import json
import os
from io import BytesIO
from types import SimpleNamespace

import pytest
import safetensors.torch
import torch
from matplotlib.figure import Figure
from matplotlib.image import imread

from hpc_fl.checkpoint.model_file import write_export
from hpc_fl.cli.coordinate import _write_ticket
from hpc_fl.cluster.checks.report import Report
from hpc_fl.comm.membership_protocol import Ticket
from hpc_fl.engine.report.canvas import save_figure


@pytest.fixture(params=["link", "pipe"])
def output(request, tmp_path):
    """A path, and a function that returns what has arrived behind it."""
    path = tmp_path / "output.png"
    if request.param == "link":
        path.symlink_to("target")
        yield path, (tmp_path / "target").read_bytes
        assert path.is_symlink()
        return
    os.mkfifo(path)
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        yield path, reader.read
    assert path.is_fifo()


def test_the_doctor_writes_one_report(output):
    path, read = output
    report = Report(path, 60)
    report.write()
    assert report.finish() == 0
    assert json.loads(read())["ok"]


@pytest.mark.parametrize("kind", ["pt", "safetensors"])
def test_an_export_arrives_whole(output, kind):
    path, read = output
    assert write_export({"weight": torch.arange(3)}, path, kind) == path
    state = torch.load(BytesIO(read())) if kind == "pt" else safetensors.torch.load(read())
    assert state["weight"].tolist() == [0, 1, 2]


def test_a_figure_arrives_whole(output):
    path, read = output
    save_figure(Figure((1, 1)), path)
    assert imread(BytesIO(read())).ndim == 3


def test_a_ticket_arrives_whole(output):
    path, read = output
    _write_ticket(SimpleNamespace(ticket=Ticket("127.0.0.1", 5, "secret")), path)
    assert json.loads(read())["port"] == 5
