"""``benchmarks.pretrained``: its records, targets and input errors. tests/system runs its jobs."""

import json
from contextlib import nullcontext
from dataclasses import asdict
from importlib.util import find_spec
from types import SimpleNamespace

import pytest

from benchmarks import BENCHMARKS, pretrained
from benchmarks.pretrained import job as program
from benchmarks.pretrained.job import TINY, Job, Measurement, folder_bytes, token_rows
from hpc_fl.errors import ConfigError, DataError, HpcFlError, ModelError

pytestmark = pytest.mark.not_in_ci

MEASURED = Measurement(2.0, [30.0, 10.0, 20.0], 1.0, 5_000_000, 3_000_000, 4.0, 1000, "gloo", [9.0, 0.5, 0.4])
needs_transformers = pytest.mark.skipif(not find_spec("transformers"), reason="needs transformers")


@pytest.fixture
def fake_ranks(monkeypatch):
    """Return a function that replaces the jobs by ``answer(run, job)``, and returns their log."""

    def install(answer):
        started = []

        def run_program(program, name, where, **_):
            job = Job(**json.loads(program[-1]))
            started.append((program[-3], where, job.seed))
            return answer(name, job)._asdict()

        monkeypatch.setattr(pretrained, "run_program", run_program)
        return started

    monkeypatch.setattr(pretrained, "_with_checked_inputs", lambda job: job)
    monkeypatch.setattr(pretrained.netns, "unavailable_reason", lambda _: "")
    monkeypatch.setattr(pretrained, "NetLab", lambda hosts, rate, **_: nullcontext(f"{hosts} at {rate}"))
    return install


def records_of(**options):
    return [record for link_records in pretrained.run(options) for record in link_records]


def test_the_defaults_are_the_job_of_the_targets():
    options = BENCHMARKS["pretrained"].options
    defaults = {key: str(value) for key, value in asdict(Job()).items() if key != "seed"}
    assert {key: options[key][0] for key in defaults} == defaults


@pytest.mark.parametrize(("rounds", "typical"), [([9], 9), ([9, 2], 2), ([9, 2, 8], 2), ([9, 1, 7, 2, 8], 2)])
def test_the_typical_round_is_neither_the_first_nor_the_last_if_there_are_others(rounds, typical):
    assert pretrained.typical_round(MEASURED._replace(rounds=rounds)) == typical


def test_the_chosen_runs_take_turns_on_each_link(fake_ranks):
    started = fake_ranks(lambda *_: MEASURED)
    records_of(links="shared,1gbit", runs="loop,fourbit", seeds="3,5")
    assert started == [
        (run, where, seed) for where in (2, "2 at 1gbit") for seed in (3, 5) for run in ("loop", "fourbit")
    ]


def test_costs_are_medians_and_the_loss_is_a_mean_over_the_seeds(fake_ranks):
    def answer(run, job):
        if run == "loop":
            return MEASURED
        return MEASURED._replace(before=[3.0, 4.0, 50.0][job.seed], after=7.0, loss=[1.0, 2.0, 6.0][job.seed])

    fake_ranks(answer)
    records = records_of(links="shared", runs="loop,dense")
    assert {record.case: (record.seconds, record.yardstick_seconds, record.unit) for record in records} == {
        "shared, dense: before round 1": (4.0, 2.0, "s"),
        "shared, dense: a round": (10.0, 10.0, "s"),
        "shared, dense: the fastest round": (10.0, 10.0, "s"),
        "shared, dense: the slowest round": (30.0, 30.0, "s"),
        "shared, dense: after the last round": (7.0, 1.0, "s"),
        "shared, dense: the whole job": (71.0, 63.0, "s"),
        "shared, dense: peak memory": (5.0, 5.0, "MB"),
        "shared, dense: run folder": (3.0, 3.0, "MB"),
        "shared, dense: held-out loss": (3.0, 4.0, "nats"),
        "shared, dense: run folder, for a parameter": (3000.0, 12.0, "B"),
        "shared, loop: an allreduce by gloo": (0.5, None, "s"),
    }


