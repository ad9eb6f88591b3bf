"""``hpc-fl bench time_to_loss``: its data, its rules, its results folder, and training on 2 ranks."""

import json
import math
from dataclasses import asdict, fields, replace
from pathlib import Path

import jobs
import pytest

from hpc_fl.bench import time_to_loss
from hpc_fl.bench.time_to_loss import model
from hpc_fl.bench.time_to_loss.experiment import Experiment, Timing
from hpc_fl.bench.time_to_loss.figure import draw
from hpc_fl.bench.time_to_loss.glosses import CLASSES, FILES, Row, Splits, read_glosses
from hpc_fl.bench.time_to_loss.methods import FREE, HOROVOD_FP32, METHODS
from hpc_fl.bench.time_to_loss.protocol import (
    CURVES,
    DENSE,
    DENSE_RATES,
    GRIDS,
    TUNING_SEED,
    Outcome,
    Point,
    Run,
    Setting,
    Task,
    crossing,
    outcome_of,
)
from hpc_fl.bench.time_to_loss.ranks import time_in_turns
from hpc_fl.bench.time_to_loss.results import Link, curve_record, table
from hpc_fl.errors import ConfigError, DataError, HpcFlError, ModelError

SIZES = {"steps": 2, "batch": 4, "tokens": 4, "tuning": 7, "held_out": 9}
TASK = Task(**SIZES)
RUN = Run(Setting("topk", 1e-4, {"ratio": 0.01}), 0, "held_out", 4, 1.0)

pytestmark = pytest.mark.usefixtures("forked")


def write_data(folder):
    for part, name in enumerate(FILES):
        lines = [f'{n:08} {n % 3:02} n 01 w 0 000 | kind{n % 3} row{part}x{n}; "usage"  ' for n in range(90)]
        (folder / name).write_text("\n".join(["  1 A licence.", *lines, lines[0]]))


def options(folder, **more):
    paths = {"data": folder, "model": folder / "model", "results": folder / "results"}
    return {key: str(value) for key, value in {**SIZES, **paths, "seeds": 0, **more}.items()}


@pytest.fixture
def folder(tmp_path):
    """Data, and a model folder whose files are only digested."""
    write_data(tmp_path)
    (tmp_path / "model").mkdir()
    for name in model.MODEL_FILES:
        (tmp_path / "model" / name).write_text(name)
    return tmp_path


def experiment_in(folder, task=TASK):
    return Experiment.open(task, [0], str(folder / "model"), folder, folder / "results")


def curve_of(*losses):
    return [Point(10 * number, loss, number) for number, loss in enumerate(losses, 1)]


def test_reader_drops_licence_examples_and_repeated_definitions(folder):
    rows = read_glosses(folder)
    assert len(rows) == 4 * 90
    assert rows[1] == Row("kind1 row0x1", 1)


def test_splits_are_disjoint_and_hosts_share_no_row_with_any_seeds(folder):
    rows = read_glosses(folder)
    splits = Splits.of(rows, 31, 50, 100)
    assert (len(splits.tuning), len(splits.held_out)) == (31, 50)
    assert sorted(splits.train + splits.tuning + splits.held_out) == sorted(rows)
    first, second = ({r for seed in range(3) for r in splits.stream(rank, 2, seed, 100)} for rank in (0, 1))
    assert not first & second
    assert first | second <= set(splits.train)
    assert splits.stream(0, 2, 0, 50) == splits.stream(0, 2, 0, 100)[:50] != splits.stream(0, 2, 1, 50)


def test_crossing_is_the_first_evaluation_at_or_below_the_target():
    curve = curve_of(3.0, 1.0, 1.2, 0.9, math.nan)
    assert [crossing(curve, target).step for target in (5, 1.0, 0.95)] == [10, 20, 40]
    assert crossing(curve, 0.8) is None


@pytest.mark.parametrize("steps", [1, 7, 80, 95])
@pytest.mark.parametrize("period", [1, 4, 25])
def test_evaluations_fall_on_synchronisations_and_cover_the_limit(steps, period):
    marks = replace(TASK, steps=steps).evaluations(period, 2 * steps)
    assert all(mark > 0 and mark % period == 0 for mark in marks)
    assert 2 * steps <= marks[-1] < 2 * steps + period
    assert period > 1 or steps in marks


def test_schedule_warms_up_decays_and_then_stays_at_the_floor():
    task = replace(TASK, steps=80)
    factors = [task.schedule(done) for done in range(task.limit)]
    assert factors[:8] == [done / 8 for done in range(1, 9)]
    assert factors[7:] == sorted(factors[7:], reverse=True)
    assert factors[78] > factors[79] == factors[-1] == task.floor


