"""Cells as SAS, Stata, SPSS, REDCap and Excel export them are read correctly, or get a warning."""

from datetime import datetime
from unicodedata import normalize

import numpy as np
import pyarrow as pa
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from pyarrow import parquet

from benchmarks.tables_writers import write_table
from hpc_fl.errors import DataError
from hpc_fl.tables.readers import read_numbers
from hpc_fl.tables.readers.type_inference import parse_cell
from hpc_fl.tables.readers.typed import open_table

NAN = np.nan
MARKERS = [".", ".A", ".z", "._", "#NULL!", "#DIV/0!", "<NA>", "\\N", " "]


@pytest.fixture
def read(tmp_path):
    def table(cells, target="y"):
        return open_table(write_table(tmp_path / "a.csv", {"x": cells, "y": [1] * len(cells)}), target)

    return table


def warnings_of(table):
    return " ".join(remark for remark in table.remarks if remark.startswith("warning: "))


def days(*moment):
    return (datetime(*moment) - datetime(1970, 1, 1)).total_seconds() / 86_400


@pytest.mark.parametrize("target", ["x", "y"])
@pytest.mark.parametrize(
    ("values", "kind"), [(["1", "0"], "number"), (["no", "yes"], "text"), (["12MAR2024", "1JAN1999"], "date")]
)
def test_special_missing_values_are_missing_in_every_kind_of_column(read, target, values, kind):
    table = read([*MARKERS, *values], target)
    column = table.target if target == "x" else table.features[0]
    assert column.kind == kind
    assert column.gaps.tolist() == [True] * len(MARKERS) + [False, False]
    assert any("such as '.' count as missing" in remark for remark in table.remarks)


def test_redcap_codes_are_missing_among_numbers_only(read):
    assert_array_equal(read(["1", "UNK", "NASK", "2"]).features[0].values, [1, NAN, NAN, 2])
    assert read(["NI", "UK", "UNK"]).features[0].words == ("NI", "UK", "UNK")
    assert read(["+", "-"], "x").target.words == ("+", "-")


DATES = {
    (2024, 3, 12): [
        *("12MAR2024", "12mar2024", "12MAR24", "12-Mar-24", "12-MAR-2024", "12/Mar/2024", "12 March 2024"),
        *("Mar 12, 2024", "Tuesday, March 12, 2024", "2024-Mar-12", "12. März 2024", "12 mars 2024"),
    ],
    (2024, 3, 12, 10, 30): [
        *("12MAR2024:10:30:00", "12MAR24:10:30:00.000", "12mar2024 10:30:00", "12-Mar-2024 10:30"),
        *("2024-03-12 10:30", "12.03.2024 10:30", "2024/03/12 10:30:00"),
    ],
    (2024, 3, 13, 22, 5): ["3/13/2024 10:05 PM", "Mar 13, 2024 10:05 pm"],
    (2024, 3, 1): ["MAR2024", "March 2024"],
    (1945, 5, 8): ["08MAY45"],
}


@pytest.mark.parametrize(("cell", "moment"), [(cell, key) for key, cells in DATES.items() for cell in cells])
def test_exported_dates_are_read_as_their_day_and_time(read, cell, moment):
    [column] = read([cell, cell]).features
    assert column.kind == "date"
    assert_allclose([*column.values, parse_cell("a", "x", cell, "date", ".")], days(*moment), rtol=1e-12)


def test_doubtful_dates_get_a_warning(read):
    assert "years of two digits" in warnings_of(read(["12-Mar-24", "12-Mar-45"]))
    assert "are not valid dates" in warnings_of(read(["12MAR2024", "31FEB2024", "13MAR2024"]))
    mixed = read(["12MAR2024", "2024-03-13"])
    assert_array_equal(mixed.features[0].values, [days(2024, 3, 12), days(2024, 3, 13)])
    assert not warnings_of(mixed)


@pytest.mark.parametrize(
    "cells",
    [["MARCH1", "SEPT2", "DEC1"], ["10~20", "20~30"], ["$5-$10", "$10-$20"], ["(1)", "(2)"], ["$", "$$"]],
)
def test_gene_names_ranges_and_labels_stay_text(read, cells):
    assert read(cells).features[0].words == tuple(cells)


