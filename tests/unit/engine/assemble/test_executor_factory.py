"""A named executor is the one that runs, or the run is refused."""

import pytest

import hpc_fl
from hpc_fl.comm.threads.transport import solo
from hpc_fl.engine.assemble.training.executor import choose_executor
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError

SETTINGS = {
    "parties": 2,
    "data": {"name": "synthetic", "samples": 40, "shape": [6], "classes": 2, "test_samples": 8},
    "model": "logistic",
    "partition": "shuffle",
    "device": "cpu",
    "telemetry": {"progress": False, "tensorboard": False, "report": False},
}


@pytest.mark.parametrize("name", ["vmap", "hogwild"])
def test_a_vertical_run_refuses_an_executor_that_it_would_not_use(name, tmp_path):
    vertical = {"partition": "vertical", "model": "towers", "training": {"executor": name}}
    with pytest.raises(ConfigError, match=r"training\.executor"):
        hpc_fl.train(hpc_fl.make_config(SETTINGS | vertical), transport=solo(), run_dir=tmp_path)


@pytest.mark.parametrize("name", ["loop", "hogwild"])
def test_the_named_executor_is_built(name, tmp_path):
    config = hpc_fl.make_config(SETTINGS | {"training": {"executor": name}})
    assert Session(config, solo(), run_dir=tmp_path).context.executor.name == name


def test_the_factory_refuses_an_executor_that_cannot_run_dp_sgd():
    config = hpc_fl.make_config(SETTINGS | {"training": {"dp": {"multiplier": 1.0}}})
    unchecked = config.model_copy(
        update={"training": config.training.model_copy(update={"executor": "vmap"})}
    )
    with pytest.raises(ConfigError, match="got 'vmap', but DP-SGD"):
        choose_executor(unchecked, None, None, None, solo(), sizes=[20, 20], expected=2, split=False)