def test_the_range_covers_all_rounds_of_all_seeds(fake_ranks):
    fake_ranks(lambda _, job: MEASURED._replace(rounds=[[9, 5, 6], [5, 6, 2], [4, 5, 6]][job.seed]))
    seconds = {record.case: record.seconds for record in records_of(links="shared", runs="dense")}
    assert seconds["shared, dense: the fastest round"] == 2
    assert seconds["shared, dense: the slowest round"] == 9


def test_the_loops_allreduce_is_compared_with_the_time_of_its_bytes_on_the_link(fake_ranks):
    # Each rank sends 4 MB, which take 0.32 s.
    fake_ranks(lambda *_: MEASURED._replace(parameters=1_000_000))
    record = records_of(links="100mbit", runs="loop")[-1]
    assert (record.case, record.yardstick) == ("100mbit, loop: an allreduce by gloo", "the link")
    assert record.ratio == pytest.approx(0.5 / 0.32)


@pytest.mark.parametrize(("fast", "slow"), [("MPI", "gloo"), ("gloo", "MPI")])
def test_the_trial_chooses_the_faster_allreduce_despite_a_slow_start_and_an_outlier(monkeypatch, fast, slow):
    durations = {fast: [50, 1, 50, 1], slow: [2, 2, 2, 2]}
    elapsed = []
    monkeypatch.setattr(program, "time", SimpleNamespace(perf_counter=lambda: sum(elapsed)))
    world = SimpleNamespace(Barrier=lambda: None, allgather=lambda seconds: [seconds])
    allreduces = {
        "MPI": lambda _: elapsed.append(durations["MPI"].pop(0)),
        "gloo": lambda _: elapsed.append(durations["gloo"].pop(0)),
    }
    assert program.fastest_allreduce(world, allreduces, 5) == fast


MEMORY_TARGETS = {"shared, dense: peak memory": 1.45, "shared, fourbit: peak memory": 1.6}
SHARED_TARGETS = {"shared, dense: a round": 1.05, **MEMORY_TARGETS}
SHORT_JOB_TARGETS = {"shared, dense: the whole job": 1.1, "shared, dense: run folder, for a parameter": 1.0}
GIGABIT_TARGETS = {"1000mbit, fourbit: a round": 0.95, "1000mbit, fourbit: peak memory": 1.6}
LOSS_TARGET = {"shared, fourbit: held-out loss": 1.005}


@pytest.mark.parametrize(
    ("options", "targets"),
    [
        ({"links": "shared"}, SHARED_TARGETS | SHORT_JOB_TARGETS),
        ({"links": "1000mbit", "runs": "loop,fourbit"}, GIGABIT_TARGETS),
        (
            {"links": "100mbit", "runs": "loop,fourbit"},
            {"100mbit, fourbit: a round": 0.45, "100mbit, fourbit: peak memory": 1.6},
        ),
        ({"links": "10mbit,none", "runs": "loop,no_feedback"}, {}),
        ({"links": "shared", "rounds": "10"}, SHARED_TARGETS | LOSS_TARGET),
        ({"links": "shared", "rounds": "10", "runs": "dense,fourbit"}, LOSS_TARGET),
        ({"links": "shared", "rounds": "9", "runs": "dense,fourbit"}, {}),
        ({"rounds": "4"}, {}),
        ({"rounds": "10", "steps": "4"}, {}),
        ({"rounds": "10", "model": "openai-community/gpt2"}, {}),
        ({"rounds": "10", "text": "mine.txt"}, {}),
    ],
)
def test_a_target_applies_only_to_the_job_that_it_was_set_for(fake_ranks, options, targets):
    fake_ranks(lambda *_: MEASURED)
    assert {record.case: record.bar for record in records_of(**options) if record.bar} == targets


