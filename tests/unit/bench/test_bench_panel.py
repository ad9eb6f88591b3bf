"""The accuracy panel: its verdicts, and the stored scores of the last release."""

import json
from math import nan

import pytest

from hpc_fl.bench import BENCHMARKS, panel, run_benchmark
from hpc_fl.bench.compression.tasks import DENSE, Run
from hpc_fl.errors import ConfigError


def test_the_last_release_has_a_score_for_every_run_of_the_panel():
    codecs, seeds = (BENCHMARKS["panel"].options[key][0].split(",") for key in ("codecs", "seeds"))
    stored = json.loads(panel.RELEASED.read_text())["scores"]
    expected = {f"{row}, {codec}": seeds for row in panel.ROWS for codec in (DENSE, *codecs)}
    assert {title: list(scores) for title, scores in stored.items()} == expected


@pytest.mark.parametrize(
    ("found", "by_accuracy", "holds"),
    [
        ([79.5, 79.5, 79.5], True, True),
        ([78, 78, 78], True, False),
        ([75, 78, 81], True, True),
        ([80, 80, 50], True, False),
        ([82, 82, 82], False, True),
        ([88, 88, 88], False, False),
        ([80, 80, 800], False, False),
        ([80, 80, nan], False, False),
    ],
)
def test_a_row_fails_if_it_is_worse_beyond_its_spread_or_one_seed_is_ruined(found, by_accuracy, holds):
    assert panel.compare_scores("row", found, "0.6.0", [80] * 3, by_accuracy=by_accuracy).holds is holds


@pytest.mark.parametrize(
    ("run", "holds"),
    [
        (Run(74, 1.0), False),
        (Run(80, 2.6), False),
        (Run(80, nan), False),
        (Run(74, 2.6, warns=True), True),
        (Run(80, 1.05, warns=True, warns_of_noise=True), False),
        (Run(78, 1.05, warns=True, warns_of_noise=True), True),
        (Run(80, 1.05, warns=True), True),
    ],
)
def test_a_ruined_run_must_warn_and_a_healthy_one_must_not_warn_of_noise(run, holds):
    assert panel.check_warnings("row", [run], [Run(80, 1.0)], by_accuracy=True).holds is holds


@pytest.mark.slow
def test_the_panel_fails_against_a_release_that_had_half_the_loss(tmp_path):
    options, file = ["rows=short", "codecs=onebit", "seeds=0", "jobs=1"], tmp_path / "scores.json"
    assert run_benchmark("panel", [*options, f"record={file}"], None)
    stored = json.loads(file.read_text())
    stored["scores"]["short, onebit"]["0"] /= 2
    file.write_text(json.dumps(stored))
    assert not run_benchmark("panel", [*options, f"baseline={file}"], None)


def test_a_seed_that_the_release_lacks_is_refused_before_any_run():
    with pytest.raises(ConfigError, match="lacks the row or seed '77'"):
        run_benchmark("panel", ["seeds=77"], None)
