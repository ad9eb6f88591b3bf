"""Declared column names, missing-value codes, exclusions and identifiers, in every table format."""

from datetime import date
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from numpy.testing import assert_array_equal
from pyarrow import parquet

from benchmarks.tables_writers import sheet_xml, write_table, write_workbook
from hpc_fl.errors import DataError
from hpc_fl.tables.readers import ReadOptions, read_numbers
from hpc_fl.tables.readers.raw import KnownType
from hpc_fl.tables.readers.typed import open_table, open_targets

NAN = np.nan
NAMES = ("age", "dose", "died")
BODY = "63.0,.7,0\n67,NaN,1\n41,1.5,0\n"
LONG = 1234567890123456789


@pytest.fixture(params=["csv", "parquet", "xlsx"])
def path(request, tmp_path, need):
    if request.param == "xlsx":
        need(find_spec("python_calamine"), "python-calamine")
    return tmp_path / f"site.{request.param}"


def written(folder: Path, text: str, name: str = "site.data") -> Path:
    (folder / name).write_text(text)
    return folder / name


def cells(column):
    return [None if place < 0 else column.words[int(place)] for place in column.values]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("processed.va.data", BODY),
        ("no_suffix", BODY.replace(",", " ")),
        ("site.asc", f"# exported in 2026\n{BODY}".replace(",", "\t")),
        ("site.csv", BODY.replace("\n", ",,\n")),
    ],
)
def test_a_file_without_a_header_keeps_its_first_row(tmp_path, name, text):
    table = open_table(written(tmp_path, text, name), "died", options=ReadOptions(NAMES))
    assert [one.name for one in table.features] == ["age", "dose"]
    assert_array_equal(table.features[0].values, [63, 67, 41])
    assert_array_equal(table.features[1].values, [0.7, NAN, 1.5])


@pytest.mark.parametrize("first", ["?,?,no", "unknown,unknown,no", "63,.A,died"])
def test_a_first_row_of_missing_values_is_not_taken_for_a_header(tmp_path, first):
    file = written(tmp_path, f"{first}\n67,2,died\n41,1.5,no\n")
    table = open_table(file, "died", options=ReadOptions(NAMES, missing=["unknown"]))
    assert len(table.target.values) == 3


def test_a_workbook_without_a_header_takes_the_declared_names(tmp_path, need):
    need(find_spec("python_calamine"), "python-calamine")
    book = write_workbook(tmp_path / "site.xlsx", {"rows": sheet_xml([[63, 0.7, 0], [67, 2, 1]])})
    table = read_numbers(book, "died", options=ReadOptions(NAMES))
    assert_array_equal(table.x, np.float32([[63, 0.7], [67, 2]]))


@pytest.mark.parametrize(
    ("name", "text", "target"),
    [("a.data", BODY, "died"), ("a.asc", BODY, "died"), ("a.csv", "63,1.5,y\n67,2.5,n\n41,3,y\n", "y")],
)
def test_a_missing_header_is_an_error_that_names_data_columns(tmp_path, name, text, target):
    with pytest.raises(DataError, match=r"data\.columns"):
        open_table(written(tmp_path, text, name), target)


@pytest.mark.parametrize("header", ["age,dose,died", "Alter,Dosis,tot", "# AGE,DOSE,DIED"])
def test_declared_names_on_a_file_with_a_header_are_an_error(tmp_path, header):
    with pytest.raises(DataError, match=r"data\.columns is for files without a header, and line 1"):
        open_table(written(tmp_path, f"{header}\n{BODY}"), "died", options=ReadOptions(NAMES))


def test_other_declared_names_are_an_error_in_every_format(path):
    write_table(path, {"a": [1, 2], "b": [3, 4], "c": [0, 1]})
    with pytest.raises(DataError, match=r"data\.columns is for files without a header"):
        open_table(path, "died", options=ReadOptions(NAMES))


@pytest.mark.parametrize("names", [NAMES[1:], ("id", *NAMES)])
def test_a_wrong_number_of_declared_names_is_an_error(tmp_path, names):
    with pytest.raises(DataError, match=rf"data\.columns has {len(names)} names, .* have 3 cells"):
        open_table(written(tmp_path, BODY), "died", options=ReadOptions(names))


@pytest.mark.parametrize("text", [BODY, "dose,age\n1,63\n2,67\n3,41\n"])
def test_a_table_to_score_may_have_a_header_or_not(tmp_path, text):
    options = ReadOptions(NAMES, missing={"died": [9]}, header="optional")
    assert_array_equal(
        open_table(written(tmp_path, text), "age", options=options).target.values, [63, 67, 41]
    )


