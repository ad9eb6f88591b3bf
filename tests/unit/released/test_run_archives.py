"""Each release's run folders are in one archive, which tests/released/write.py packs."""

import os
import runpy
import tarfile
from pathlib import Path

import pytest
from support.released_runs import RELEASED, expected_scores, unpack

pack = runpy.run_path(RELEASED / "write.py")["pack"]


@pytest.fixture
def runs(tmp_path):
    """A folder with one run, which has an executable file and a link."""
    run = tmp_path / "runs" / "fedavg"
    run.mkdir(parents=True)
    (run / "model").write_bytes(b"\0\r\n\xff")
    (run / "model").chmod(0o755)
    (run / "latest").symlink_to("model")
    return run.parent


@pytest.mark.filterwarnings("error")
def test_an_archive_keeps_bytes_modes_and_links(runs, tmp_path):
    pack(runs, tmp_path / "runs.tar.gz")
    unpack(tmp_path / "runs.tar.gz", tmp_path / "copy")
    run = tmp_path / "copy" / "fedavg"
    assert (run / "model").read_bytes() == b"\0\r\n\xff"
    assert (run / "model").stat().st_mode & 0o777 == 0o755
    assert (run / "latest").readlink() == Path("model")


def test_the_same_files_give_the_same_archive_at_another_time(runs, tmp_path, monkeypatch):
    pack(runs, tmp_path / "first.tar.gz")
    os.utime(runs / "fedavg" / "model", (1e9, 1e9))
    monkeypatch.setattr("time.time", lambda: 1e9)
    pack(runs, tmp_path / "second.tar.gz")
    assert (tmp_path / "first.tar.gz").read_bytes() == (tmp_path / "second.tar.gz").read_bytes()


def test_every_release_has_an_archive_and_scores_for_each_of_its_runs():
    """The tests find the runs by their scores, so a run without scores would never be resumed."""
    runs = set()
    for keys in RELEASED.glob("*/keys.txt"):
        release = keys.parent
        with tarfile.open(release / "runs.tar.gz") as archive:
            for path in archive.getnames():
                name, _, file = path.partition("/")
                if file == "config.yaml":
                    runs.add(f"{release.name}/{name}")
    assert runs == expected_scores().keys()
