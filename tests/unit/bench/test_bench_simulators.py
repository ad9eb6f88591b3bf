"""The comparison with other simulators, without running them."""

from pathlib import Path

import pytest

import hpc_fl
from hpc_fl.bench import simulators
from hpc_fl.bench.simulators.in_hpc_fl import SETTINGS
from hpc_fl.errors import ConfigError


def test_the_benchmark_runs_the_shipped_recipe():
    recipe = hpc_fl.load_config(Path(__file__).parents[3] / "configs/papers/fedavg_mnist.yaml")
    keys = {*SETTINGS, "strategy", "exchange"}
    assert hpc_fl.make_config(SETTINGS).model_dump(include=keys) == recipe.model_dump(include=keys)


def test_the_targets_are_the_fastest_peer_and_flowers_least_memory():
    runs = {("hpc_fl", 1, 2): (2, 2), ("pfl", 1, 2): (9, 1), ("pfl", 2, 1): (5, 1), ("flwr", 1, 2): (9, 3)}
    found = {one: [{"training": 1, "round": s, "memory": m, "accuracy": 9}] for one, (s, m) in runs.items()}
    verdicts = {one.case: (one.yardstick_seconds, one.holds) for one in simulators.compare(found) if one.bar}
    assert verdicts == {"training": (1, False), "round": (5, False), "memory": (3, True)}


def test_a_missing_peer_names_its_installer(tmp_path):
    with pytest.raises(ConfigError, match=r"install_baseline\.sh flwr"):
        next(simulators.run({"flwr": str(tmp_path)}))