def test_missing_codes_are_applied_before_types_are_inferred(path):
    columns = {
        "id": [999, 2, 3, 4],
        "age": [999.0, 61.5, -9, 0],
        "dose": ["Refused", "999.0", "2.5", "$999"],
        "ward": ["refused", "a", "b", "999"],
        "chol": [0, 999, 200, 210],
        "died": [0, 1, 999, 1],
    }
    options = ReadOptions(missing={"*": [999, "-9", "REFUSED"], "CHOL": [0]}, id_column="id")
    table = open_table(write_table(path, columns), "died", options=options)
    age, dose, ward, chol = table.features
    assert_array_equal(
        [age.values, dose.values, chol.values, table.target.values],
        [[NAN, 61.5, NAN, 0], [NAN, NAN, 2.5, NAN], [NAN, NAN, 200, 210], [0, 1, NAN, 1]],
    )
    assert cells(ward) == [None, "a", "b", None]
    assert cells(table.ids) == ["999", "2", "3", "4"]
    assert_array_equal(table.again(["chol"]).features[3].gaps, chol.gaps)


def test_missing_codes_match_decimal_commas_dates_and_single_precision(tmp_path):
    text = "dose;day;died\n999.0;1900-01-01;0\n2,5;1970-01-03;1\n999,0;1970-01-04;1\n"
    options = ReadOptions(missing=[999, 99.9, "1900-01-01"])
    dose, day = open_table(written(tmp_path, text), "died", options=options).features
    assert_array_equal([dose.values, day.values], [[NAN, 2.5, NAN], [NAN, 2, 3]])
    columns = {"dose": pa.array([99.9, 2.5], "float32"), "day": [date(1900, 1, 1), date(1970, 1, 3)]}
    parquet.write_table(pa.table(columns | {"died": [0, 1]}), tmp_path / "a.parquet")
    dose, day = open_table(tmp_path / "a.parquet", "died", options=options).features
    assert_array_equal([dose.values, day.values], [[NAN, 2.5], [NAN, 2]])


def test_a_missing_code_is_never_used_as_a_number(tmp_path):
    file = written(tmp_path, "age,died\n61,0\n999,1\n")
    with pytest.raises(DataError, match="line 3, column 'age': got '999'"):
        read_numbers(file, "died", options=ReadOptions(missing=[999]))
    with pytest.raises(DataError, match=r"data\.missing: .* has no column 'aeg'"):
        open_table(file, "died", options=ReadOptions(missing={"aeg": [999]}))


def test_excluded_columns_are_not_parsed(path):
    write_table(path, {"day": ["03/04/2024", "04/05/2024"], "age": [61, 62], "died": [0, 1]})
    table = open_table(path, "died", options=ReadOptions(exclude=["DAY", "nmae"]))
    assert [one.name for one in table.features] == ["age"]
    assert "warning: data.exclude names 'nmae', which the file does not have" in table.remarks
    with pytest.raises(DataError, match=r"data\.exclude: 'died' is also the target"):
        open_table(path, "died", options=ReadOptions(exclude=["died"]))


def test_identifiers_keep_their_case_zeros_and_digits(path):
    ids = ["aB", "Ab", "007", "7", "7.0", "Na", None, "a  b", str(LONG), str(LONG + 1), "true", "aB"]
    numbers = {"age": [*range(50, 62)], "a": [0, 1] * 6, "b": [1, 0] * 6}
    write_table(path, {"pseudonym": ids} | numbers)
    options = ReadOptions(id_column="pseudonym")
    assert cells(open_targets(path, ["a", "b"], options=options).ids) == ids
    table = read_numbers(path, "a", options=options)
    assert (cells(table.ids), table.columns) == (ids, ("age", "b"))
    known = {"pseudonym": KnownType("text", verbatim=True)}
    assert cells(open_table(path, "pseudonym", known=known).target) == ids


def test_identifiers_stay_aligned_when_blank_rows_are_dropped(tmp_path):
    file = written(tmp_path, "id,age,died\n01,61,0\n,,\n\n# note\n02,,\n03,63,1\n")
    table = open_table(file, "died", options=ReadOptions(id_column="id"))
    assert cells(table.ids) == ["01", "02", "03"]
    assert_array_equal(table.features[0].values, [61, NAN, 63])


def test_integer_identifiers_keep_19_digits_or_are_an_error(path):
    write_table(path, {"id": [LONG, LONG + 1], "age": [61, 62], "died": [0, 1]})
    options = ReadOptions(id_column="id")
    if path.suffix == ".xlsx":  # Excel has no integers.
        with pytest.raises(DataError, match="have lost their last digits"):
            open_table(path, "died", options=options)
    else:
        assert cells(open_table(path, "died", options=options).ids) == [str(LONG), str(LONG + 1)]


@pytest.mark.parametrize(
    ("ids", "expected"),
    [
        ([123456789012345.0, NAN], ["123456789012345", None]),
        ([b"\xff\x00", b"\xff\x01"], ["ff00", "ff01"]),
        (pa.array(["b", "B"]).dictionary_encode(), ["b", "B"]),
        ([float(LONG), 1.0], None),
        (["1.23457E+18", "1"], None),
    ],
)
def test_identifiers_of_other_types_are_exact_or_an_error(tmp_path, ids, expected):
    parquet.write_table(pa.table({"id": ids, "age": [61, 62], "died": [0, 1]}), tmp_path / "a.parquet")

    def read():
        return cells(open_table(tmp_path / "a.parquet", "died", options=ReadOptions(id_column="id")).ids)

    if expected is None:
        with pytest.raises(DataError, match="have lost their last digits"):
            read()
    else:
        assert read() == expected
