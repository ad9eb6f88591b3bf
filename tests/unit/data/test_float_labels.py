"""Class labels that are stored as floats are refused for their dtype, in every loader."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.errors import HpcFlError

Y = np.arange(24) % 3
X = np.eye(3, 4, dtype=np.float32)[Y]
LOADERS = {
    "arrays": lambda y: hpc_fl.from_arrays("mine", X, y, X, y),
    "column": lambda y: hpc_fl.from_arrays("mine", X, y[:, None], X, y[:, None]),
    "tensors": lambda y: hpc_fl.from_torch(*[TensorDataset(torch.tensor(X), torch.tensor(y))] * 2),
    "samples": lambda y: hpc_fl.from_torch(*[list(zip(X, y, strict=True))] * 2),
    "parties": lambda y: {"a": (X, y, X, y), "b": (X, y, X, y)},
}


def train(folder, dataset, outputs=3, loss="auto", **settings):
    settings |= {"rounds": 1, "parties": 2, "training": {"executor": "loop", "loss": loss}}
    config = hpc_fl.make_config(settings | {"telemetry": {"progress": False, "report": False}})
    return hpc_fl.train(config, model=lambda: nn.Linear(4, outputs), dataset=dataset, run_dir=folder)


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"partition": "shuffle"},
        {"partition": "shuffle", "loss": "cross_entropy"},
        {"partition": "shuffle", "loss": "torch.nn.functional:cross_entropy"},
    ],
    ids=["partition", "outputs", "named loss", "own loss"],
)
@pytest.mark.parametrize(
    ("loader", "dtype"),
    [
        ("arrays", "float16"),
        ("column", "float64"),
        ("tensors", "float64"),
        ("samples", "float32"),
        ("parties", "float64"),
    ],
)
def test_the_error_names_the_dtype(tmp_path, loader, dtype, settings):
    if loader == "parties":
        settings = {key: value for key, value in settings.items() if key != "partition"}
    with pytest.raises(HpcFlError, match=f"targets are {dtype}.*as int64"):
        train(tmp_path, LOADERS[loader](Y.astype(dtype)), **settings)


def test_whole_floats_still_train_a_regression(tmp_path):
    assert train(tmp_path, LOADERS["arrays"](Y.astype(float)), 1, partition="shuffle").accuracy is None
