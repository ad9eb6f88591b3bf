"""The accuracy panel: its verdicts, and the stored scores of the last release."""

import json
from math import inf, nan
from pathlib import Path

import pytest

from benchmarks import BENCHMARKS, SUITE, panel
from benchmarks.compression.tasks import DENSE, Run
from benchmarks.panel import rows
from benchmarks.panel.counts import compare_outcomes
from benchmarks.panel.drawn_runs import NO_FEEDBACK, Method, Outcome, methods_of, train_draw
from benchmarks.panel.draws import Draw
from benchmarks.panel.stored import Baseline
from hpc_fl.bench import run_benchmark
from hpc_fl.errors import ConfigError

pytestmark = pytest.mark.not_in_ci


def test_the_last_release_has_a_score_for_every_run_of_the_panel():
    codecs = panel.ROW_CODECS
    seeds = BENCHMARKS["panel"].options["seeds"][0].split(",")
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
    assert rows.compare_scores("row", found, "0.6.0", [80] * 3, by_accuracy=by_accuracy).holds is holds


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
    assert rows.check_warnings("row", [run], [Run(80, 1.0)], by_accuracy=True).holds is holds


def test_a_row_may_have_as_many_false_warnings_as_its_baseline(tmp_path, monkeypatch):
    def holds(false_warnings, *options):
        quiet = [Run(80, 1.0)] * 3
        warning = [Run(80, 1.0, warns=True, warns_of_noise=True)] * false_warnings
        results = [("table, identity", quiet), ("table, onebit", warning + quiet[false_warnings:])]
        monkeypatch.setattr(rows, "in_processes", lambda *_: results)
        return run_benchmark("panel", ["rows=table", "codecs=onebit", *options], None, suite=SUITE)

    file = tmp_path / "scores.json"
    assert not holds(1, "baseline=", f"record={file}")
    assert holds(0, f"baseline={file}")
    assert holds(1, f"baseline={file}")
    assert not holds(2, f"baseline={file}")


@pytest.mark.slow
@pytest.mark.every_case
def test_the_panel_fails_against_a_release_that_had_half_the_loss(tmp_path):
    options = ["rows=short", "codecs=onebit", "seeds=0", "jobs=1"]
    file = tmp_path / "scores.json"
    assert run_benchmark("panel", [*options, f"record={file}"], None, suite=SUITE)
    stored = json.loads(file.read_text())
    stored["scores"]["short, onebit"]["0"] /= 2
    file.write_text(json.dumps(stored))
    assert not run_benchmark("panel", [*options, f"baseline={file}"], None, suite=SUITE)


def test_a_seed_that_the_release_lacks_is_refused_before_any_run():
    with pytest.raises(ConfigError, match="lacks the row or seed '77'"):
        run_benchmark("panel", ["seeds=77"], None, suite=SUITE)


def test_the_last_release_has_every_draw_and_a_third_of_them_converge():
    draws = [Draw.of(seed) for seed in range(100)]
    methods = {draw: methods_of(draw, panel.DRAW_CODECS) for draw in draws}
    released = Baseline.read(str(panel.RELEASED)).outcomes(methods)
    converged, *others = compare_outcomes(released, "release", released)
    assert converged.holds
    checked = {record.case.partition(",")[0] for record in others if record.holds}
    assert checked == {
        "fourbit",
        "fourbit-no-feedback",
        "onebit",
        "qtopk",
        "fourbit on a ring",
        "onebit on a ring",
    }


def test_runs_without_feedback_are_compared_only_with_a_release_that_recorded_them():
    draw = Draw.of(0)
    methods = {draw: methods_of(draw, panel.DRAW_CODECS)}
    released = Baseline.read(str(panel.RELEASED)).outcomes(methods)
    dense = released[draw][Method(DENSE)]
    released[draw].pop(Method(NO_FEEDBACK), None)
    ruined = {draw: released[draw] | {Method(NO_FEEDBACK): dense._replace(loss=inf)}}

    def verdicts():
        records = compare_outcomes(ruined, "release", released)
        return {record.holds for record in records if record.case.startswith(NO_FEEDBACK)}

    assert verdicts() == {None}
    released[draw][Method(NO_FEEDBACK)] = dense
    assert False in verdicts()


