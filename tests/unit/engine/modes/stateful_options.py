"""The options that have state, packed into as few runs of each mode as the declarations allow."""

import numpy as np
import torch
from mode_probe import (
    BASE,
    FEATURES,
    PARTIES,
    SHARED,
    dataset,
    mode_settings,
    nested,
)
from option_examples import CLIP, TOP_K, example
from torch import nn

from hpc_fl import make_config
from hpc_fl.checkpoint import CheckpointStore
from hpc_fl.comm.threads.transport import solo
from hpc_fl.config.modes import Mode
from hpc_fl.errors import ConfigError

STRATEGIES = [
    "fedavgm",
    "fedadam",
    "diloco",
    "scaffold",
    "feddyn",
    "admm",
    "easgd",
    "ditto",
    "ensemble",
    "fedasync",
    "fedbuff",
    "sgp",
    "d2",
    "gradient_tracking",
    "quasi_global",
    "noloco",
]
STATEFUL = {
    **{name: {"strategy.name": name} for name in STRATEGIES},
    "fedasync": {"strategy": "fedasync"},
    "admm": {"strategy": "admm"},
    "diloco": {"strategy.name": "diloco", "strategy.momentum": 0.5, "training.optimizer.momentum": 0.5},
    "delay": {"strategy.delay": 1, "strategy.blend": 0.5},
    "residual": TOP_K | {"exchange.collective": "allgather"},
    "reduced": {"exchange.codec": "onebit"},
    "qsgd": {"exchange.codec": "qsgd"},
    "momentum": example("exchange.error_feedback.momentum"),
    "own_residual": example("exchange.error_feedback.local"),
    "own_elements": example("exchange.codec.personal"),
    "adaptive_clip": {"exchange.transforms": [{"name": "adaptive_clip", "norm": 0.01}]},
    "centred_clipping": {"exchange.aggregator": {"name": "centred_clipping", "radius": 0.01}},
    "lottery": example("training.prune=lottery"),
    "keep_optimizer": {"training.keep_optimizer": True, "training.optimizer.momentum": 0.5},
    "function": {
        "training.local": "support.local_functions:regression",
        "training.batches": "converted",
        "training.optimizer.momentum": 0.5,
    },
    "server": {
        "training.local": "support.local_functions:regression",
        "training.server": "support.local_functions:adds_momentum",
        "training.batches": "converted",
    },
    "personal": {"training.personal": ["*bias"]},
    "schedule": example("training.schedule"),
    "stragglers": example("training.stragglers"),
    "uniform": example("cohort=uniform"),
    "lazy": {"cohort.name": "lazy", "exchange.collective": "allgather"},
    "predicted": example("cohort=ornstein_uhlenbeck"),
    "push_pull": {"pace.push": 2, "pace.pull": 3},
    "secure": {"exchange.secure": {}, "exchange.codec": {"name": "randomk", "ratio": 0.5}},
}
NOISE = [CLIP, {"name": "noise", "multiplier": 1.0}]
PRIVATE = {
    "dp_sgd": {"training.dp.multiplier": 1.0},
    "poisson_dp_sgd": {"training.dp": {"multiplier": 1.0, "sampling": "poisson"}, "training.batch_size": 2},
    "noise": {"exchange.transforms": NOISE, "strategy.weighting": "equal"},
    "noise_by_deadline": {
        "exchange.transforms": NOISE,
        "strategy.weighting": "equal",
        "cohort": {"within": 600},
    },
}
REGRESSION = {"training.loss": "mse", "training.optimizer.lr": 0.05, "rounds": 3, "checkpoint.every": 2}
TIMED_BY_THE_MACHINE = (Mode.DEADLINE, Mode.LATE_NEXT, Mode.ASYNCHRONOUS, Mode.SSP)


def is_valid(mode, settings):
    try:
        return make_config(nested(BASE, mode_settings(mode), REGRESSION, settings)).mode is mode
    except ConfigError:
        return False


def bundles(mode):
    """Yield (names, settings) such that every stateful option of the mode is in one bundle."""
    left = [name for name, settings in STATEFUL.items() if is_valid(mode, settings)]
    while left:
        names = []
        settings = {}
        for name in left:
            components = {key.removesuffix(".name") for key in STATEFUL[name]}
            free = not components & {key.removesuffix(".name") for key in settings}
            if free and is_valid(mode, settings | STATEFUL[name]):
                names.append(name)
                settings |= STATEFUL[name]
        left = [name for name in left if name not in names]
        yield names, settings
    yield from (([name], settings) for name, settings in PRIVATE.items() if is_valid(mode, settings))


def task(mode):
    x = np.random.default_rng(0).normal(size=(SHARED, FEATURES)).astype(np.float32) / 4

    def model():
        if mode is Mode.VERTICAL:
            return nn.Linear(FEATURES, 1)
        return nn.Sequential(nn.Linear(FEATURES, 3), nn.Linear(3, 1))

    return {"data": dataset(x, x[:, 0] + np.arange(SHARED) // PARTIES), "model": model}


def tensors_of(snapshot):
    """Copy a snapshot's shared tensors by name, and its parties' tensors by (party, name)."""
    snapshot = snapshot.materialized()
    tensors = dict(snapshot.tensors)
    for party, state in snapshot.parties.items():
        tensors |= {(party, name): tensor for name, tensor in state.items()}
    return {key: tensor.clone() for key, tensor in tensors.items()}


def checkpoint_tensors(folder):
    """Return every tensor of the newest checkpoint of a run."""
    return tensors_of(CheckpointStore(folder / "checkpoints", keep=3).read(solo(), range(PARTIES)))


def assert_same_tensors(actual, expected):
    assert actual.keys() == expected.keys()
    assert not [key for key, tensor in expected.items() if not torch.equal(actual[key], tensor)]
