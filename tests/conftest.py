"""Shared by all tests. Being here puts this folder on sys.path, so tests import `laws` and `support`."""

import gc
import logging
import os
import random
import shutil
import signal
import sys
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path

import hypothesis
import pytest
from support import costs, fork_server, grids, schedule
from support.device_selection import hide_gpus, only_device_tests
from support.real_libraries import install_apart
from support.released_runs import ReleasedRuns
from support.silence import only_expected_warnings
from support.threads import no_thread_left

from hpc_fl.comm.launch.mpirun import find_mpirun
from hpc_fl.comm.launchers import launched
from hpc_fl.errors import ConfigError

# Without this, a failed assert in tests/laws would not show its values.
pytest.register_assert_rewrite("laws", "support.jobs")

# Under nohup, or in the background of a script, these are ignored, and so they would be by every program that
# a test starts and then ends by them. A handler that does nothing protects pytest, and no child inherits it.
for _signum in (signal.SIGHUP, signal.SIGINT):
    if signal.getsignal(_signum) is signal.SIG_IGN:
        signal.signal(_signum, lambda *_: None)


# Every Python process that a test starts runs the sitecustomize.py in this folder.
_STARTUP = str(Path(__file__).parent / "support" / "startup")
# It also finds the checkout's benchmarks, and not the package of that name that Opacus installs.
_CHECKOUT = str(Path(__file__).parents[1])
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), _STARTUP, _CHECKOUT]))

# The benchmarks and the product's launcher start ranks without support.jobs.
os.environ.update(OMPI_MCA_threads_pthreads_yield_strategy="nanosleep")

# Sites must reach a test's lead directly, and never through the machine's proxy.
for _name in ("HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy"):
    os.environ.pop(_name, None)

# Unbuffered, `print` writes a line and its end separately, so that the lines of two ranks can merge.
os.environ.pop("PYTHONUNBUFFERED", None)

# scripts/test.sh adds up the passed tests in this file. A pytest that a test starts must not count too.
_PASSED_TESTS = os.environ.pop("HPC_FL_PASSED_TESTS", None)

# A busy machine is no failure; tests that could hang have limits of their own.
hypothesis.settings.register_profile("hpc_fl", deadline=None, max_examples=100 if grids.FULL else 40)
hypothesis.settings.load_profile("hpc_fl")


def pytest_addoption(parser):
    parser.addoption(
        "--ignore-costs", action="store_true", help="also run the cases that CI finds too costly"
    )
    parser.addoption("--record-costs", action="store_true", help="update tests/support/costs.json")
    parser.addoption("--record-into", type=Path, default=costs.FILE, help="update this JSON file instead")


def pytest_report_header(config):
    if grids.FULL or config.getoption("ignore_costs"):
        return []
    return ["cases: the costly ones are deselected; --ignore-costs runs them"]


def pytest_terminal_summary(terminalreporter):
    if _PASSED_TESTS is not None:
        with Path(_PASSED_TESTS).open("a") as file:
            print(len(terminalreporter.stats.get("passed", [])), file=file)


