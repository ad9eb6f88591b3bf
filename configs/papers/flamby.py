"""The data split and the initial model of FLamby's heart disease task.

The data are the UCI Heart Disease set (Janosi, Steinbrunn, Pfisterer, Detrano, 1988; CC BY 4.0).
"""

from pathlib import Path

import numpy as np
import torch
from sklearn.model_selection import train_test_split
from torch import nn

import hpc_fl
from hpc_fl.errors import DataError

HOSPITALS = "cleveland", "hungarian", "switzerland", "va"


def hospitals(root: str) -> "hpc_fl.data.Dataset":
    """Return the complete rows of the four hospitals, each standardised by its own training rows."""
    train, test = [], []
    for number, name in enumerate(HOSPITALS):
        x, sick = _read(Path(root, f"processed.{name}.data"))
        strata = sick if np.bincount(sick, minlength=2).min() > 2 else None
        sides = train_test_split(np.arange(len(x)), train_size=0.66, random_state=43, stratify=strata)
        x = (x - x[sides[0]].mean(0)) / (x[sides[0]].std(0, ddof=1) + 1e-9)
        for parts, rows in zip((train, test), sides, strict=True):
            parts.append((x[rows], sick[rows, None], np.full(len(rows), number)))
    (x, y, groups), (*tested, groups_test) = (
        map(np.concatenate, zip(*one, strict=True)) for one in (train, test)
    )
    return hpc_fl.from_arrays("heart", x, y, *tested, groups=groups, groups_test=groups_test)


def _read(path: Path) -> tuple[np.ndarray, np.ndarray]:
    if not path.is_file():
        raise DataError(f"{path} is missing: get it from https://archive.ics.uci.edu/dataset/45")
    # The three columns before the diagnosis are mostly missing.
    table = np.genfromtxt(path, delimiter=",", usecols=(*range(10), 13))
    table = table[~np.isnan(table).any(1)]
    chest_pain, ecg = table[:, [2]] == (2, 3, 4), table[:, [6]] == (1, 2)
    x = np.hstack([np.delete(table, (2, 6, 10), 1), chest_pain, ecg])
    return x.astype(np.float32), (table[:, 10] > 0).astype(np.int64)


def model(seed: int) -> nn.Module:
    """Return the logistic regression that torch draws from one of FLamby's seeds, 42 to 46."""
    torch.manual_seed(seed)
    return nn.Linear(13, 1)
