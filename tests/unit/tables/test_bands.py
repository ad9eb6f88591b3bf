"""Cells that differ in a comparison sign or a range are distinct categories, except among measurements."""

import json

import numpy as np
import pytest

import hpc_fl.tables
from hpc_fl.tables.file_reader import FirstReading


def write(path, cells, labels=("no", "yes")):
    lines = [f"{30 + 7 * i % 50};{cells[i % len(cells)]};{labels[i % len(labels)]}" for i in range(120)]
    path.write_text("\n".join(["age;a;y", *lines]) + "\n")


def read(folder, recipe=None, **options):
    began = recipe and FirstReading(recipe)
    tables = hpc_fl.tables.files(
        str(folder / "site*.csv"), prepare="auto", decimal=".", began=began, **options
    ).unprepared()
    return tables.alone() if recipe is None else (tables.prepared(recipe), recipe)


def arrays(source):
    return source.rows(np.arange(len(source)))


BANDS = [
    ("<=50K", ">50K"),
    ("<65", ">=65"),
    ("≤5", "5", "≥5"),
    ("0", "1", "2", ">2"),
    ("<18", ">65"),
    ("<5 kg", "5 kg", "6 kg"),
    (*("1", "2", "3") * 7, "4-6"),
    (*("1", "2", "3") * 7, "3+"),
]


@pytest.mark.parametrize("cells", BANDS)
def test_bands_are_distinct_classes_and_categories(tmp_path, cells):
    write(tmp_path / "site.csv", cells, cells)
    _, recipe = read(tmp_path, holdout=0.0)
    assert {*recipe.target.words} == {*recipe.features[1].words} == {*cells}


def test_a_band_can_be_the_positive_outcome(tmp_path):
    write(tmp_path / "site.csv", [1, 2], ["<=50K", ">50K"])
    made, _ = read(tmp_path, holdout=0.0, positive="<=50K")
    assert arrays(made.parties["site"].train)[1][:4].tolist() == [1, 0, 1, 0]


def test_limits_are_numbers_among_another_sites_measurements_and_in_a_regression(tmp_path):
    write(tmp_path / "site1.csv", ["<5", "5", "6"], ["<5", "5", "8"])
    write(tmp_path / "site2.csv", ["<5", *range(5, 40)], [6, 7])
    write(tmp_path / "test.csv", ["<5", ">5"], ["<5", "7"])
    options = {"task": "regression", "test": str(tmp_path / "test.csv")}
    made, recipe = read(tmp_path, **options)
    assert (recipe.features[1].kind, recipe.target.kind) == ("number", "number")
    assert "site1: 'a': '<5' as 5" in made.notes
    for found in (made, read(tmp_path, hpc_fl.tables.Preprocessor.loads(recipe.dumps()), **options)[0]):
        for source, expected in ((found.parties["site1"].train, [5, 5, 6]), (found.test, [5, 5, 5])):
            values = arrays(source)[0][:3, 1] * recipe.features[1].deviation + recipe.features[1].mean
            np.testing.assert_allclose(values, expected, rtol=1e-5)


def test_a_test_table_has_the_bands_of_the_training_tables(tmp_path):
    write(tmp_path / "site.csv", ["1", "2", ">2"])
    write(tmp_path / "test.csv", ["1", ">2"])
    made, recipe = read(tmp_path, test=str(tmp_path / "test.csv"))
    assert arrays(made.test)[0][:2, recipe.columns.index("a is >2")].tolist() == [0, 1]


def test_a_stored_run_keeps_its_classes_features_and_split(tmp_path):
    """Earlier releases read the table with signs as this one reads the table without them."""
    write(tmp_path / "site.csv", [5, 5, 9], [3, 3, 1, 2])
    expected, recipe = read(tmp_path)
    stored = json.loads(recipe.dumps())
    del stored["keeps_bands"]
    write(tmp_path / "site.csv", ["<5", "5", ">9"], [">3", "3", "1", "2"])
    for _ in range(2):  # A resumed run stores its preprocessing again.
        found, again = read(tmp_path, hpc_fl.tables.Preprocessor.loads(json.dumps(stored)))
        stored = json.loads(again.dumps())
        for part in ("train", "held_out"):
            np.testing.assert_equal(
                *(arrays(getattr(one.parties["site"], part)) for one in (found, expected))
            )
    made, recipe = read(tmp_path)
    assert recipe.target.words == ("1", "2", "3", ">3")
    resumed, _ = read(tmp_path, hpc_fl.tables.Preprocessor.loads(recipe.dumps()))
    np.testing.assert_equal(*(arrays(one.parties["site"].train) for one in (made, resumed)))