def pytest_configure(config):
    if config.getoption("record_costs"):
        config.pluginmanager.register(costs.Recorder(config.getoption("record_into")))
    for marker in grids.MARKERS:
        config.addinivalue_line("markers", marker)
    # A waking thread would otherwise preempt the holder of the interpreter lock, only to wait for that lock.
    with suppress(AttributeError, OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    if not only_device_tests(config):
        hide_gpus()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Reduce the grids before `-m` and `-k` select, so that neither changes which cases a test has."""
    selected = grids.select(items, by_cost=not config.getoption("ignore_costs"))
    config.hook.pytest_deselected(items=list(set(items) - set(selected)))
    # xdist sets this option in its workers.
    items[:] = schedule.longest_first(selected) if config.getoption("loadgroup", False) else selected


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector from scanning torch and the collected tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_unconfigure():
    if sys.modules.get("triton") is not None:
        gc.unfreeze()  # Triton would report its frozen objects as leaks.


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol():
    """After a test with a full garbage collection, exempt the surviving objects from later collections.

    Memory plans and measurements collect several times each, and would scan all late imports every time.
    """
    full_collections = gc.get_stats()[-1]["collections"]
    result = yield
    if gc.get_stats()[-1]["collections"] > full_collections:
        gc.collect()
        gc.freeze()
    return result


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    """Seed the global generators by the case and the rank, so that no draw depends on the earlier tests."""
    if not isinstance(item, pytest.Function):  # A whole file of device tests runs in a child, or is skipped.
        return
    import torch

    seed = zlib.crc32(f"{item.name} {getattr(launched(), 'rank', 0)}".encode())
    random.seed(seed)
    torch.default_generator.manual_seed(seed)


@pytest.fixture
def tmp_path(tmp_path, request):
    """Empty a passed test's folder at once. Thousands take minutes to delete once they have reached the disk.

    With pytest's `tmp_path_retention_policy`, the sessions of a job's ranks would race to remove one link.
    """
    earlier_failures = request.session.testsfailed
    is_rank = launched() is not None
    yield tmp_path
    has_passed = request.session.testsfailed == earlier_failures
    if has_passed and not is_rank:  # Other ranks may still read a rank's folder.
        shutil.rmtree(tmp_path, ignore_errors=True)
        tmp_path.mkdir(exist_ok=True)  # The next test must not get the same name.


@pytest.fixture
def silent(tmp_path):
    """Fail on any warning of hpc_fl, unless the test adds its pattern to this list."""
    with only_expected_warnings(tmp_path) as expected:
        yield expected


@pytest.fixture(scope="session")
def released_run(tmp_path_factory):
    """`released_run("COMMIT/NAME")` is the path of a release's folder. Copy it before you change it."""
    return ReleasedRuns(tmp_path_factory.mktemp("released"))


@pytest.fixture(scope="session")
def need() -> Callable[[object, str], None]:
    """`need(condition, what)` skips for want of `what`; with HPC_FL_REQUIRE=all it fails the test instead."""

    def check(condition: object, what: str) -> None:
        if condition:
            return
        if os.environ.get("HPC_FL_REQUIRE") == "all":
            pytest.fail(f"needs {what}, and HPC_FL_REQUIRE=all is set")
        pytest.skip(f"needs {what}")

    return check


@pytest.fixture(scope="session")
def real_libraries(need):
    """`real_libraries("trl")` returns the variables with which a program finds trl: see real_libraries.py."""
    return partial(install_apart, need)


@pytest.fixture(scope="session")
def mpi(need: Callable[[object, str], None]) -> None:
    """For tests that start ranks: needs an mpirun."""
    try:
        find_mpirun()
    except ConfigError as error:
        need(False, str(error))


@pytest.fixture(scope="session", autouse=True)
def _no_flushes():
    """Skip this process's flushes to disk, which slow tiny runs and matter only after a power cut."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda _: None)
        yield


@pytest.fixture(scope="session", autouse=True)
def _count_frozen_objects_once():
    """Each elastic rank asks whether objects are frozen, and counting those of a test session is slow."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gc, "get_freeze_count", cache(gc.get_freeze_count))
        yield


@pytest.fixture(scope="session", autouse=True)
def _no_hidden_mpi():
    """Keep a cluster's MPI on the user's path from adding a warning to every run in this process."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("hpc_fl.comm.mpi.library._WHEELS", ())
        yield


@pytest.fixture(scope="session", autouse=True)
def _no_trace_log():
    """pytest listens to every logger that does not propagate, for which torch would describe each trace."""
    import torch  # noqa: F401 - importing it configures the logger

    logging.getLogger("torch.__trace").propagate = True
    logging.getLogger("torch.__trace").handlers.clear()


@pytest.fixture(scope="session", autouse=True)
def _allreduce_margins():
    """Let thread ranks always choose the default dense allreduce, and yield the real margins.

    Otherwise the load during one measurement would decide the bytes and the rounding of all later tests.
    """
    from hpc_fl.collectives.dense import auto

    margins = auto._MARGINS
    with pytest.MonkeyPatch.context() as patch:
        if launched() is None:
            patch.setattr(auto, "_MARGINS", (0.0,) * len(margins))
        yield margins


@pytest.fixture
def fastest_allreduce(_allreduce_margins, monkeypatch):
    """Let the measurement choose the dense allreduce, as it does outside the tests."""
    monkeypatch.setattr("hpc_fl.collectives.dense.auto._MARGINS", _allreduce_margins)


@pytest.fixture(scope="session")
def _fork_server():
    """Yield the address of the session's fork server."""
    with fork_server.serving() as address:
        yield address


@pytest.fixture(scope="module")
def forked(_fork_server):
    """Let the Python programs that this module's tests start skip their imports: see fork_server.py."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(fork_server.VARIABLE, _fork_server)
        yield


@pytest.fixture(autouse=True)
def _all_threads_end():
    """Fail a test that leaves a thread running. By its name, this is the last fixture to be torn down."""
    with no_thread_left():
        yield


@pytest.fixture(autouse=True)
def _no_earlier_stop():
    """Forget the signals that a test has sent to its own process, which would end the next test's run."""
    yield
    stopped = sys.modules.get("hpc_fl.engine.session.stopped")
    if stopped is not None:
        stopped.STOPS.clear()


@pytest.fixture(autouse=True)
def _no_active_ddp():
    """DDP's forward saves and restores a global, which thread ranks leave set for a later `torch.compile`."""
    from torch.nn.parallel import DistributedDataParallel

    yield
    DistributedDataParallel._active_ddp_module = None


@pytest.fixture(autouse=True)
def _horovod(request, need):
    """Honour the `horovod` marker."""
    if request.node.get_closest_marker("horovod"):
        need(find_spec("horovod"), "Horovod: run bash scripts/install_horovod.sh")
