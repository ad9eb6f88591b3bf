"""Warnings about undeclared codes, leakage and tables that differ, and their absence on clean tables."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from laws.site_tables import fitted, run_sites, write_table

import hpc_fl.tables
from hpc_fl import data
from hpc_fl.tables.checks.site_comparison import numeric_warnings

ROWS = 101


def clean(seed: int, rows: int = ROWS) -> dict[str, Any]:
    """A clinical table without faults, whose site has its own age, case mix and outcome rate."""
    rng = np.random.default_rng(seed)
    age = rng.normal(rng.uniform(55, 70), 12, rows).round().clip(18, 104)
    y = rng.random(rows) < 1 / (1 + np.exp(rng.uniform(0, 2) - (age - 60) / 15))
    y[:2] = False, True
    return {
        "age": age,
        "sex": rng.integers(2, size=rows),
        "rare": (rng.random(rows) < 0.01) * 1,
        "stage": rng.integers(1, 5, rows),
        "change": rng.integers(-1, 2, rows),
        "visits": rng.poisson(3, rows),
        "oxygen": (100 - rng.poisson(3, rows)),
        "cost": rng.lognormal(5.5, 1, rows).round(),
        "dose": np.where(rng.random(rows) < 0.5, 0, rng.exponential(20, rows).round(1)),
        "lactate": np.where(rng.random(rows) < 0.5 - 0.2 * y, "", rng.gamma(2, 1, rows).round(1).astype(str)),
        "ward": rng.choice(["medical", "surgical", "other"], rows, p=[0.5, 0.4, 0.1]),
        "y": y * 1,
    }


def warnings_of(folder: Path, *tables: dict[str, Any], **options: Any) -> list[str]:
    return [note for note in fitted(folder, *tables, **options)[0].notes if note.startswith("warning")]


@pytest.mark.parametrize("seed", range(8))
def test_clean_tables_get_no_warning(seed: int, tmp_path: Path) -> None:
    tables = [clean(10 * seed + site, rows) for site, rows in enumerate((23, 150, 701))]
    assert warnings_of(tmp_path, *tables) == []


def test_thousands_of_clean_columns_get_no_warning() -> None:
    rng = np.random.default_rng(0)

    def table(rows: int) -> tuple[Any, Any]:
        parts = (
            rng.poisson(2, (rows, 1500)),
            rng.binomial(2, 0.4, (rows, 1500)),
            rng.normal(size=(rows, 1500)),
        )
        return np.hstack(parts), rng.integers(2, size=rows)

    assert numeric_warnings([f"g{i}" for i in range(4500)], {"a": table(12), "b": table(41)}, "y") == []


@pytest.mark.parametrize(
    ("column", "code", "rows"),
    [
        ("age", 999, 1), ("age", 999, 60), ("age", 9999, 9), ("age", -9, 1), ("age", -99, 9), ("age", -1, 2),
        ("age", 0, 9), ("sex", 9, 4), ("stage", 99, 1), ("cost", 999, 15), ("change", -9, 5), ("y", 9, 5),
    ],
)  # fmt: skip
def test_a_missing_value_code_gets_a_warning_until_it_is_declared(
    column: str, code: int, rows: int, tmp_path: Path
) -> None:
    table = clean(1)
    table[column][-rows:] = code
    (warning,) = warnings_of(tmp_path, table)
    assert f"{column!r} has {code} apart" in warning
    assert "data.missing" in warning
    assert warnings_of(tmp_path, table, missing={column: [code]}) == []


def test_a_code_in_the_target_gets_a_warning_although_it_counts_as_negative(tmp_path: Path) -> None:
    table = clean(1)
    table["y"][-3:] = 999
    assert "'y' has 999 apart" in str(warnings_of(tmp_path, table, positive=1))


@pytest.mark.parametrize(
    ("column", "change", "said"),
    [
        ("age", lambda one: 0 * one, "1: 'age' is always 0, and varies elsewhere"),
        ("age", lambda one: 0 * one + 62, "1: 'age' is always 62"),
        ("sex", lambda one: 0 * one + 1, "1: 'sex' is always 1"),
        ("ward", lambda one: ["medical"] * len(one), "1: 'ward' is always medical"),
        ("age", lambda one: 0 * one - 9, "1: 'age' is missing in every row"),
        ("sex", lambda one: one + 1, "1: 'sex' is coded 1 to 2, and 0 to 1 in another table"),
        ("stage", lambda one: one - 1, "1: 'stage' is coded 0 to 3, and 1 to 4 in another table"),
        ("y", lambda one: one + 1, "1: 'y' is coded 1 to 2"),
        ("age", lambda one: one * 12, "1: 'age' has a mean of"),
        ("ward", lambda one: np.char.replace(one, "surgical", "surgery"), "has surgery where other tables"),
    ],
)
def test_a_table_that_differs_from_the_others_gets_a_warning(
    column: str, change: Any, said: str, tmp_path: Path
) -> None:
    tables = [clean(site) for site in range(3)]
    tables[1][column] = change(tables[1][column])
    assert said in "\n".join(warnings_of(tmp_path, *tables, missing=[-9]))


def test_shifted_target_codes_get_a_warning_under_one_positive_value(tmp_path: Path) -> None:
    tables = [clean(0), clean(1)]
    tables[1]["y"] += 1
    assert "'y' is coded 1 to 2" in str(warnings_of(tmp_path, *tables, positive=1))


@pytest.mark.parametrize(
    ("values", "share"), [(["heart", "cancer"], 1.0), ([3, 17, 40], 1.0), ([3, 17], 0.6)]
)
@pytest.mark.parametrize("filled_for", [0, 1])
def test_a_column_whose_emptiness_gives_the_outcome_away_gets_a_warning(
    values: list[Any], share: float, filled_for: int, tmp_path: Path
) -> None:
    rng = np.random.default_rng(0)
    y = np.arange(ROWS) % 2
    filled = (y == filled_for) & (rng.random(ROWS) < share)
    table = clean(2) | {"y": y, "cause": np.where(filled, rng.choice(values, ROWS).astype(str), "")}
    assert "'cause' gives 'y' away by being empty or not" in str(warnings_of(tmp_path, table))
    assert warnings_of(tmp_path, table, exclude=["cause"]) == []


def test_tables_of_numbers_are_compared_between_sites(tmp_path: Path) -> None:
    tables = [{name: clean(site)[name] for name in ("sex", "stage", "y")} for site in range(3)]
    tables[1]["sex"] += 1
    tables[2]["stage"][:3] = -9
    paths = [str(write_table(tmp_path / f"{site}.csv", table)) for site, table in enumerate(tables)]
    assert "'stage' has -9 apart" in str(data.notes_of(hpc_fl.tables.files(paths[2], prepare=None)))
    sessions = run_sites(tmp_path, [{}, *({"train": path} for path in paths)], exchange={"secure": {}})
    lead, _, shifted, _ = ("\n".join(one.parties.notes) for one in sessions)
    assert sessions[0].parties.recipe.plain
    assert "1: 'sex' is coded 1 to 2" in shifted
    assert "warnings about 'sex', 'stage'" in lead
    assert "coded" not in lead
