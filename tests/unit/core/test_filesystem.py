"""A run continues without a file system's optional features, and a real failure to write is an error."""

import errno
import json
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from unittest import mock

import numpy as np
import pytest
import torch
from support import jobs
from torch import nn

import hpc_fl
from hpc_fl.checkpoint.files import write_tensors
from hpc_fl.checkpoint.space import require_space
from hpc_fl.checkpoint.tensor_file import map_tensors
from hpc_fl.comm.launch.liveness import REPORT_FILE, leave_report
from hpc_fl.comm.launch.mpirun import environment, find_mpirun
from hpc_fl.comm.threads.transport import solo
from hpc_fl.core import lock_file
from hpc_fl.core.outputs import replace_durably
from hpc_fl.data import leaf
from hpc_fl.data.builtin.cache import cached_bytes
from hpc_fl.errors import CheckpointError, ConfigError
from hpc_fl.integrations.parties import _saved_as_leader
from hpc_fl.models.int8 import load_weights
from hpc_fl.privacy.opened_log import OpenedLog
from hpc_fl.privacy.record import Event
from hpc_fl.sites.policy import ledger
from hpc_fl.sites.tls import keys
from hpc_fl.sites.tls.certificates import write_private
from hpc_fl.tables.array_files import npz

CALL = (0, Event("sample", 1.0))


def failing(name, code):
    return mock.patch(name, side_effect=OSError(code, os.strerror(code)))


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(lock_file, "_GLANCE", 0.01)
    return tmp_path / "cache"


@pytest.fixture
def no_flock():
    with failing("fcntl.flock", 524), failing("hpc_fl.data.builtin.cache.flock", 524):
        yield


@pytest.fixture
def no_home():
    with mock.patch.dict(os.environ), mock.patch("pwd.getpwuid", side_effect=KeyError("uid not found")):
        for name in ("HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME"):
            os.environ.pop(name, None)
        yield


@pytest.mark.usefixtures("no_home", "no_flock")
def test_a_run_trains_and_resumes_without_any_optional_feature(tmp_path):
    x = np.random.default_rng(0).normal(size=(40, 4)).astype(np.float32)
    y = (x[:, 0] > 0).astype(np.int64)
    np.savez(tmp_path / "data.npz", x=x, y=y, x_test=x, y_test=y)

    quiet = {"progress": False, "tensorboard": False, "report": False}

    def train(folder, rounds, **options):
        settings = hpc_fl.make_config({"rounds": rounds, "parties": 2, "telemetry": quiet})
        data = npz(tmp_path / "data.npz")
        return hpc_fl.train(settings, model=lambda: nn.Linear(4, 2), dataset=data, run_dir=folder, **options)

    with ExitStack() as stack:
        for name in ("os.statvfs", "os.fsync", "os.utime", "os.link", "os.symlink", "os.chmod", "mmap.mmap"):
            stack.enter_context(failing(name, errno.ENOSYS))
        train(tmp_path / "run", 1)
        resumed = train(tmp_path / "run", 2, resume=True)
    assert resumed.loss == pytest.approx(train(tmp_path / "control", 2).loss)


@pytest.mark.parametrize(("blocks", "free", "refused"), [(0, 0, False), (-1, -1, False), (9, 0, True)])
def test_only_a_mount_that_reports_its_size_counts_as_full(tmp_path, blocks, free, refused):
    report = os.statvfs_result((4096, 4096, blocks, free, free, 0, 0, 0, 0, 255))
    with mock.patch("os.statvfs", return_value=report), ExitStack() as stack:
        if refused:
            stack.enter_context(pytest.raises(CheckpointError, match="0 B free"))
        require_space(tmp_path, 100, 3, solo(), pytest.fail)


@pytest.mark.parametrize(
    "write",
    [
        lambda folder: replace_durably(folder / "file", b"1"),
        lambda folder: write_private(folder / "key", b"1"),
        lambda folder: OpenedLog(folder, 0, b"id").record((1, "sum"), ["a"]),
    ],
    ids=["checkpoint", "key", "opened"],
)
def test_a_sync_may_be_unsupported_but_must_not_fail(tmp_path, write):
    for code in (errno.ENOSPC, errno.EIO, errno.EDQUOT, errno.EACCES):
        (folder := tmp_path / str(code)).mkdir()
        with failing("os.fsync", code), pytest.raises((OSError, ConfigError), match=os.strerror(code)):
            write(folder)
    for code in (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, 524):
        (folder := tmp_path / str(code)).mkdir()
        with failing("os.fsync", code):
            write(folder)


@pytest.mark.usefixtures("no_flock")
def test_one_of_many_ranks_fills_the_cache_without_flock(cache, caplog):
    ranks = threading.Barrier(64, timeout=jobs.TIME_LIMIT)
    writers = []

    def load(_):
        ranks.wait()
        return cached_bytes("kind", 1, lambda file: writers.append(file.write(b"data"))).tobytes()

    with ThreadPoolExecutor(64) as pool:
        assert set(pool.map(load, range(64))) == {b"data"}
    assert (len(writers), caplog.text) == (1, "")
    assert not [*cache.rglob("*.holder*"), *cache.rglob("*.partial")]


