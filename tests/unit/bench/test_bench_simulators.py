"""The comparison with other simulators, without running them."""

from pathlib import Path

import pytest

import hpc_fl
from benchmarks import simulators
from benchmarks.simulators import jobs, standard
from benchmarks.simulators.in_hpc_fl import SETTINGS
from benchmarks.simulators.recipe import Run
from hpc_fl.engine.assemble import make_dataset, make_partition
from hpc_fl.engine.plan.cohort import make_cohort
from hpc_fl.errors import ConfigError

pytestmark = pytest.mark.not_in_ci


@pytest.mark.every_case
def test_the_benchmark_runs_the_shipped_recipe():
    recipe = hpc_fl.load_config(Path(__file__).parents[3] / "configs/papers/fedavg_mnist.yaml")
    keys = {*SETTINGS, "strategy", "exchange"}
    assert hpc_fl.make_config(SETTINGS).model_dump(include=keys) == recipe.model_dump(include=keys)


def test_the_targets_are_the_fastest_peer_and_flowers_least_memory():
    runs = {("hpc_fl", 1, 2): (2, 2), ("pfl", 1, 2): (9, 1), ("pfl", 2, 1): (5, 1), ("flwr", 1, 2): (9, 3)}
    found = {
        simulators.Setting(*setting): [{"training": 1, "round": seconds, "memory": memory, "accuracy": 9}]
        for setting, (seconds, memory) in runs.items()
    }
    verdicts = {one.case: (one.yardstick_seconds, one.holds) for one in simulators.compare(found) if one.bar}
    assert verdicts == {"training": (1, False), "round": (5, False), "memory": (3, True)}


def test_a_missing_peer_names_its_installer(tmp_path):
    with pytest.raises(ConfigError, match=r"install_baseline\.sh flwr"):
        next(simulators.run({"flwr": str(tmp_path)}))


def test_the_peers_get_the_cohorts_and_the_samples_of_hpc_fl():
    run = Run(rounds=3, name="device")
    config = hpc_fl.make_config(jobs.settings("device", 3))
    dataset = make_dataset(config)
    partition = make_partition(config, dataset)
    assert run.cohorts() == list(map(make_cohort(config, partition.sizes), range(3)))
    assert run.party(77)[0].tolist() == dataset.train.rows(partition.rows[77])[0].tolist()


@pytest.mark.parametrize(("job", "holds"), [("emnist", False), ("device", True)])
def test_a_standard_jobs_target_is_pfls_fastest_setting(job, holds):
    seconds = {"hpc_fl": 0.88, "flwr": 0.5, "pfl, a": 2.0, "pfl, b": 1.0}
    assert [one.holds for one in standard.against_peers(job, seconds, 2)] == [None, None, holds]


def test_an_unbalanced_round_misses_its_target():
    run = Run(rounds=2, name="cifar")  # 50 parties of 50 samples
    assert [standard.balance(run, [[most], [2500 - most]]).holds for most in (1300, 1350)] == [True, False]


@pytest.mark.parametrize(
    ("seconds", "holds"), [(1.1, [True, True]), (1.2, [False, False]), (0.8, [False, True])]
)
def test_scaling_checks_the_prediction_both_ways_and_the_efficiency(seconds, holds):
    records = list(standard.scaling_point({1: 16.0, 16: seconds}, 16, predicted=1.0))
    assert [one.holds for one in records if one.bar] == holds
    assert all("sleeps" in one.case for one in records)
