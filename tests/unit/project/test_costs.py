"""The record of the tests' costs, and the plugin that writes it."""

import json
import sys

from support import costs, grids
from support.jobs import PYTEST, ROOT, run

CONFTEST = """
from pathlib import Path
from support import costs

def pytest_configure(config):
    costs.FILE = Path("costs.json")
    config.pluginmanager.register(costs.Recorder())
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


def test_recording_adds_the_own_cpu_time_of_each_case_that_passes(tmp_path):
    for name, text in {"conftest.py": CONFTEST, "test_a.py": CASES, "costs.json": '{"b": {"c": 1}}'}.items():
        (tmp_path / name).write_text(text)
    variables = {"PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    code, output = run([sys.executable, *PYTEST], tmp_path, **variables)
    assert code == 0, output
    recorded = json.loads((tmp_path / "costs.json").read_text())
    assert recorded.pop("b") == {"c": 1}
    assert recorded["test_a.py"].keys() == {"test_case[0]", "test_case[0.3]"}
    assert recorded["test_a.py"]["test_case[0]"] < 300 <= recorded["test_a.py"]["test_case[0.3]"]


def test_the_costs_leave_quick_cases_to_every_package_and_to_the_devices_and_kernels():
    folders = [f"unit/{file.parent.name}" for file in ROOT.glob("hpc_fl/*/__init__.py")]
    for folder in (*folders, "gpu", "simt", "parallel"):
        files = [str(file.relative_to(ROOT)) for file in ROOT.glob(f"tests/{folder}/**/test_*.py")]
        # A file without a record runs whole.
        cheapest = [min(costs.recorded().get(file, {}).values(), default=0) for file in files]
        assert min(cheapest) <= 1000 * grids.FILE_SECONDS, folder