@pytest.mark.parametrize(("loss", "holds"), [(4.019, True), (4.021, False), (float("nan"), False)])
def test_the_loss_with_four_bits_is_judged_against_the_dense_runs(fake_ranks, loss, holds):
    losses = {"loop": 9.0, "dense": 4.0, "fourbit": loss, "no_feedback": 4.5}
    fake_ranks(lambda run, _: MEASURED._replace(loss=losses[run]))
    *_, no_feedback, record = records_of(links="shared", rounds="10")
    assert (no_feedback.yardstick, no_feedback.ratio, no_feedback.bar) == ("dense", 4.5 / 4, None)
    assert (record.yardstick, record.holds) == ("dense", holds)


@pytest.mark.parametrize("run", ["loop", "dense"])
def test_a_run_on_its_own_has_values_and_no_ratios(fake_ranks, run):
    fake_ranks(lambda *_: MEASURED)
    records = records_of(links="shared", runs=run, rounds="6")
    assert (records[0].case, records[0].seconds) == (f"shared, {run}: before round 1", 2.0)
    assert {(record.yardstick_seconds, record.ratio, record.holds) for record in records} == {(None,) * 3}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"runs": "onebit"}, "expected any of loop, dense, fourbit"),
        ({"runs": ""}, "runs: got none"),
        ({"seeds": ""}, "seeds: got none"),
        ({"links": "fast"}, "links: got 'fast', expected shared or a rate"),
        ({"links": "shared,1gbit"}, "no virtual cluster for 1gbit: needs root. Or pass links=shared"),
    ],
)
def test_bad_options_fail_before_any_job(fake_ranks, monkeypatch, options, message):
    started = fake_ranks(lambda *_: MEASURED)
    monkeypatch.setattr(pretrained.netns, "unavailable_reason", lambda _: "needs root")
    with pytest.raises(ConfigError, match=message):
        records_of(**options)
    assert not started


def test_without_transformers_the_error_says_what_to_install(monkeypatch):
    monkeypatch.setattr(pretrained, "find_spec", lambda _: None)
    with pytest.raises(HpcFlError, match="pretrained needs the package transformers: pip install"):
        records_of(model=TINY, links="shared")


@pytest.mark.slow
@needs_transformers
@pytest.mark.parametrize(
    ("content", "message"),
    [(None, "cannot read"), (b"\xff\xfe", "as UTF-8"), (b"a" * 70, "has 2 rows of 32")],
)
def test_a_text_that_cannot_be_used_is_refused(tmp_path, content, message):
    if content is not None:
        (tmp_path / "text.txt").write_bytes(content)
    with pytest.raises(DataError, match=message):
        records_of(model=TINY, links="shared", text=str(tmp_path / "text.txt"))


@pytest.mark.slow
@needs_transformers
@pytest.mark.parametrize(
    ("config", "error", "message"),
    [
        ({"model_type": "vit"}, ModelError, "cannot be built as a causal language model"),
        ({"model_type": "gpt2", "n_positions": 16, "n_layer": 1}, ConfigError, "has only 16 positions"),
    ],
)
def test_a_model_that_does_not_fit_the_job_is_refused(tmp_path, config, error, message):
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "model.safetensors").touch()
    (tmp_path / "tokenizer.json").touch()
    with pytest.raises(error, match=message):
        records_of(model=str(tmp_path), links="shared")


def test_the_default_text_repeats_no_paragraph():
    paragraphs = bytes(token_rows(Job(model=TINY)).flatten().tolist()).split(b"\n")[:-1]
    assert len(set(paragraphs)) == len(paragraphs) > 1000


def test_a_file_with_several_names_counts_once_in_the_folder(tmp_path):
    (tmp_path / "inner").mkdir()
    (tmp_path / "inner" / "weights").write_bytes(bytes(100))
    (tmp_path / "hard").hardlink_to(tmp_path / "inner" / "weights")
    (tmp_path / "soft").symlink_to(tmp_path / "inner" / "weights")
    (tmp_path / "copy").write_bytes(bytes(100))
    assert folder_bytes(tmp_path) == 200
