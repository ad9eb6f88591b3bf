"""Run the device tests on real GPUs if there are any, and otherwise on the stand-in (tests/standin).

Under tests/null_cuda/run.sh, torch and CuPy take the null runtime for real GPUs.

The stand-in changes torch for the whole process. If pytest was also given tests outside this folder, each
file here therefore becomes one test that runs pytest in a child process.
"""

import os
import subprocess
import sys
import threading
from contextlib import nullcontext
from functools import cache
from pathlib import Path

import null_cuda
import pytest
import standin
from standin.runtime import library
from support.device_selection import environment_with_gpus, only_device_tests

MARKERS = (
    "standin: needs the stand-in's counters or memory limits, so it is deselected on real GPUs",
    "hardware: needs a real GPU, so it is deselected on the stand-in and the null runtime",
    "not_on_null(reason): needs something that the null runtime lacks, so it is deselected there",
    "gpus(count): needs this many devices",
)


@cache
def _set_up_devices():
    """Provide GPUs to this process and its children. Return the reason if that is impossible."""
    # Another process asks, because the stand-in must be installed before torch is imported.
    has_gpus = [sys.executable, "-c", "import torch; raise SystemExit(not torch.cuda.is_available())"]
    if not standin.installed() and subprocess.run(has_gpus, timeout=300, check=False).returncode == 0:
        return None
    try:
        library()
        standin.install()
    except standin.UnavailableError as error:
        return f"needs a GPU or the stand-in: {error}"
    os.environ.update(standin.environment())
    return None


class WholeFile(pytest.File):
    """A test file that cannot be imported in this process."""

    def collect(self):
        yield WholeFileItem.from_parent(self, name="all")


class WholeFileItem(pytest.Item):
    """Runs a file in a child pytest. A session of device tests has such items only if it has no devices."""

    def runtest(self):
        if only_device_tests(self.config):
            if os.environ.get("HPC_FL_REQUIRE") == "all":
                pytest.fail(f"{_set_up_devices()}, and HPC_FL_REQUIRE=all is set", pytrace=False)
            # scripts/test.sh repeats the reason in its last lines.
            Path(os.environ.get("HPC_FL_NO_DEVICES_NOTE", os.devnull)).write_text(_set_up_devices())
            pytest.skip(_set_up_devices())
        command = [sys.executable, "-m", "pytest", "-q", "--color=no", self.path]
        child = subprocess.run(
            command, env=environment_with_gpus(), capture_output=True, text=True, timeout=1800, check=False
        )
        if child.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            pytest.fail(child.stdout + child.stderr, pytrace=False)
        summary = child.stdout.splitlines()[-2:]
        if "passed" not in summary[-1]:
            pytest.skip(" ".join(summary))


def pytest_configure(config):
    for marker in MARKERS:
        config.addinivalue_line("markers", marker)
    if only_device_tests(config):
        _set_up_devices()
        # On a GPU, transformers would download kernels. test_hub_kernels.py runs without this variable.
        os.environ.setdefault("USE_HUB_KERNELS", "NO")


def pytest_report_header():
    if null_cuda.active():
        return ["devices: null GPUs (tests/null_cuda)"]
    return ["devices: stand-in GPUs (tests/standin)"] if standin.installed() else []


def pytest_pycollect_makemodule(module_path, parent):
    if only_device_tests(parent.config) and _set_up_devices() is None:
        return None
    return WholeFile.from_parent(parent, path=module_path)


def pytest_collection_modifyitems(config, items):
    """Deselect the tests that need another kind of device than this session has."""
    if standin.installed():
        excluded_markers = ["hardware"]
    elif null_cuda.active():
        excluded_markers = ["standin", "hardware", "not_on_null"]
    else:
        excluded_markers = ["standin"]

    def is_excluded(item):
        return any(map(item.get_closest_marker, excluded_markers))

    config.hook.pytest_deselected(items=[item for item in items if is_excluded(item)])
    items[:] = [item for item in items if not is_excluded(item)]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    """Skip a test that fails after calling a kernel for which the null runtime has no values."""
    null_cuda.lacking.clear()
    try:
        return (yield)
    except Exception:
        if null_cuda.lacking:
            pytest.skip(f"the null runtime lacks {null_cuda.lacking[0]}")
        raise


@pytest.fixture(autouse=True)
def _devices(request, need):
    """Honour the `gpus` marker, and start every test on the first device."""
    import torch

    if marker := request.node.get_closest_marker("gpus"):
        need(torch.cuda.device_count() >= marker.args[0], f"{marker.args[0]} GPUs")
    torch.cuda.set_device(0)


@pytest.fixture(scope="module")
def forked_on_standin(request):
    """Act as `forked` only on the stand-in, because real CUDA does not survive a fork."""
    if standin.installed():
        request.getfixturevalue("forked")


@pytest.fixture
def sanitized():
    """On the stand-in, fail a test whose streams have a race, a stall or a cycle of collectives."""
    with standin.sanitize() if standin.installed() else nullcontext() as faults:
        yield
    if faults:
        pytest.fail(repr(faults), pytrace=False)


@pytest.fixture
def gpus_of_their_own(monkeypatch):
    """Let each rank's thread count as a host with its own GPUs, so that any number of ranks can use NCCL."""
    from standin import nccl

    from hpc_fl.comm.torch import nccl as our_nccl

    this_thread = threading.local()
    launcher = our_nccl.Nccl.launcher

    def with_rank(self, *arguments):
        launch = launcher(self, *arguments)

        def launch_as_rank():
            this_thread.rank = self._mesh.rank
            return launch()

        return launch_as_rank

    monkeypatch.setattr(our_nccl.Nccl, "launcher", with_rank)
    monkeypatch.setattr(our_nccl.Nccl, "gpu_id", lambda self, gpu: 1 + gpu.index + 8 * self._mesh.rank)
    monkeypatch.setattr(nccl, "physical_gpu", lambda gpu: f"{getattr(this_thread, 'rank', None)} {gpu}")
