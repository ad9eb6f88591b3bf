"""Every option has its own effect in every mode that declares it.

The cases are generated from the declarations in ``hpc_fl/config/modes.py``. A third run on two ranks.
"""

import algorithm_effects  # noqa: F401 - registers its checks
import exchange_effects  # noqa: F401
import pytest
import training_effects  # noqa: F401
from mode_probe import CHECKS, Probe, cheap_run_folders

from hpc_fl.config.modes import Mode

ALWAYS_QUICK = {"training.dp", "exchange.transforms=noise", "exchange.transforms=clip"}


def cases():
    """Yield every case. The quick tier has the privacy checks in all modes, and a sample of the rest."""
    for number, check in enumerate(CHECKS):
        for place, mode in enumerate(check.modes):
            quick = (
                number % 3 == 0 and place == number // 3 % len(check.modes)
            ) or check.options & ALWAYS_QUICK
            ranks = 1 if (number + place) % 3 else 2
            marks = [] if quick else [pytest.mark.slow]
            # The modes share most code. Each check keeps half of its modes, and each mode half of its checks.
            if not quick and len(check.modes) > 2 and (number + place) % 2:
                marks.append(pytest.mark.full_grid)
            yield pytest.param(check, mode, ranks, id=f"{check.name}-{mode}", marks=marks)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    with cheap_run_folders():
        yield tmp_path_factory.mktemp("runs")


@pytest.mark.parametrize(("check", "mode", "ranks"), list(cases()))
def test_option_has_its_effect(check, mode, ranks, folder):
    probe = Probe(mode, ranks, folder)
    check.function(probe, *check.arguments)
    assert check.options <= probe.options, "the check did not set its options"


@pytest.mark.parametrize("mode", Mode)
def test_every_declared_option_has_a_check(mode):
    checked = {option for check in CHECKS if mode in check.modes for option in check.options}
    assert not mode.options - checked