AMOUNTS = {
    "prefix": (
        ["$1,234.50", "-$5", "$-6", "($7.25)", "$ (8.00)", "9", " $-   "],
        [1234.5, -5, -6, -7.25, -8, 9, 0],
    ),
    "whole dollars": (["$1,234", "USD 56", "US$7"], [1234, 56, 7]),
    "suffix": (["1.234,50 €", "-5 €", "6,00€", "7 EUR", "€ 8,00-"], [1234.5, -5, 6, 7, -8]),
    "blanks": (["1\u202f234,50\xa0€", "\u22125,00\xa0€"], [1234.5, -5]),
    "francs": (["CHF 1'234.50", "Fr. 5.25"], [1234.5, 5.25]),
    "rupees": (["₹12,34,567.50", "₹5"], [1234567.5, 5]),
    "reais": (["R$ 1.234,50", "-R$ 5,00"], [1234.5, -5]),
    "accounting": (["1,234.50", "(1,000.25)", "3.50-"], [1234.5, -1000.25, -3.5]),
}


@pytest.mark.parametrize("form", AMOUNTS)
def test_amounts_of_money_are_numbers(read, tmp_path, form):
    cells, expected = AMOUNTS[form]
    table = read(cells)
    assert_array_equal(table.features[0].values, expected)
    assert not warnings_of(table)
    assert_array_equal(read_numbers(tmp_path / "a.csv", "y").x[:, 0], np.float32(expected))


def test_mixed_currencies_get_a_warning(read, tmp_path):
    for table in (read(["$5", "6 €", "£7"]), read_numbers(tmp_path / "a.csv", "y")):
        assert "'x' mixes the currencies $, £, €" in warnings_of(table)


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
@pytest.mark.parametrize("form", ["NFC", "NFD"])
def test_decomposed_accents_match_composed_ones(tmp_path, suffix, form):
    ward = [normalize("NFD", "Gynäk"), "Gynäk", "GYNÄK\u200b", "x"]
    columns = {normalize("NFD", "Größe"): ward, normalize("NFD", "décès"): [0, 1, 0, 1]}
    path = write_table(tmp_path / f"a.{suffix}", columns)
    [column] = open_table(path, normalize(form, "Décès"), [normalize(form, "größe")]).features
    assert (column.name, column.words) == ("Größe", ("Gynäk", "x"))


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
@pytest.mark.parametrize("twin", ["âge", "ÂGE", " âge ", normalize("NFD", "âge")])
def test_duplicate_names_are_an_error_or_a_warning(tmp_path, suffix, twin):
    path = tmp_path / f"a.{suffix}"
    names = ["âge", twin, "y"]
    if suffix == "csv":
        path.write_text(",".join(names) + "\n1,2,0\n3,4,1\n")
    else:
        parquet.write_table(pa.table([[1, 3], [2, 4], [0, 1]], names=names), path)
    with pytest.raises(DataError, match="two columns are called 'âge'"):
        open_table(path, "y")
    table = read_numbers(path, "y")
    assert_array_equal(table.x, [[1, 2], [3, 4]])
    assert "several columns are called" in warnings_of(table)


@pytest.mark.parametrize(("twin", "says"), [("Y", "several columns are called"), ("y.1", "was renamed")])
def test_a_copy_of_the_target_gets_a_warning(tmp_path, twin, says):
    assert says in warnings_of(open_table(write_table(tmp_path / "a.csv", {twin: [0, 1], "y": [0, 1]}), "y"))


def test_a_first_row_of_missing_values_is_not_taken_for_units(tmp_path):
    path = write_table(tmp_path / "a.csv", {"age": [".", "61"], "y": ["no", "yes"]})
    assert_array_equal(open_table(path, "y").features[0].values, [NAN, 61])


def test_rows_inside_a_stray_quote_get_a_warning(tmp_path):
    (tmp_path / "a.csv").write_text('y,age,note\n0,61,fine\n1,62,"5 inch\n0,63,fine\n1,64,tall"\n0,65,fine\n')
    assert "line 3 contains what looks like rows" in warnings_of(open_table(tmp_path / "a.csv", "y", ["age"]))
