"""Ranks that hold different data under one partition stop, and say what differs between which."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from laws.training_laws import config

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.data import Dataset, from_arrays
from hpc_fl.data.source import Array
from hpc_fl.engine.session import Session
from hpc_fl.errors import DataError

RNG = np.random.default_rng(0)
X = RNG.normal(size=(60, 4)).astype(np.float32)
Y = np.sort(np.arange(60) % 3)
Z = RNG.normal(size=60)


def dataset(x: Array = X, y: Array = Y, groups: Array | None = None) -> Dataset:
    return from_arrays("sites", x, y, x[:20], y[:20], groups=groups)


def start(folder: Path, make: Callable[[int], Dataset], ranks: int = 3) -> None:
    def one(transport: Transport) -> None:
        Session(config(), transport, dataset=lambda: make(transport.rank), run_dir=folder)

    run_ranks(ranks, one)


@pytest.mark.parametrize(
    ("theirs", "says"),
    [
        ({"x": X[:50], "y": Y[:50]}, r"training samples: 60 at rank 0, 50 at rank 2"),
        ({"x": X[:, :2]}, r"shape of x: \(4\) at rank 0, \(2\) at rank 2"),
        ({"x": np.arange(240).reshape(60, 4)}, r"type of x: float32 at rank 0, int64 at rank 2"),
        ({"y": Y + 1}, r"classes: 3 at rank 0, 4 at rank 2"),
        ({"y": Y[::-1].copy()}, r"checksum of the training labels: \w+ at rank 0, \w+ at rank 2"),
        ({"x": X[::-1].copy()}, "mean squares of x"),
        ({"groups": np.arange(60)}, r"training groups: none at rank 0, \w+ at rank 2"),
        ({"y": Z}, "classes: 3 at rank 0, None at rank 2"),
    ],
    ids=["size", "shape", "type", "classes", "labels", "features", "groups", "regression"],
)
def test_ranks_with_other_data_stop(tmp_path: Path, theirs: dict[str, Any], says: str) -> None:
    with pytest.raises(DataError, match=says) as caught:
        start(tmp_path / "run", lambda rank: dataset(**(theirs if rank == 2 else {})))
    assert "data.local=true" in str(caught.value)
    assert not (tmp_path / "run").exists()


def test_other_targets_of_a_regression_are_noticed(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="mean squares of y"):
        start(tmp_path / "run", lambda rank: dataset(y=Z if rank else -2 * Z), ranks=2)


def test_rounding_differences_between_ranks_are_tolerated(tmp_path: Path) -> None:
    """Machines of two kinds standardise the same table a little differently."""
    start(tmp_path / "run", lambda rank: dataset(x=X * np.float32(1 + 1e-6 * rank)))
