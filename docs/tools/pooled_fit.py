"""Compare the recipe of docs/privacy/sites.md, and FedAvg, with scikit-learn's fit of the pooled rows.

    python docs/tools/pooled_fit.py FOLDER

FOLDER holds the four files processed.*.data of the UCI Heart Disease data set.
"""

from __future__ import annotations

import csv
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import numpy as np
import yaml
from numpy.typing import NDArray
from sklearn.linear_model import LogisticRegression

import hpc_fl
from hpc_fl.checkpoint.model_file import find_checkpoint, read_model
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.engine.rundir import RunDir
from hpc_fl.sites.export.coefficients import write_coefficients
from hpc_fl.sites.policy import Policy

PAGE: Final = Path(__file__).parents[1] / "privacy" / "sites.md"
FEDAVG: Final = {"rounds": 50, "strategy": "fedavg", "training": {}}
"""The changes that turn the recipe into the default strategy."""
_COLUMNS: Final = (
    "age", "sex", "cp", "trestbps", "chol", "fbs", "restecg", "thalach", "exang", "oldpeak", "slope",
    "ca", "thal",
)  # fmt: skip
_FEATURES: Final = ("age", "sex", "trestbps", "chol", "restecg", "thalach", "oldpeak")


def recipe() -> dict[str, Any]:
    """Return the first configuration on the page."""
    tree: dict[str, Any] = yaml.safe_load(re.findall(r"```yaml\n(.*?)```", PAGE.read_text(), re.DOTALL)[0])
    return tree


def pooled(tables: Sequence[NDArray[Any]]) -> NDArray[Any]:
    """Return scikit-learn's unpenalised, standardised coefficients for the tables' last column."""
    rows = np.concatenate(tables)
    x = (rows[:, :-1] - rows[:, :-1].mean(0)) / rows[:, :-1].std(0)
    return np.array(LogisticRegression(C=np.inf, tol=1e-10, max_iter=10_000).fit(x, rows[:, -1]).coef_[0])


def federated(
    tree: Mapping[str, Any], tables: Sequence[NDArray[Any]], names: Sequence[str], folder: Path
) -> NDArray[Any]:
    """Train on all rows with a thread per site, under a strict policy, and return the coefficients."""
    header = ",".join([*names, tree["data"]["target"]])
    # With a shared test set, no row is held out. Its scores are not used.
    files = {f"site{number}": table for number, table in enumerate(tables)} | {"test": tables[0][::2]}
    for name, table in files.items():
        np.savetxt(folder / f"{name}.csv", table, "%.10g", ",", header=header, comments="")
    quiet = {"telemetry": {"progress": False, "tensorboard": False, "report": False}}
    policy = Policy(
        require_secure_aggregation=True, require_full_cohort=True, min_sites=3, min_people=20,
        min_category_count=10, files=(str(folder / "*.csv"),), functions=(), refuse_undeclared_messages=True,
    )  # fmt: skip

    def site(transport: Any) -> None:
        own = {"train": str(folder / f"site{transport.rank}.csv"), "test": str(folder / "test.csv")}
        config = hpc_fl.make_config({**tree, **quiet, "data": tree["data"] | own})
        hpc_fl.train(config, transport=transport, run_dir=folder / f"run{transport.rank}", policy=policy)

    run_ranks(len(tables), site, 600)
    return exported(folder / "run0", names)


def exported(run: Path, names: Sequence[str]) -> NDArray[Any]:
    """Return the standardised coefficients of these columns, as ``hpc-fl export`` writes them."""
    state = read_model(find_checkpoint(run, None))
    assert state is not None
    with write_coefficients(RunDir(run), state, run / "coefficients.csv").open() as file:
        found = {line["input"]: float(line["standardised"]) for line in csv.DictReader(file)}
    return np.array([found[name] for name in names])


def _complete_rows(path: Path) -> NDArray[Any]:
    rows = np.genfromtxt(path, delimiter=",")
    rows = np.column_stack([rows[:, [*map(_COLUMNS.index, _FEATURES)]], rows[:, -1] > 0])
    return np.array(rows[~np.isnan(rows).any(1)])


def main(data: Path) -> None:
    """Print the figures of benchmarks/reports/sites.md."""
    tables = [_complete_rows(path) for path in sorted(data.glob("processed.*.data"))]
    fits = {"scikit-learn": pooled(tables)}
    for name, tree in (("the recipe", recipe()), ("FedAvg", recipe() | FEDAVG)):
        with TemporaryDirectory() as folder:
            fits[name] = federated(tree, tables, _FEATURES, Path(folder))
    print(f"rows: {[len(table) for table in tables]}")
    print("| fit |", " | ".join(_FEATURES), "| largest difference |")
    for name, found in fits.items():
        difference = np.abs(found - fits["scikit-learn"]).max()
        print(f"| {name} |", " | ".join(f"{one:.3f}" for one in found), f"| {difference:.4f} |")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
