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


@pytest.mark.slow
def test_collectives_and_parties_of_two_ranks_pass_on_four_ranks():
    collectives = COLLECTIVES if FULL else files_of("dense", "sparse")  # These depend on powers of two.
    assert_tests_pass(4, *collectives, *files_of("training"), seconds=900)


@pytest.mark.slow
@pytest.mark.full_grid
@pytest.mark.parametrize(("ranks", "markers"), [(2, "slow"), (4, "")])
def test_the_other_parallel_tests_pass_on_even_numbers_of_ranks(ranks, markers):
    assert_tests_pass(ranks, "tests/parallel", "-m", markers, seconds=900)


@pytest.mark.slow
@pytest.mark.full_grid
@pytest.mark.parametrize("ranks", [5, 7, 8])
def test_collectives_pass_on_many_ranks(ranks):
    assert_tests_pass(ranks, *(files_of("dense") if ranks == 7 else COLLECTIVES), seconds=900)
