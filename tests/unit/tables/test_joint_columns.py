"""What sites learn of each other's columns, and the cost of wide tables and of many categories."""

import tracemalloc
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from laws.site_tables import fitted, run_sites, write_table

import hpc_fl.tables
from hpc_fl.comm.threads.hub import Hub
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.privacy.statistics import statistics_sum
from hpc_fl.tables.preprocessing import preprocessor as preprocessing
from hpc_fl.tables.preprocessing.anonymous_union import Sites
from hpc_fl.tables.readers.raw import RawColumn, RawTable


@pytest.mark.parametrize(("ranks", "items"), [(2, 0), (2, 1), (3, 7), (4, 23), (3, 901)])
def test_the_union_has_every_item_with_its_count(ranks: int, items: int) -> None:
    rng = np.random.default_rng(items)
    pool = [(number, "é " * int(rng.geometric(0.2))) for number in range(items)]
    own = [[one for one in pool for _ in range(rng.integers(3))] for _ in range(ranks - 1)] + [[]]
    found = run_ranks(ranks, lambda t: Sites(statistics_sum(t, secure=False)).union(own[t.rank]))
    assert found == [Counter(one for of in own for one in of)] * ranks


def test_a_union_that_cannot_be_decoded_is_tried_again_and_never_wrong() -> None:
    calls = []

    def damaged(values: Any) -> Any:
        calls.append(values.shape)
        return values + (len(calls) == 2)

    assert Sites(damaged).union([("a",), ("b",)]) == {("a",): 1, ("b",): 1}
    assert len(calls) == 3
    with pytest.raises(DataError, match="cannot be joined"):
        Sites(lambda values: values + (values.ndim == 2)).union([("a",)])


@pytest.mark.slow
def test_no_site_sends_its_classes_categories_or_statistics_unmasked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites: list[dict[str, Any]] = [{}]
    for site in range(3):
        rng = np.random.default_rng(site)
        table: dict[str, Any] = {
            "kg": rng.normal(70, 5, 41).round(1) if site != 1 else 70431 + np.arange(41.0) % 2 * 2,
            "ward": ["medical", "surgical", "QZXWARD" if site == 1 else "medical"] * 13 + ["medical"] * 2,
            "lab": [""] * 5 + ["86753.09" if site == 1 else "0"] + [""] * 35,
            "y": ["no", "yes"] * 20 + ["QZXCLASS" if site == 1 else "no"],
        } | ({"own": ["QZXOWN"] * 41} if site == 1 else {})
        sites.append({"train": str(write_table(tmp_path / f"{site}.csv", table))})
    sent = dict[int, list[bytes]]()
    put = Hub.put

    def record(self: Hub, key: Any, rank: int, message: Any) -> None:
        parts = message if isinstance(message, tuple) else (message,)
        sent.setdefault(rank, []).extend(one.tobytes() for one in parts if isinstance(one, np.ndarray))
        put(self, key, rank, message)

    monkeypatch.setattr(Hub, "put", record)
    lead, _, site, _ = run_sites(tmp_path, sites, exchange={"secure": {}})
    assert b'"ward"' in b"".join(sent[2])
    assert not [one for one in (b"QZXCLASS", b"QZXOWN", b"7.043e", b"86753") if one in b"".join(sent[2])]
    # Later, all sites send the same names of the model's inputs.
    assert len({b"".join(sent[rank]).count(b"QZXWARD") for rank in (1, 2, 3)}) == 1
    recipe = lead.parties.recipe
    assert recipe == site.parties.recipe
    assert recipe is not None
    assert recipe.target.words == ("no", "yes", "QZXCLASS")
    assert recipe.columns == ("kg", "ward is medical", "ward is QZXWARD", "ward is surgical")
    assert "'lab': fewer than 5 people have a value" in str(recipe.remarks)
    assert "1: 'kg' has a mean of 7.043e+04" in str(site.parties.notes)
    assert "warnings about 'kg'" in str(lead.parties.notes)
    at_lead = b"".join(path.read_bytes() for path in (tmp_path / "run0").rglob("*") if path.is_file())
    assert not [one for one in (b"QZXOWN", b"7.043e", b"86753") if one in at_lead]


@pytest.mark.parametrize("prepare", ["auto", None])
def test_two_sites_are_refused_before_a_sum_shows_each_the_other(prepare: str | None, tmp_path: Path) -> None:
    tables = [{"a": np.arange(20) % 7 + site / 2, "y": np.arange(20) % 2} for site in range(2)]
    paths = [str(write_table(tmp_path / f"{site}.csv", table)) for site, table in enumerate(tables)]
    with pytest.raises(ConfigError, match="got 2 of the 3 sites"):
        run_sites(tmp_path, [{"train": path, "prepare": prepare} for path in paths], exchange={"secure": {}})
    logs = "".join(path.read_text() for path in tmp_path.rglob("sent/*"))
    assert "preprocessing need" in logs
    assert "column statistics" not in logs


def wide(columns: int, task: Any) -> hpc_fl.tables.RawSiteTables:
    rng = np.random.default_rng(0)
    features = tuple(RawColumn(f"g{i}", "number", rng.normal(size=21)) for i in range(columns))
    table = RawTable(features, RawColumn("y", "number", np.arange(21.0) % 2))
    return hpc_fl.tables.RawSiteTables("site", {"site": table}, task=task)


@pytest.mark.slow
def test_the_memory_of_preprocessing_is_linear_in_the_columns() -> None:
    def peak(columns: int) -> int:
        tables = wide(columns, "regression")
        tracemalloc.start()
        try:
            assert len(tables.alone()[1].columns) == columns
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(1200) < 5 * peak(300)


def test_a_column_with_too_many_categories_is_rejected_before_it_is_encoded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = 5 * 3700
    table = {"drug": [f"x{row % 3700}" for row in range(rows)], "y": np.arange(rows) % 2}
    monkeypatch.setattr(preprocessing.Feature, "encode", None)
    with pytest.raises(DataError, match=r"'drug' has 3,700 categories, and the limit .* 3,627.*data.exclude"):
        fitted(tmp_path, table, categorical=["drug"])


def test_a_sites_sums_give_the_moments_of_its_training_rows():
    tables = wide(3, "classification")
    _, recipe = tables.alone()
    training_rows, _ = tables.sides["site"]
    values = np.stack([column.values[training_rows] for column in tables.tables["site"].features])
    counts, sums = tables.sums(recipe, centred=False)[:3].T
    _, squares = tables.sums(recipe, centred=True)[:3].T
    np.testing.assert_allclose(sums / counts, values.mean(1))
    np.testing.assert_allclose(squares / counts, values.var(1))
