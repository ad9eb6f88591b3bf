"""The record of the tests' costs, and the plugin that writes it."""

import json
import math
import random
import sys

import pytest
from support import costs, grids
from support.jobs import PYTEST, ROOT, run

CONFTEST = """
from pathlib import Path
from support import costs

def pytest_configure(config):
    config.pluginmanager.register(costs.Recorder(Path("costs.json")))
"""
CASES = """
import time
import pytest

def spend(seconds):
    end = time.process_time() + seconds
    while time.process_time() < end:
        pass

@pytest.fixture(scope="module")
def shared():
    spend(0.3)

@pytest.mark.parametrize("seconds", [0, 0.3, None])
def test_case(shared, seconds):
    pytest.skip() if seconds is None else spend(seconds)
"""
FORKED_CASES = """
import sys
import pytest
from support import fork_server, jobs

@pytest.fixture(scope="module")
def address():
    with fork_server.serving() as address:
        yield address

# The last case ends the server, which may not have collected that case's fork yet.
@pytest.mark.parametrize("work", ["computes", "sleeps"])
def test_case(address, work):
    program = {"sleeps": "time.sleep(1)", "computes": "while time.process_time() < 1: pass"}[work]
    command = [sys.executable, "-c", f"import sys, time, torch\\nassert sys._is_fork\\n{program}"]
    code, output = jobs.run(command, **{fork_server.VARIABLE: address})
    assert code == 0, output
"""


def record(cases, folder):
    """Run a test file with the text `cases`, and return the record that it leaves."""
    for name, text in {"conftest.py": CONFTEST, "test_a.py": cases, "costs.json": '{"b": {"c": 1}}'}.items():
        (folder / name).write_text(text)
    variables = {"PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    code, output = run([sys.executable, *PYTEST], folder, **variables)
    assert code == 0, output
    return json.loads((folder / "costs.json").read_text())


def test_recording_adds_the_own_cpu_time_of_each_case_that_passes(tmp_path):
    recorded = record(CASES, tmp_path)
    assert recorded.pop("b") == {"c": 1}
    assert recorded["test_a.py"].keys() == {"test_case[0]", "test_case[0.3]"}
    assert recorded["test_a.py"]["test_case[0]"] < 300 <= recorded["test_a.py"]["test_case[0.3]"]


def test_a_forked_program_costs_its_cpu_time_and_not_its_waits_or_the_imports_of_the_server(tmp_path):
    recorded = record(FORKED_CASES, tmp_path)["test_a.py"]
    assert recorded["test_case[sleeps]"] < 950 < recorded["test_case[computes]"]


@pytest.mark.parametrize("files", [1, 7, 300])
def test_the_shares_of_any_number_of_files_fill_one_budget(files, monkeypatch):
    draw = random.Random(files)
    record = {file: {case: draw.randrange(100) for case in range(500)} for file in range(files)}
    monkeypatch.setattr(costs, "recorded", lambda: record)
    monkeypatch.setattr(costs, "seconds_of", lambda milliseconds: milliseconds / 1000)
    share = costs.share_of_a_file(20)
    spent = sum(sum(costs.within(list(cases.values()), share)) for cases in record.values())
    assert 19_500 < spent <= 20_000
    assert costs.share_of_a_file(10_000) == math.inf


def test_the_costs_leave_quick_cases_to_every_package_and_to_the_devices_and_kernels():
    folders = [f"unit/{file.parent.name}" for file in ROOT.glob("hpc_fl/*/__init__.py")]
    share = costs.share_of_a_file(grids.QUICK_SECONDS)
    for folder in (*folders, "gpu", "simt", "parallel"):
        files = [str(file.relative_to(ROOT)) for file in ROOT.glob(f"tests/{folder}/**/test_*.py")]
        # A file without a record runs whole.
        cheapest = [min(costs.recorded().get(file, {}).values(), default=0) for file in files]
        assert min(cheapest) <= 1000 * share, folder
