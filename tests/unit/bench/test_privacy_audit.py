"""The canary audit covers every private mode, and fails when the noise is removed."""

import numpy as np
import pytest

from benchmarks.privacy_audit import CASES, audit, lower_bound
from hpc_fl.config import options
from hpc_fl.config.modes import DECLARATIONS, Mode


@pytest.mark.parametrize(("option", "prefix"), [(options.DP_SGD, "dp_sgd/"), (options.NOISE, "party/")])
def test_every_mode_that_reports_an_epsilon_is_audited(option, prefix):
    declared = {mode for mode, declaration in DECLARATIONS.items() if option in declaration.options}
    audited = {case.config().mode for name, case in CASES.items() if name.startswith(prefix)}
    assert audited == declared - {Mode.VERTICAL}  # vertical runs report no epsilon


@pytest.mark.parametrize(
    "name",
    [
        "dp_sgd/shuffle/overlap",
        "dp_sgd/shuffle/asynchronous",
        pytest.param("party/poisson_cohort", marks=pytest.mark.slow),
    ],
)
def test_the_bound_exceeds_the_reported_epsilon_only_without_noise(name):
    bound, reported = audit(CASES[name], seed=1)
    assert bound < reported
    bound, reported = audit(CASES[name], seed=1, noise=False)
    assert bound > reported


def test_the_bound_is_valid_and_nearly_tight_for_randomised_response():
    epsilon = 1.5
    guesses = 2000
    correct = np.random.default_rng(0).binomial(guesses, 1 / (1 + np.exp(-epsilon)), size=40)
    bounds = np.array([lower_bound(int(count), guesses, guesses, 0.0) for count in correct])
    assert (bounds > epsilon).mean() <= 0.1
    assert np.median(bounds) > epsilon - 0.15
