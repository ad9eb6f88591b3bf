"""The shared checks report their values also in scripts, such as those that run under a sanitizer."""

import sys

import pytest
from support.jobs import ROOT, run


@pytest.mark.slow
def test_failed_assert_in_a_law_shows_its_values_outside_pytest():
    script = "import numpy, laws.kernel_checks as checks; checks.same_bits(numpy.zeros(2), numpy.zeros(3))"
    code, output = run([sys.executable, "-c", script], ROOT / "tests")
    assert code != 0
    assert "AssertionError: assert (2,) == (3,)" in output
