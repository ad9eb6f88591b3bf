"""Jobs over the torch transport end as those over MPI do: at once, with one message and one exit code."""

import json
import sys

import pytest
from support.jobs import ROOT, free_ports, run

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def ending(tmp_path_factory):
    """A function that returns the ranks' exit codes and the output of a job of `torch_endings.py`."""
    folder = tmp_path_factory.mktemp("endings")
    script = ROOT / "tests" / "system" / "torch_endings.py"
    code, output = run([sys.executable, script, *map(str, free_ports(32))], folder)
    assert code == 0, output
    codes = json.loads((folder / "codes.json").read_text())
    return lambda name: (codes[name], (folder / f"{name}.out").read_text())


@pytest.mark.parametrize(
    ("job", "rank"), [("exception", 1), ("guarded", 0), ("thread", 1), ("after own init", 1)]
)
def test_an_exception_ends_all_ranks_and_is_shown_once(ending, job, rank):
    codes, output = ending(job)
    assert codes == [1, 1, 1], output
    assert output.count("ValueError: no such thing") == 1, output
    assert all(line.startswith(f"rank {rank}: ") for line in output.splitlines()), output


@pytest.mark.parametrize(
    ("job", "text"),
    [
        ("configuration", "ConfigError: rounds: 0 given"),
        ("explicit mpi", "ConfigError: comm.transport: got 'mpi'"),
    ],
)
def test_a_wrong_configuration_is_one_line(ending, job, text):
    codes, output = ending(job)
    assert codes == [2, 2, 2], output
    (line,) = output.splitlines()
    assert line.startswith(text)


def test_a_rank_that_exits_while_others_wait_ends_the_job(ending):
    codes, output = ending("exit")
    assert codes[0] == codes[2] == 1, output
    (line,) = output.splitlines()
    assert line.startswith("rank 1 ended, but others wait for it: ranks 0, 2 in allreduce")


@pytest.mark.parametrize(("job", "rank"), [("killed", 1), ("killed root", 0), ("killed beside a handler", 1)])
def test_a_killed_rank_ends_the_job_and_is_named_once(ending, job, rank):
    codes, output = ending(job)
    assert codes == [-9 if one == rank else 1 for one in range(3)], output
    (line,) = output.splitlines()
    assert f"rank {rank} died" in line or f"rank {rank} has died" in line


@pytest.mark.parametrize(
    ("job", "text"), [("slow", "rank 1 not yet there"), ("late", "rank 2 not yet there")]
)
def test_waiting_ranks_say_for_whom_they_wait(ending, job, text):
    codes, output = ending(job)
    assert codes == [0, 0, 0], output
    assert output.startswith("waiting for "), output
    assert text in output


@pytest.mark.parametrize(
    "job", ["early exit", "own init first", "own group destroyed", "regrouped", "unclosed", "spawn"]
)
def test_a_normal_end_is_silent(ending, job):
    assert ending(job) == ([0, 0, 0], "")


@pytest.mark.parametrize("job", ["handler", "flag", "interrupt"])
def test_a_rank_finishes_its_emergency_checkpoint_although_the_others_have_died(ending, job):
    codes, output = ending(job)
    assert -15 in codes, output
    assert output.splitlines().count("saved") == 1, output


def test_the_parent_of_spawned_ranks_gets_the_exception(ending):
    codes, output = ending("spawn fails")
    assert codes[0] == 1, output
    assert output.count("ValueError: no such thing") == 1, output