@pytest.mark.slow
def test_the_draws_also_train_fourbit_without_feedback():
    draw = Draw.of(0)._replace(task="linear", rounds=3, steps=2, ranks=2)
    assert Method(NO_FEEDBACK) in methods_of(draw, panel.DRAW_CODECS)
    with_feedback = train_draw(draw, Method("fourbit"), Path()).loss
    without = train_draw(draw, Method(NO_FEEDBACK), Path()).loss
    assert without != with_feedback
    assert without == pytest.approx(with_feedback, rel=0.1)


def test_the_rows_refuse_fourbit_without_feedback():
    with pytest.raises(ConfigError, match="only the draws"):
        run_benchmark("panel", [f"codecs={NO_FEEDBACK}"], None, suite=SUITE)


def outcomes(*runs, dense_loss=0.1):
    """Return a draw for each run under 1-bit, given as (loss, accuracy, warned). Dense runs have 80%."""
    return {
        Draw.of(seed): {
            Method(DENSE): Outcome(dense_loss, 80, 1.0, 0.0, warned=False),
            Method("onebit"): Outcome(loss, accuracy, 1.0, 0.0, warned),
        }
        for seed, (loss, accuracy, warned) in enumerate(runs)
    }


HEALTHY = (0.1, 80, False)
POOR = (0.2, 80, False)
SILENT = (0.3, 80, False)
WARNED = (0.3, 80, True)
FALSE_WARNING = (0.1, 80, True)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("released", "now", "failures"),
    [
        ([HEALTHY], [POOR], []),
        ([HEALTHY], [WARNED], ["ruined"]),
        ([HEALTHY], [(0.1, 74, False)], ["ruined", "ruined without a warning"]),
        ([HEALTHY], [(inf, 0, True)], ["ruined"]),
        ([WARNED], [SILENT], ["ruined without a warning"]),
        ([SILENT], [WARNED], []),
        ([SILENT, HEALTHY], [HEALTHY, SILENT], []),
        ([HEALTHY], [FALSE_WARNING], ["false warnings"]),
        ([HEALTHY], [(0.2, 80, True)], []),
    ],
)
def test_the_draws_fail_if_more_runs_are_ruined_or_warn_falsely(released, now, failures):
    records = compare_outcomes(outcomes(*now), "release", outcomes(*released))
    assert [record.case.partition(": ")[2] for record in records if record.holds is False] == failures


def test_a_draw_that_does_not_train_when_dense_is_not_counted():
    failed = outcomes((9.0, 10, False), dense_loss=0.9)
    assert [record.case.partition(",")[0] for record in compare_outcomes(failed, "", {})] == ["dense"]


def test_each_poor_run_is_named_by_its_seed():
    cases = [record.case for record in compare_outcomes(outcomes(HEALTHY, POOR, WARNED), "", {})]
    named = [case.partition(" (")[0] for case in cases if case.startswith("onebit, draw")]
    assert named == [
        "onebit, draw 1: poor, +0.0 points, silent",
        "onebit, draw 2: ruined, +0.0 points, warns",
    ]


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("draws", "named"), [("5000", "lacks the draw"), ("9-3", "range of seeds"), ("-1", "range of seeds")]
)
def test_unusable_draws_are_refused_before_any_run(draws, named):
    with pytest.raises(ConfigError, match=named):
        run_benchmark("panel", [f"draws={draws}"], None, suite=SUITE)


@pytest.mark.slow
@pytest.mark.parametrize("task", ["smooth", "linear", "digits", "text"])
def test_a_draw_trains_on_ranks_and_on_a_ring(task):
    draw = Draw.of(0)._replace(task=task, strategy="fedavg", optimizer="AdamW", rounds=3, steps=2, ranks=2)
    for method in (Method("onebit"), Method("fourbit", on_ring=True)):
        outcome = train_draw(draw, method, Path())
        assert outcome.lowest_loss < outcome.loss < outcome.initial_loss


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "head_factor"), [("diloco", 1), ("diloco", 10), ("fedavgm", 10)])
def test_server_momentum_with_adam_settles_near_the_dense_loss_under_1_bit(strategy, head_factor):
    fixed = {"task": "smooth", "optimizer": "AdamW", "activation": "Tanh", "depth": 1, "width": 96}
    fixed |= {"rate_factor": 2.0, "steps": 16, "rounds": 36, "ranks": 2}
    draw = Draw.of(1)._replace(strategy=strategy, head_factor=head_factor, **fixed)
    dense, onebit = (train_draw(draw, Method(codec), Path()) for codec in (DENSE, "onebit"))
    assert onebit.loss < 1.5 * dense.loss