@pytest.mark.parametrize("name", CURVES)
def test_every_curve_gets_equal_tuning_that_never_sees_the_held_out_set(name):
    runs, task = [], replace(TASK, steps=80)

    def train(run):
        runs.append(run)
        return curve_of(2.0, 1.0 + run.seed % 10 / 10 + abs(run.setting.lr - DENSE_RATES[1]))

    outcome = outcome_of(name, task, [0, 1, 2], train)
    assert all((run.split == "tuning") == (run.seed == TUNING_SEED) for run in runs)
    tried = {str(run.setting) for run in runs if run.split == "tuning" and run.setting.curve == name}
    assert len(tried) == len(outcome.trials) == 4
    assert outcome.target == pytest.approx(1.01 * 1.1)
    assert outcome.steps is None
    continued = [run.seed for run in runs if run.split == "held_out" and run.limit == 160]
    assert continued == ([2] if name == DENSE else [0, 1, 2])


def test_search_prefers_the_cheapest_crossing_to_the_lowest_loss_and_bounds_later_trials():
    first, second, third = GRIDS["topk"]
    ends = {str(first): (0.5, 9.0), str(second): (1.0, 5.0), str(third): (1.5, 1.0)}
    bounds = []

    def train(run):
        if run.setting.curve == DENSE:
            return curve_of(1.0)
        bounds.append(run.max_cost)
        return [Point(10, *ends[str(run.setting.knobs)])]

    assert outcome_of("topk", TASK, [0], train).setting.knobs == second
    assert bounds == [None, 9.0, 5.0, 5.0, None]


def test_run_stops_at_its_target_at_its_cost_and_on_divergence():
    run = replace(RUN, max_cost=5.0)
    points = [Point(1, 1.1, 1), Point(1, 1.0, 1), Point(1, 1.1, 5), Point(1, math.nan, 1)]
    assert [run.stops_at(point) for point in points] == [False, True, True, True]


def test_stored_curve_is_found_only_with_the_same_run_and_task(folder):
    experiment_in(folder).curves.put(asdict(RUN), curve_of(2.0))
    experiment = Experiment.from_dict(json.loads(json.dumps(asdict(experiment_in(folder)))))
    assert experiment.curve(RUN) == curve_of(2.0)
    settings = [replace(RUN.setting, lr=1.0), replace(RUN.setting, knobs={"ratio": 0.1})]
    changes = [{"seed": 1}, {"split": "tuning"}, {"limit": 5}, {"target": 2.0}, {"max_cost": 1.0}]
    for change in [*changes, *({"setting": one} for one in settings)]:
        assert experiment.curve(replace(RUN, **change)) is None
    for one in fields(Task):
        assert (
            experiment_in(folder, replace(TASK, **{one.name: 2 * getattr(TASK, one.name)})).curve(RUN) is None
        )


@pytest.mark.parametrize("file", ["data.adv", "model/model.safetensors"])
def test_changed_data_or_weights_invalidate_curves_and_timings(folder, file):
    before, key = experiment_in(folder), Experiment.key("1gbit", "DDP", RUN.setting)
    before.curves.put(asdict(RUN), curve_of(2.0))
    before.times.put(key, [1])
    (folder / file).write_text((folder / file).read_text().replace("kind", "sort") + "s")
    after = experiment_in(folder)
    assert (after.curve(RUN), after.times.get(key), before.times.get(key)) == (None, None, [1])


def test_damaged_result_is_named(folder):
    experiment = experiment_in(folder)
    experiment.curves.put(asdict(RUN), curve_of(2.0))
    [file] = experiment.curves.folder.iterdir()
    file.write_text("{")
    with pytest.raises(HpcFlError, match=f"{file.name}.*Delete it"):
        experiment.curve(RUN)


@pytest.fixture
def link():
    outcomes = {
        name: Outcome(Setting(name, 1e-4), [], 1.0, [curve_of(2.0, 1.0), curve_of(2.0, 1.5, 1.2, 0.9)])
        for name in CURVES
    }
    outcomes["onebit"] = replace(outcomes["onebit"], curves=[curve_of(1.0), curve_of(2.0, 1.4)])
    seconds = {"hpc_fl top-k": 1.0, "hpc_fl 1-bit": 0.1, "DDP + PowerSGD": 0.5, FREE: 0.1}
    timings = {name: Timing(2, 3.0, seconds.get(name, 10.0), 10**6, 99) for name in METHODS}
    del timings["Horovod fp16"]
    return Link("100mbit", outcomes, timings)


def test_time_to_target_includes_the_first_steps_and_records_show_wins_and_losses(link):
    assert link.fastest() == ("hpc_fl top-k", 3.0 + 28 * 1.0)
    verdicts = {(r.yardstick, r.bar): r.holds for r in link.records() if r.bar}
    assert verdicts[HOROVOD_FP32, 1 / 8] is True
    assert verdicts["DDP + PowerSGD", 0.75] is verdicts[FREE, 1.35] is False
    assert verdicts["Horovod fp16 (not installed)", 1.0] is None


