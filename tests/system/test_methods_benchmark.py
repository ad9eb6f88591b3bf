"""``benchmarks.methods`` at its smallest sizes, without Flower."""

import json

import pytest

from benchmarks import SUITE, methods
from benchmarks.methods.job import Job, Measurement, measure
from hpc_fl.bench import run_benchmark
from hpc_fl.errors import ConfigError


def quick_ratios(folder, *options):
    assert run_benchmark("methods", options, folder / "records.json", quick=True, suite=SUITE)
    _, *records = json.loads((folder / "records.json").read_text())
    return {record["case"]: record["ratio"] for record in records}


@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
def test_the_quick_benchmark_times_each_case_on_one_rank(tmp_path, monkeypatch):
    monkeypatch.setattr(methods, "run_worker", lambda work, *arguments, **_: work(*arguments))
    ratios = quick_ratios(tmp_path, "case=round,fixed,large", "methods=fedproto,fedper", "hidden=50")
    assert ratios["fedproto, 2 parties: a round"] > 0
    assert ratios["fedper: the fixed cost of a party"] > 0
    assert 0 < ratios["fedamp, large model: phase train"] < 1


@pytest.mark.slow
@pytest.mark.usefixtures("mpi", "forked")
def test_rank_0_grows_by_more_than_the_messages_that_it_keeps(tmp_path):
    assert quick_ratios(tmp_path, "case=memory")["the growth of rank 0's peak memory"] > 1


@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
@pytest.mark.parametrize("method", ["fedproto", "fedamp"])
def test_the_plain_loop_has_the_losses_of_train(method):
    # With one batch a party, the order of the samples does not matter.
    measured = measure(Job(method, parties=2, turns=2, steps=1, loop_threads=[1]))
    assert len(measured.rounds) == len(measured.losses) == 2
    assert measured.losses == pytest.approx(measured.loop_losses, abs=1e-5)


def test_the_median_turn_against_the_fastest_loop_has_the_target():
    measured = Measurement(1, rounds=[1.0, 3.0, 1.2], loop_rounds=[[3.0, 3.0, 3.0], [2.0, 4.0, 2.0]])
    middle, worst = methods.against_loop("a round", Job(loop_threads=[1, 2]), measured, 2, 0.65)
    assert (middle.yardstick, middle.ratio, middle.holds) == ("plain loop, 2 thr.", 0.6, True)
    assert (worst.ratio, worst.holds) == (0.75, None)


@pytest.mark.parametrize(
    ("options", "message"),
    [({"flwr": "missing"}, "install_baseline.sh flwr"), ({"ranks": "3"}, "ranks: got '3'")],
)
def test_a_wrong_option_is_refused_before_any_case_runs(options, message):
    with pytest.raises(ConfigError, match=message):
        next(methods.run(options))