@pytest.mark.usefixtures("no_flock")
def test_a_converter_that_was_killed_on_another_node_is_replaced(cache, monkeypatch):
    cached_bytes("kind", 1, lambda file: file.write(b"data"))
    (path,) = (one for one in cache.glob("*/*/*/*") if not one.suffix)
    path.rename(path.with_suffix(".killed.partial"))
    path.with_suffix(".holder").write_text(json.dumps({"place": "node7", "pid": 1, "token": "x"}))
    monkeypatch.setattr(lock_file, "SILENCE", 0.05)
    assert cached_bytes("kind", 1, lambda file: file.write(b"again")).tobytes() == b"again"
    assert path.exists()
    assert not [*cache.rglob("*.holder*"), *cache.rglob("*.partial")]


def test_a_lock_is_renewed_where_times_cannot_be_set(tmp_path, monkeypatch):
    monkeypatch.setattr(lock_file, "BEAT", 0.01)
    with failing("os.utime", errno.EOPNOTSUPP), lock_file.exclusive(path := tmp_path / "lock") as is_held:
        first = path.stat().st_mtime_ns
        jobs.wait_until(lambda: path.stat().st_mtime_ns != first)
        assert is_held()


@pytest.mark.usefixtures("no_flock")
def test_concurrent_charges_all_reach_the_ledger_without_flock(tmp_path, monkeypatch):
    monkeypatch.setattr(ledger, "epsilon_of", lambda calls, _: sum(calls.values()))
    sessions = [ledger.BudgetLedger(tmp_path / "spent.json", 5, 1e-5) for _ in range(8)]
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(lambda one: one.charge({CALL: 1}), sessions)) == 5
    assert sessions[0].spent() == 5


@pytest.mark.usefixtures("no_flock")
def test_a_suspended_session_does_not_overwrite_a_later_charge(tmp_path, monkeypatch):
    suspended, other = (ledger.BudgetLedger(tmp_path / "spent.json", 1, 1e-5) for _ in range(2))
    waiting = [other]

    def epsilon_of(calls, _):
        if waiting:
            assert waiting.pop().charge({CALL: 1})
        return sum(calls.values())

    monkeypatch.setattr(ledger, "epsilon_of", epsilon_of)
    monkeypatch.setattr(lock_file, "SILENCE", 0.05)
    monkeypatch.setattr(lock_file, "BEAT", jobs.TIME_LIMIT)
    assert not suspended.charge({CALL: 1})


@pytest.mark.usefixtures("no_flock")
def test_concurrent_revocations_all_hold_without_flock(tmp_path, monkeypatch):
    pytest.importorskip("cryptography")
    keys.make_keys(folder := tmp_path / "keys", sites := [*"abcdefgh"])
    before = keys.issued_keys(folder)
    write_record = keys.write_record

    def write_slowly(*arguments):
        time.sleep(0.02)  # Commands that do not exclude each other then read the same record.
        write_record(*arguments)

    monkeypatch.setattr(keys, "write_record", write_slowly)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda site: keys.revoke_keys(folder, [site]), sites))
    assert all(keys.issued_keys(folder)[site] != before[site] for site in sites)


def test_a_mount_that_ignores_the_mode_of_a_key_is_named(tmp_path, caplog):
    write_private(tmp_path / "key", b"secret")
    assert not caplog.text
    with mock.patch("os.fstat", return_value=os.stat_result((0o100755, *[0] * 9))):
        write_private(tmp_path / "key", b"secret")
    assert f"{tmp_path} ignores file permissions" in caplog.text


def test_files_that_cannot_be_mapped_are_read(tmp_path, caplog):
    write_tensors(path := tmp_path / "weights", {"w": torch.arange(3.0)})
    torch.save({"step": 1, "own": []}, tmp_path / "rank_0.pt")
    with (
        failing("mmap.mmap", errno.ENODEV),
        failing("torch.UntypedStorage.from_file", errno.ENODEV),
        failing("hpc_fl.models.int8.load_file", errno.ENODEV),
    ):
        assert map_tensors(path)["w"].tolist() == load_weights(path)["w"].tolist() == [0, 1, 2]
        assert _saved_as_leader(tmp_path, 0, 1)
        assert cached_bytes("kind", 1, lambda file: file.write(b"data")).tobytes() == b"data"
    assert not caplog.text


def test_the_first_failure_is_reported_without_hard_links(tmp_path, monkeypatch):
    monkeypatch.setenv(REPORT_FILE, str(tmp_path / "report"))
    with failing("os.link", errno.EPERM):
        assert [leave_report(3, "first"), leave_report(4, "second")] == [True, False]
    assert (tmp_path / "report").read_text() == "3\nfirst"


@pytest.mark.usefixtures("no_home")
def test_what_a_missing_home_costs_is_said(tmp_path, caplog):
    assert cached_bytes("kind", 1, lambda file: file.write(b"data")).tobytes() == b"data"
    assert "each rank converts the data" in caplog.text
    OpenedLog(tmp_path, 0, b"id").record((1, "sum"), ["a"])
    assert "recorded in the run folder only" in caplog.text
    with pytest.raises(ConfigError, match="~/data: the home folder is unknown"):
        leaf("~/data")


@pytest.mark.usefixtures("no_home")
def test_mpirun_gets_the_home_variable_that_open_mpi_needs():
    with suppress(ConfigError):
        find_mpirun()
    assert environment()["HOME"] == os.devnull
