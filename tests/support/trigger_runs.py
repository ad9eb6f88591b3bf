"""The runs in the archives' ``triggers/``, whose releases computed them differently, and the code they name.

To write a release's runs, put it and ``tests`` on ``PYTHONPATH``, and run this in the unpacked archive::

    mpirun -n 2 python -m support.trigger_runs COMMIT
"""

import json
import sys
from pathlib import Path

import numpy as np
import torch
from torch import nn

import hpc_fl
from hpc_fl import data
from hpc_fl.compression import OneBit

_HERE = "support.trigger_runs"


def frozen_norm():
    """Return a model whose backbone is frozen and in evaluation mode."""
    backbone = nn.Sequential(nn.Linear(30, 8), nn.BatchNorm1d(8)).requires_grad_(False).eval()
    return nn.Sequential(backbone, nn.Linear(8, 4), nn.Linear(4, 2))


def float64_model():
    return nn.Linear(6, 2).double()


def float64_data():
    x = np.random.default_rng(0).normal(size=(200, 6))
    y = (x[:, 0] + x[:, 1] > 0).astype(np.int64)
    return data.from_arrays("float64", x[:160], y[:160], x[160:], y[160:])


class UncalledNorm(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.BatchNorm1d(30), nn.Linear(30, 2))
        self.uncalled = nn.BatchNorm1d(3)

    def forward(self, x):
        return self.layers(x)


def local_sgd(model, batches, _context):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


class WithTeacher(nn.Module):
    """Has a frozen moving average of its layer, which ``forward`` reads and then updates."""

    def __init__(self):
        super().__init__()
        self.student = nn.Linear(30, 2)
        self.teacher = nn.Linear(30, 2, bias=False).requires_grad_(False)

    def forward(self, x):
        logits = self.student(x) + 0.1 * self.teacher(x)
        if self.training:
            self.teacher.weight.lerp_(self.student.weight.detach(), 0.01)
        return logits


class FreezesInForward(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(30, 16), nn.Linear(16, 2))

    def forward(self, x):
        self[0].requires_grad_(False)
        return super().forward(x)


class Annealed(nn.Module):
    """Counts its steps in an attribute, and keeps its last output in another."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(30, 2)
        self.steps = 0
        self.logits = torch.zeros(1, 2)

    def forward(self, x):
        if self.training:
            self.steps += 1
        self.logits = self.layer(x)
        return self.logits * min(1.0, 0.5 + self.steps / 40)


def float64_regressor():
    return nn.Linear(6, 1).double()


def float64_targets():
    x = np.random.default_rng(0).normal(size=(200, 6))
    y = x[:, 0] - x[:, 1] / 3
    return data.from_arrays("float64", x[:160], y[:160], x[160:], y[160:])


def _write_steep_table(path):
    """Write a table whose columns are so alike that today's default rate for it is lower."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(200, 1)) * rng.choice([-1, 1], 12) + rng.normal(size=(200, 12)) * 0.7
    header = ",".join([*"abcdefghijkl", "y"])
    np.savetxt(
        path, np.column_stack([x, x[:, 0] + x[:, 1] - x[:, 2]]), "%.2f", ",", header=header, comments=""
    )


def weighted_mean(outputs, y):
    weights = torch.tensor([1.0, 3.0])[y]
    return nn.functional.cross_entropy(outputs, y, reduction="none") * weights / weights.mean()


class OwnSigns(OneBit):
    """A user's codec, which inherits the declaration that it is coarse."""


def _training(optimizer="SGD", lr=0.02, momentum=None, **keys):
    options = {} if momentum is None else {"momentum": momentum}
    return {"steps": 3, "batch_size": 16, "optimizer": {"name": optimizer, "lr": lr, **options}, **keys}


_MLP = {"name": "mlp", "hidden": [8]}
_TOP_K = {"name": "topk", "ratio": 0.05}
_OWN_RATE = {"*bias": {"lr": 0.004}}
_DILOCO = {
    "model": _MLP,
    "strategy": "diloco",
    "training": _training("AdamW", 0.002, optimizer_groups=_OWN_RATE),
    "exchange": {"codec": "onebit"},
}

