"""``benchmarks.time_to_loss``: its data, its rules, its results folder, and training on 2 ranks."""

import json
import math
from dataclasses import asdict, fields, replace
from pathlib import Path

import pytest
import torch
from support import jobs

from benchmarks import time_to_loss
from benchmarks.time_to_loss import model
from benchmarks.time_to_loss.experiment import Experiment, Timing
from benchmarks.time_to_loss.figure import draw
from benchmarks.time_to_loss.glosses import CLASSES, FILES, Row, Splits, read_glosses
from benchmarks.time_to_loss.methods import (
    BF16,
    DEFAULT_AND_PEERS,
    FREE,
    HOROVOD_FP32,
    METHODS,
    OUR_DEFAULT,
    POWERSGD,
)
from benchmarks.time_to_loss.protocol import (
    CURVES,
    DEFAULT,
    DENSE,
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
from benchmarks.time_to_loss.ranks import time_in_turns
from benchmarks.time_to_loss.results import Link, curve_record, table
from benchmarks.time_to_loss.workloads import WORKLOADS, FineTuning, FromScratch
from hpc_fl.errors import ConfigError, DataError, HpcFlError, ModelError

SIZES = {"steps": 2, "batch": 4, "tokens": 4, "tuning": 7, "held_out": 9}
TASK = Task(**SIZES)
RUN = Run(Setting("compensated", 1e-4, {"ratio": 0.01}), 0, "held_out", 4, 1.0)

pytestmark = [pytest.mark.usefixtures("forked"), pytest.mark.not_in_ci]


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
    return Experiment.open("minilm", task, [0], options(folder))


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


@pytest.mark.parametrize(("kind", "warmup", "floor"), [(FineTuning, 12, 0.25), (FromScratch, 10, 0.1)])
def test_schedule_warms_up_decays_and_then_stays_at_the_floor(kind, warmup, floor):
    workload = object.__new__(kind)
    workload.task = replace(TASK, steps=120)
    factors = [workload.schedule(done) for done in range(workload.task.limit)]
    assert factors[: warmup - 1] == pytest.approx([done / warmup for done in range(1, warmup)])
    assert factors[warmup - 1 :] == sorted(factors[warmup - 1 :], reverse=True)
    assert factors[118] > factors[119] == factors[-1] == pytest.approx(floor)


def test_the_decoder_is_tuned_and_scored_on_separate_text_that_it_never_trains_on(tmp_path):
    (tmp_path / "text").write_bytes(bytes(range(250)))
    task = Task(steps=400, batch=4, tokens=3, tuning=2, held_out=100)
    workload = FromScratch(task, FromScratch.locate(task, {"text": str(tmp_path / "text")}))
    parts = workload.batches(0, 2, 0, task.limit), *map(workload.evaluation, ("tuning", "held_out"))
    trained, tuning, held_out = (
        {int(token) for batch in batches for token in torch.cat(batch).unique()} for batches in parts
    )
    assert max(trained) < min(held_out) < max(held_out) < min(tuning)
    assert all(torch.equal(inputs + 1, targets) for inputs, targets in parts[0])
    assert torch.equal(workload.batches(0, 2, 0, 5)[4][0], parts[0][4][0])


@pytest.mark.parametrize("workload", WORKLOADS.values())
@pytest.mark.parametrize("place", [0, 2, -1])
def test_tuning_finds_the_best_value_anywhere_in_the_grids_and_never_sees_the_held_out_set(workload, place):
    task = replace(TASK, steps=160)
    for name, knobs in {DENSE: {}, **workload.starts}.items():
        runs = []
        best = {option: values[place] for option, values in GRIDS.get(name, {}).items()}

        def train(run, runs=runs, best=best):
            runs.append(run)
            distance = abs(math.log(run.setting.lr / (2.25 if run.setting.curve == DENSE else 1 / 1.5)))
            distance += sum(abs(value - best[option]) for option, value in run.setting.knobs.items())
            return curve_of(2000.0, 1.0 + run.seed % 10 / 10 + distance)

        outcome = outcome_of(name, knobs, 1.0, task, [0, 1, 2], train)
        assert outcome.setting.knobs == best
        assert outcome.setting.lr == pytest.approx(2.25 if name == DENSE else 1 / 1.5)
        assert all((run.split == "tuning") == (run.seed == TUNING_SEED) for run in runs)
        assert len({str(setting) for setting, _ in outcome.trials}) == len(outcome.trials)
        assert outcome.target == pytest.approx(1.01 * 1.1)
        assert outcome.steps is None
        continued = [run.seed for run in runs if run.split == "held_out" and run.limit == task.limit]
        assert continued == ([2] if name == DENSE else [0, 1, 2])


def test_search_prefers_the_cheapest_crossing_to_the_lowest_loss_and_bounds_later_trials():
    ends = {0.01: (0.5, 9.0), 0.02: (1.0, 5.0), 0.04: (1.5, 1.0)}
    bounds = []

    def train(run):
        if run.setting.curve == DENSE:
            return curve_of(1.0)
        bounds.append(run.max_cost)
        return [Point(10, *ends[run.setting.knobs["ratio"]])]

    assert outcome_of("compensated", {"ratio": 0.01}, 1.0, TASK, [0], train).setting.knobs == {"ratio": 0.02}
    assert bounds == [None, 9.0, 9.0, 9.0, 5.0, None]


def test_run_stops_at_its_target_at_its_cost_and_on_divergence():
    run = replace(RUN, max_cost=5.0)
    assert [run.stops_at(Point(1, loss, 1)) for loss in (1.1, 1.0, math.nan)] == [False, True, True]
    assert [run.is_beaten_at(5.0), run.is_beaten_at(5.1), RUN.is_beaten_at(1e9)] == [False, True, False]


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
    before = experiment_in(folder)
    key = Experiment.key("1gbit", "DDP", RUN.setting)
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
    outcomes["compensated"] = replace(outcomes["compensated"], curves=[curve_of(1.0), curve_of(2.0, 1.4)])
    seconds = {"hpc_fl DiLoCo + chunks": 1.0, "hpc_fl compensated": 0.1, "DDP + PowerSGD": 0.5, FREE: 0.1}
    timings = {name: Timing(2, 3.0, seconds.get(name, 10.0), 10**6, 99) for name in METHODS}
    del timings["Horovod fp16"]
    return Link("minilm", "100mbit", outcomes, timings)


def test_time_to_target_includes_the_first_steps_and_records_show_wins_and_losses(link):
    assert link.fastest() == ("hpc_fl DiLoCo + chunks", 3.0 + 28 * 1.0)
    verdicts = {(r.yardstick, r.bar): r.holds for r in link.records() if r.bar}
    assert verdicts[HOROVOD_FP32, 1 / 8] is True
    assert verdicts["DDP + PowerSGD", 0.75] is verdicts[FREE, 1.35] is False
    assert {r.bar for r in replace(link, workload="decoder").records() if r.yardstick == FREE} == {None, 1.7}
    assert verdicts["Horovod fp16 (not installed)", 1.0] is None


def test_the_default_must_reach_the_target_before_both_hooks_at_1_gbit(link):
    timings = {name: link.timings[name] for name in DEFAULT_AND_PEERS}
    timings[OUR_DEFAULT] = Timing(2, 3.0, 1.0, 10**6, 99)
    fast = replace(link, rate="1gbit", timings=timings, methods=DEFAULT_AND_PEERS)
    assert {r.yardstick: r.holds for r in fast.records() if r.bar} == {BF16: True, POWERSGD: False}
    assert len(table([fast]).splitlines()) == 2 + len(DEFAULT_AND_PEERS)
    missed = replace(fast, outcomes={**link.outcomes, DEFAULT: link.outcomes["compensated"]})
    assert [r.holds for r in missed.records() if r.bar] == [False, False]


def test_known_settings_are_trained_without_a_search(folder):
    experiment = replace(experiment_in(folder), searches=False)
    runs = []
    for name in experiment.curve_names:
        experiment.tune(name, lambda run: runs.append(run) or curve_of(1.0))
    assert {run.split for run in runs} == {"held_out"}
    assert {str(run.setting) for run in runs} == {"lr 0.00015", "rank 2, lr 0.00015"}
    assert {METHODS[name].curve for name in DEFAULT_AND_PEERS} == set(experiment.curve_names)


def test_a_peer_that_misses_the_target_counts_with_the_time_that_it_has_used(link):
    outcomes = {**link.outcomes, "local_sgd": link.outcomes["compensated"]}
    [record] = (r for r in replace(link, outcomes=outcomes).records() if "local SGD (not" in r.yardstick)
    assert (record.yardstick_seconds, record.holds) == (3.0 + 13 * 10.0, True)


def test_methods_are_timed_in_turns_and_get_their_medians():
    calls = []
    seconds = iter([1.0, 20.0, 9.0, 40.0, 2.0, 30.0])

    def time_one(method, _setting):
        calls.append(method)
        return Timing(2, 3.0, next(seconds), 7, 99)

    keys = [Experiment.key("1gbit", method, Setting("dense", 1e-4)) for method in "ab"]
    assert time_in_turns(time_one, keys) == [Timing(2, 3.0, median, 7, 99) for median in (2.0, 30.0)]
    assert "".join(calls) == "ababab"


def test_one_missed_seed_is_reported_as_not_reached_with_the_best_loss(link):
    rows = {line.split("|")[1].strip(): line for line in table([link]).splitlines()}
    assert "1 of 2 seeds missed; best loss 1.200" in rows["hpc_fl compensated"]
    assert "not reached" in rows["hpc_fl compensated"]
    assert "not installed" in rows["Horovod fp16"]
    assert "31.0 s (9.1x)" in rows["hpc_fl DiLoCo + chunks"]
    assert curve_record("compensated", link.outcomes["compensated"]).holds is False


def test_figure_names_each_link_and_each_method_with_its_time(link, tmp_path):
    draw([replace(link, rate="1gbit"), link], "A title", tmp_path / "plot.svg")
    text = (tmp_path / "plot.svg").read_text()
    assert all(
        part in text for part in ("1 Gbit/s", "100 Mbit/s", "chunks: 31 s", "compensated: not reached")
    )


@pytest.mark.parametrize(
    ("given", "error", "message"),
    [
        ({"data": "absent"}, DataError, "apt-get install wordnet-base"),
        ({"steps": 1000}, DataError, "360 distinct definitions are too few"),
        ({"model": "."}, ModelError, "has no config.json"),
        ({"model": "/no/such/folder"}, ModelError, "is no folder and cannot be downloaded"),
        ({"results": "/dev/null/results"}, HpcFlError, "results: cannot create"),
        ({"stage": "plot"}, ConfigError, "expected any of curves, times"),
        ({"case": "all"}, ConfigError, "expected one of search, default"),
        ({"stage": ""}, ConfigError, "stage: got none"),
        ({"stage": "times"}, ConfigError, "Run stage=curves first"),
        ({"stage": "curves", "figure": "a.png"}, ConfigError, "needs step times"),
        ({"figure": "absent/a.png"}, ConfigError, "does not exist"),
        ({"seeds": "1,1"}, ConfigError, "distinct seeds"),
        ({"seeds": TUNING_SEED}, ConfigError, "which tunes"),
        ({"rates": ""}, ConfigError, "rates: got none"),
        ({"rates": "fast"}, ConfigError, "fast"),
        ({"task": "minilm,decoder"}, ConfigError, "expected one of minilm, decoder"),
        ({"task": "decoder", "tuning": 999}, DataError, "Choose one of at least"),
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
@pytest.mark.every_case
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
    dense, *others = found["decoder"]
    assert others == pytest.approx([dense] * len(others), rel=1e-4)
    uninterrupted, evaluated = found["losses"]
    assert uninterrupted == evaluated
    timing = Timing(*found["timing"])
    assert (timing.first_steps, timing.step_bytes) == (7, 1400 / 7)

    monkeypatch.setattr(time_to_loss, "run_worker", lambda *_, **__: pytest.fail("trained again"))
    records = [record for some in time_to_loss.run(options(tmp_path, stage="curves")) for record in some]
    assert [record.case.split()[0] for record in records] == list(CURVES)