def test_methods_are_timed_in_turns_and_get_their_medians():
    calls, seconds = [], iter([1.0, 20.0, 9.0, 40.0, 2.0, 30.0])

    def time_one(method, _setting):
        calls.append(method)
        return Timing(2, 3.0, next(seconds), 7, 99)

    keys = [Experiment.key("1gbit", method, Setting("dense", 1e-4)) for method in "ab"]
    assert time_in_turns(time_one, keys) == [Timing(2, 3.0, median, 7, 99) for median in (2.0, 30.0)]
    assert "".join(calls) == "ababab"


def test_one_missed_seed_is_reported_as_not_reached_with_the_best_loss(link):
    rows = {line.split("|")[1].strip(): line for line in table([link]).splitlines()}
    assert "1 of 2 seeds missed; best loss 1.200" in rows["hpc_fl 1-bit"]
    assert "not reached" in rows["hpc_fl 1-bit"]
    assert "not installed" in rows["Horovod fp16"]
    assert "31.0 s (9.1x)" in rows["hpc_fl top-k"]
    assert curve_record("onebit", link.outcomes["onebit"]).holds is False


def test_figure_names_each_link_and_each_method_with_its_time(link, tmp_path):
    draw([replace(link, rate="1gbit"), link], "A title", tmp_path / "plot.svg")
    text = (tmp_path / "plot.svg").read_text()
    assert all(part in text for part in ("1 Gbit/s", "100 Mbit/s", "top-k: 31 s", "1-bit: not reached"))


@pytest.mark.parametrize(
    ("given", "error", "message"),
    [
        ({"data": "absent"}, DataError, "apt-get install wordnet-base"),
        ({"steps": 1000}, DataError, "360 distinct definitions are too few"),
        ({"model": "."}, ModelError, "has no config.json"),
        ({"model": "/no/such/folder"}, ModelError, "is no folder and cannot be downloaded"),
        ({"results": "/dev/null/results"}, HpcFlError, "results: cannot create"),
        ({"stage": "plot"}, ConfigError, "expected any of curves, times"),
        ({"stage": ""}, ConfigError, "stage: got none"),
        ({"stage": "times"}, ConfigError, "Run stage=curves first"),
        ({"stage": "curves", "figure": "a.png"}, ConfigError, "needs step times"),
        ({"figure": "absent/a.png"}, ConfigError, "does not exist"),
        ({"seeds": "1,1"}, ConfigError, "distinct seeds"),
        ({"seeds": TUNING_SEED}, ConfigError, "which tunes"),
        ({"rates": ""}, ConfigError, "rates: got none"),
        ({"rates": "fast"}, ConfigError, "fast"),
        ({"tokens": 2}, ConfigError, "at least 3"),
    ],
)
def test_bad_options_fail_before_any_training(folder, given, error, message):
    with pytest.raises(error, match=message):
        next(time_to_loss.run(options(folder, **given)))


@pytest.mark.parametrize("line", ["no gloss", "1 noun | text", f"1 {CLASSES} n | text"])
def test_line_of_another_format_is_named(folder, line):
    (folder / "data.verb").write_text(f"  licence\n{line}\n")
    with pytest.raises(DataError, match=r"data\.verb, line 2"):
        read_glosses(folder)


def test_missing_transformers_gives_the_install_command(monkeypatch):
    monkeypatch.setattr(model, "find_spec", lambda _: None)
    with pytest.raises(HpcFlError, match=r"pip install .transformers"):
        model.model_folder("any")


@pytest.mark.slow
def test_every_method_trains_on_two_ranks_and_a_second_run_trains_nothing(tmp_path, monkeypatch):
    write_data(tmp_path)
    job = Path(__file__).with_name("time_to_loss_job.py")
    code, output = jobs.mpirun(2, job, tmp_path, json.dumps(SIZES))
    assert code == 0, output
    found = json.loads((tmp_path / "found.json").read_text())
    for name, result in found["methods"].items():
        assert result["loss"] < math.log(CLASSES) - 0.05, name
        assert result["agree"] == (name != FREE), name
        if METHODS[name].curve == DENSE and name != FREE:
            assert result["loss"] == pytest.approx(found["methods"]["DDP"]["loss"], rel=1e-3), name
    uninterrupted, evaluated = found["losses"]
    assert uninterrupted == evaluated
    timing = Timing(*found["timing"])
    assert (timing.first_steps, timing.step_bytes) == (7, 1400 / 14)

    monkeypatch.setattr(time_to_loss, "run_worker", lambda *_, **__: pytest.fail("trained again"))
    records = [record for some in time_to_loss.run(options(tmp_path, stage="curves")) for record in some]
    assert [record.case.split()[0] for record in records] == list(CURVES)
