"""A file is replaced whole or not at all, and a link or a pipe is written through."""

import errno
import json
import os
import shutil
from io import BytesIO
from types import SimpleNamespace

import pytest
import safetensors.torch
import torch
from matplotlib.figure import Figure
from matplotlib.image import imread
from support.folders import contents

from hpc_fl.checkpoint.model_file import write_model
from hpc_fl.cli.coordinate import _write_ticket
from hpc_fl.cluster.checks.report import Report
from hpc_fl.comm.membership_protocol import Ticket
from hpc_fl.core.outputs import FileSet, replace_durably, replacing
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
    assert write_model({"weight": torch.arange(3)}, path, kind) == path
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


def test_a_failed_write_leaves_the_file_and_its_neighbours(tmp_path):
    for name in ("scores.csv", "scores.csv.tmp"):
        (tmp_path / name).write_text(name)
    before = contents(tmp_path)
    with pytest.raises(ZeroDivisionError), replacing(tmp_path / "scores.csv") as draft:
        draft.write_text(f"{1 / 0}")
    assert contents(tmp_path) == before


def test_a_replaced_file_keeps_its_permissions(tmp_path):
    file = tmp_path / "scores.csv"
    file.touch(0o640)
    replace_durably(file, b"1")
    with FileSet(tmp_path, "scores").replacing() as draft:
        (draft / file.name).write_bytes(b"2")
    assert file.stat().st_mode & 0o777 == 0o640


OLD = {"weights": b"1", "adapter/config": b"1", "outdated": b"1", "notes": b"mine"}
NEW = {"weights": b"2", "adapter/config": b"2", "further/file": b"2", "notes": b"mine"}


def write_files(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


@pytest.mark.parametrize("has_links", [True, False])
def test_a_kill_at_any_moment_leaves_the_old_files_or_the_new(has_links, tmp_path, monkeypatch):
    folder = tmp_path / "model"
    write_files(folder, OLD)
    moments = []
    is_copying = False

    def after_a_copy(call):
        def copying(*arguments, **options):
            nonlocal is_copying
            if not is_copying:  # The copy makes such calls too.
                is_copying = True
                moments.append(shutil.copytree(folder, tmp_path / str(len(moments)), symlinks=True))
                is_copying = False
            if call is link and not has_links:
                raise OSError(errno.EPERM, "Operation not permitted")
            return call(*arguments, **options)

        return copying

    link = os.link
    for name in ("link", "symlink", "rename", "replace", "unlink", "rmdir"):
        monkeypatch.setattr(os, name, after_a_copy(getattr(os, name)))
    with FileSet(folder, "model").replacing(["outdated"]) as draft:
        write_files(draft, {name: NEW[name] for name in NEW if name != "notes"})
    monkeypatch.undo()
    assert contents(folder) == NEW

    outcomes = []
    for killed in moments:
        seen = {name: (killed / name).read_bytes() for name in OLD | NEW if (killed / name).exists()}
        assert seen in (OLD, NEW) or not has_links
        FileSet(killed, "model").settle()
        assert not any(file.is_symlink() for file in killed.rglob("*"))
        outcomes.append(contents(killed))
        assert outcomes[-1] in ((seen,) if has_links else (OLD, NEW, NEW | {"outdated": b"1"}))
    assert outcomes[0] == OLD
    assert NEW.items() <= outcomes[-1].items()
