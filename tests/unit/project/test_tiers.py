"""scripts/test.sh has a quick tier that changes nothing on the machine, and a full tier that CI runs."""

import os
import shutil
import subprocess
import sys
import tomllib

import pytest
from laws import dense_laws
from support import jobs
from support.jobs import ROOT

INSTALLERS = ("install_test_tools.sh", "install_horovod.sh")
RECORDER = """#!/bin/sh
echo "$(basename "$0") $*" >> "{log}"
case "$*" in *pytest*) echo 7 >> "$HPC_FL_PASSED_TESTS"; esac
case "$*" in *tests/gpu*) printf %s "${{NO_DEVICES:-}}" > "$HPC_FL_NO_DEVICES_NOTE"; esac
case "$*${{HPC_FL_FULL_GRIDS:+ full grids}}" in *"${{FAIL:-nothing}}"*) exit 3; esac
"""
MARKERS = [
    marker.partition(":")[0]
    for marker in tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"][
        "markers"
    ]
]


@pytest.fixture
def run_script(tmp_path):
    """Run a script in a copy of the checkout in which Python and the installers only record their calls."""
    log = tmp_path / "calls"
    for name in ("scripts", ".ci", ".venv/bin", "tests/support"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("scripts/test.sh", ".ci/run"):
        shutil.copy(ROOT / name, tmp_path / name)
    for name in (
        ".venv/bin/python",
        *(f"scripts/{script}" for script in ("setup.sh", "docs.sh", *INSTALLERS)),
    ):
        (tmp_path / name).write_text(RECORDER.format(log=log))
        (tmp_path / name).chmod(0o755)

    def run(script, *arguments, **variables):
        done = subprocess.run(
            ["bash", tmp_path / script, *arguments], env={"PATH": "/usr/bin:/bin", **variables},
            capture_output=True, text=True, check=False, timeout=60,
        )  # fmt: skip
        return done, log.read_text().splitlines()

    return run


def test_quick_tier_installs_nothing_and_names_every_group_that_it_leaves_out(run_script):
    done, calls = run_script("scripts/test.sh")
    assert done.returncode == 0, done.stderr
    assert not [call for call in calls if call.startswith(INSTALLERS)]
    sessions = [call for call in calls if "-m pytest" in call]
    assert sessions
    assert all(f"-m not ({' or '.join(MARKERS)})" in session for session in sessions)
    left_out = done.stdout.partition("== left out")[2].partition("== ")[0].splitlines()[1:]
    assert [line.split()[0] for line in left_out] == [*MARKERS, "docs", "mypy"]
    assert not [call for call in calls if "mypy" in call]
    assert "skipped" not in done.stdout


def test_the_last_lines_say_why_the_device_tests_were_skipped_and_how_to_run_them(run_script):
    done, _ = run_script("scripts/test.sh", NO_DEVICES="needs Linux and g++")
    assert done.returncode == 0, done.stderr
    *_, note, _verdict = done.stdout.split("== ")
    assert all(text in note for text in ("skipped", "needs Linux and g++", "--null-cuda", "stand-in"))


@pytest.mark.parametrize(
    ("failing", "verdict"),
    [
        ("nothing", "PASSED: 21 tests"),
        ("tests/gpu", "FAILED: pytest (21 tests passed)"),
        ("ruff", "FAILED: ruff check ., ruff format --check . (21 tests passed)"),
    ],
)
def test_the_last_line_has_the_verdict_and_the_passed_tests_of_all_sessions(run_script, failing, verdict):
    done, _ = run_script("scripts/test.sh", FAIL=failing, NO_DEVICES="needs Linux and g++")
    assert done.stdout.splitlines()[-1] == f"== {verdict}"
    assert (done.returncode == 0) == verdict.startswith("PASSED")


def test_a_session_of_pytest_appends_its_number_of_passed_tests(tmp_path):
    (counts := tmp_path / "counts").write_text("5\n")
    cheap_test = f"{__file__}::{test_the_top_of_the_tests_has_no_helper_modules.__name__}"
    subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", cheap_test],
        env=os.environ | {"HPC_FL_PASSED_TESTS": str(counts)}, cwd=ROOT, check=True, timeout=300,
    )  # fmt: skip
    assert counts.read_text() == "5\n1\n"


