"""The recipe of docs/privacy/sites.md gives scikit-learn's coefficients of the pooled rows."""

import runpy
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from laws.site_tables import run_sites, write_table

TOOL = runpy.run_path(str(Path(__file__).parents[3] / "docs" / "tools" / "pooled_fit.py"))
NAMES = ["a", "b", "c", "d"]
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def tables() -> list[Any]:
    """Very unequal sites with correlated columns and a rare outcome, which the smallest site has often."""
    rng = np.random.default_rng(0)
    found = []
    for rows, shift, risk in ((901, 0.0, -4.0), (203, 0.5, -3.0), (37, -3.0, 0.5)):
        x = 0.9 * rng.normal(size=(rows, 1)) + 0.4 * rng.normal(size=(rows, 4)) + [0, 0, 0, shift]
        y = x @ [1.0, -0.5, 0.3, 0.0] + risk + rng.logistic(size=rows) > 0
        found.append(np.column_stack([(x * [1, 10, 100, 0.1] + 50).round(3), y]))
    return found


def in_one_process(tree: dict[str, Any], tables: list[Any], folder: Path) -> Any:
    """Train with all parties on one rank and without masks, which takes a tenth of the time."""
    for name, table in {**dict(enumerate(tables)), "test": tables[0][::2]}.items():
        write_table(folder / f"{name}.csv", dict(zip([*NAMES, "died"], table.T, strict=True)))
    own = tree.pop("data") | {"train": str(folder / "[0-9].csv"), "test": str(folder / "test.csv")}
    run_sites(folder, [own], **tree | {"exchange": {}})
    return TOOL["exported"](folder / "run0", NAMES)


def test_the_recipe_reproduces_the_pooled_coefficients(tables: list[Any], tmp_path: Path) -> None:
    found = in_one_process(TOOL["recipe"](), tables, tmp_path)
    np.testing.assert_allclose(found, TOOL["pooled"](tables), atol=0.03)


def test_fedavg_does_not_reproduce_them(tables: list[Any], tmp_path: Path) -> None:
    tree = TOOL["recipe"]() | TOOL["FEDAVG"] | {"training": {"epochs": 5}, "rounds": 10}
    assert np.abs(in_one_process(tree, tables, tmp_path) - TOOL["pooled"](tables)).max() > 0.1


def test_sites_with_masks_and_a_strict_policy_take_the_same_steps(tables: list[Any], tmp_path: Path) -> None:
    tree = TOOL["recipe"]() | {"rounds": 10}
    assert tree["exchange"] == {"secure": {}}
    (tmp_path / "sites").mkdir()
    found = TOOL["federated"](tree, tables, NAMES, tmp_path / "sites")
    np.testing.assert_allclose(found, in_one_process(tree, tables, tmp_path), atol=1e-4)
