"""The tests of tests/parallel under mpirun. scripts/test.sh also runs them without it, as a single rank."""

import pytest
from support import fork_server
from support.grids import FULL
from support.jobs import assert_tests_pass

pytestmark = pytest.mark.usefixtures("mpi", "forked")


def files_of(*names):
    return tuple(f"tests/parallel/test_{name}_ranks.py" for name in names)


COLLECTIVES = files_of("dense", "mixer", "pairwise", "reduction", "sparse", "window")


@pytest.mark.quick
def test_quick_parallel_tests_pass_on_two_ranks():
    assert_tests_pass(2, "tests/parallel", "-m", "not slow", seconds=900)


@pytest.mark.slow
def test_all_parallel_tests_pass_on_three_ranks():
    """The ranks are fresh processes, whose hash seeds and addresses differ."""
    assert_tests_pass(3, "tests/parallel", seconds=900, **{fork_server.VARIABLE: ""})


ON_OTHER_RANKS = {
    # These collectives depend on powers of two, and a party of the training may have two ranks.
    "four, in part": (4, *files_of("dense", "sparse", "training")),
    "two": (2, "tests/parallel", "-m", "slow"),
    "four": (4, "tests/parallel"),
    "five": (5, *COLLECTIVES),
    "seven": (7, *files_of("dense")),
    "eight": (8, *COLLECTIVES),
}


@pytest.mark.slow
@pytest.mark.parametrize("job", ["two", "four", "five", "seven", "eight"] if FULL else ["four, in part"])
def test_parallel_tests_pass_on_other_numbers_of_ranks(job):
    assert_tests_pass(*ON_OTHER_RANKS[job], seconds=900)