@pytest.mark.parametrize(("selection", "left"), [((), "{}\n"), (("tests/simt",), "earlier")])
def test_recording_runs_the_costly_cases_and_a_whole_run_starts_afresh(run_script, tmp_path, selection, left):
    (record := tmp_path / "tests/support/costs.json").write_text("earlier")
    _, calls = run_script("scripts/test.sh", "--record", *selection)
    assert {"--ignore-costs --record-costs" in call for call in calls if "-m pytest" in call} == {True}
    assert record.read_text() == left


def test_ci_installs_everything_and_selects_every_test_folder(run_script):
    done, calls = run_script(".ci/run")
    assert done.returncode == 0, done.stderr
    assert {call.split()[0] for call in calls} >= {*INSTALLERS, "docs.sh"}
    assert not [call for call in calls if "-m not" in call]
    selected = {word for call in calls if "-m pytest" in call for word in call.split()}
    folders = {f"tests/{file.relative_to(ROOT).parts[1]}" for file in ROOT.glob("tests/*/**/test_*.py")}
    # tests/system/test_horovod.py runs the remaining folder under mpirun.
    assert folders - selected == {"tests/parallel_horovod"}


def test_ci_has_one_queue_and_a_session_for_the_devices(run_script):
    _, calls = run_script(".ci/run", OMP_NUM_THREADS="1")
    devices, queue = sorted((call for call in calls if "-m pytest" in call), key=len)
    assert devices.endswith("=8 tests/gpu")
    assert f"-n {len(os.sched_getaffinity(0)) + 1} --dist loadgroup --no-loadscope-reorder" in queue


def test_a_full_run_ends_with_the_cases_that_need_the_machines_memory(run_script):
    _, calls = run_script("scripts/test.sh", "--full")
    *others, last = (call for call in calls if "-m pytest" in call)
    large = last.split()[-1]
    file, _, name = large.partition("::")
    assert f"def {name}(" in (ROOT / file).read_text()
    assert sum(f"--deselect {large} " in call for call in others) == 1


@pytest.mark.slow
def test_plain_pytest_collects_every_folder():
    """CI's sessions each collect a part, and would not notice two files that are imported under one name."""
    code, output = jobs.run([sys.executable, *jobs.PYTEST, "--collect-only"], seconds=800)
    assert code == 0, output[-4000:]
    collected = {line.split("/")[1] for line in output.splitlines() if line.startswith("tests/")}
    assert collected == {file.relative_to(ROOT).parts[1] for file in ROOT.glob("tests/*/**/test_*.py")}


@pytest.mark.parametrize("step", ["ruff check", "mypy", "build", "tests/simt", "tests/gpu", "tests/system"])
def test_a_failed_step_fails_the_run_without_stopping_it(run_script, step):
    done, calls = run_script("scripts/test.sh", "--all", FAIL=step)
    assert done.returncode != 0
    assert any(" tests/system " in call for call in calls)


@pytest.mark.parametrize(("flag", "code"), [("--all", 0), ("--full", 3)])
def test_only_the_full_tier_asks_for_the_full_grids(run_script, flag, code):
    assert run_script("scripts/test.sh", flag, FAIL="tests/gpu full grids")[0].returncode == code


def test_the_top_of_the_tests_has_no_helper_modules():
    assert [file.name for file in ROOT.glob("tests/*.py")] == ["conftest.py"]


def test_asserts_in_shared_checks_show_their_values():
    assert type(dense_laws.__spec__.loader).__name__ == "AssertionRewritingHook"