RUNS = {
    "ae29da1e/inner_state": {
        "strategy": "diloco",
        "training": _training("AdamW", 0.002),
        "exchange": {"codec": _TOP_K},
    },
    "0d6498c9/uncalled_norm": {
        "model": f"{_HERE}:UncalledNorm",
        "training": _training(local=f"{_HERE}:local_sgd"),
    },
    "d2424352/float64": {"data": f"{_HERE}:float64_data", "model": f"{_HERE}:float64_model"},
    "d2424352/frozen_norm": {
        "model": f"{_HERE}:frozen_norm",
        "training": _training(lr=0.1, personal=["2.*"]),
        "checkpoint": {"every": 4, "best": True},
    },
    "d2424352/unrotated_gossip": {
        "parties": 6,
        "model": _MLP,
        "exchange": {"topology": "ring", "codec": _TOP_K},
    },
    "90a5711e/teacher": {
        "model": f"{_HERE}:WithTeacher",
        "training": _training("Adafactor", 0.05, keep_optimizer=True, executor="loop"),
    },
    "90a5711e/weighted_loss": {
        "model": _MLP,
        "training": _training(loss=f"{_HERE}:weighted_mean"),
        "parallel": {"stages": 2},
    },
    "90a5711e/from_choco": {"strategy": "noloco", "exchange": {"topology": "ring", "codec": "onebit"}},
    "90a5711e/from_lookahead": {
        "training": _training(lr=0.002, momentum=0.5, steps=12, keep_optimizer=True),
        "exchange": {"topology": "ring", "codec": _TOP_K},
    },
    "90a5711e/periodic_gossip": {
        "training": _training(executor="vmap"),
        "exchange": {"topology": "one_peer_exponential", "codec": _TOP_K},
    },
    "90a5711e/numeric_answers": {
        "data": {"name": "text", "train": "triggers/sums.jsonl", "length": 8},
        "model": f"{_HERE}:next_byte",
        "training": _training(lr=1.0),
    },
    "a43dc5f4/own_codec": {"strategy": "fedavgm", "exchange": {"codec": f"{_HERE}:OwnSigns"}},
    "62ec239a/two_levels": {"model": _MLP, "exchange": {"codec": _TOP_K, "levels": 2}},
    "c0764dc9/diloco_adam": _DILOCO,
    "beeb00bd/diloco_adam": _DILOCO,
    "beeb00bd/signs": {
        "strategy": {"name": "fedavg", "lr": 0.02},
        "training": _training(optimizer_groups=_OWN_RATE),
        "exchange": {"codec": "signsgd"},
    },
    "47aaa50f/frozen_by_trial": {"model": f"{_HERE}:FreezesInForward"},
    "096ede1e/float64": {"data": f"{_HERE}:float64_targets", "model": f"{_HERE}:float64_regressor"},
    "096ede1e/attributes": {"model": f"{_HERE}:Annealed", "training": _training(executor="loop")},
    "096ede1e/table_rate": {
        "data": {"name": "files", "train": "triggers/steep.csv", "task": "regression"},
        "training": {"steps": 3, "batch_size": 16},
    },
}
"""By ``COMMIT/NAME``, the settings in which a run differs from ``_COMMON``."""

_COMMON = {
    "rounds": 4,
    "parties": 4,
    "data": "breast_cancer",
    "partition": "shuffle",
    "model": "logistic",
    "training": _training(),
    "telemetry": {"report": False, "tensorboard": False},
}


def next_byte():
    return nn.Sequential(nn.Embedding(256, 2), nn.Linear(2, 256))


def settings_of(key):
    """Return all settings of the run ``COMMIT/NAME``."""
    return _COMMON | RUNS[key]


def main(commit):
    Path("triggers").mkdir(exist_ok=True)
    for key, settings in RUNS.items():
        release, _, name = key.partition("/")
        if release != commit or Path("triggers", name, "model.safetensors").exists():
            continue
        if name == "numeric_answers":
            records = [json.dumps({"prompt": f"What is {n} + 1?", "completion": n + 1}) for n in range(60)]
            Path(settings["data"]["train"]).write_text("\n".join(records))
        if name == "table_rate" and not Path(settings["data"]["train"]).exists():
            _write_steep_table(settings["data"]["train"])
        hpc_fl.train(hpc_fl.make_config(settings_of(key)), run_dir=Path("triggers", name))


if __name__ == "__main__":
    main(sys.argv[1])
