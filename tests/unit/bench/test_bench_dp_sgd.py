"""The comparison with Opacus runs, and its two sides learn alike."""

import pytest

from benchmarks import dp_sgd
from hpc_fl.errors import ConfigError

pytestmark = pytest.mark.not_in_ci


@pytest.mark.slow
@pytest.mark.every_case
def test_poisson_dp_sgd_is_about_as_accurate_as_opacus_at_epsilon_1():
    pytest.importorskip("opacus")
    options = "epsilon=1 epochs=10 batches=3 lr=4 tuning=1 seeds=3 times=1 model=linear"
    (accuracy,), steps = dp_sgd.run(dict(word.split("=") for word in options.split()))
    assert min(accuracy.seconds, accuracy.yardstick_seconds) > 82  # 88 is usual, with a deviation of 0.8.
    assert [record.case.partition(": ")[2] for record in steps] == [
        "step without noise",
        "noise",
        "whole step",
    ]


def test_a_bad_option_is_named():
    with pytest.raises(ConfigError, match="epsilon: got 'x'"):
        next(dp_sgd.run({"epsilon": "x"}))
