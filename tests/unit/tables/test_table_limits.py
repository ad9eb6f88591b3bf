"""Oversized tables get one clear error under a memory cap, and large tables below the limits are read."""

import io
import zipfile
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet
from support.memory_cap import outcomes_under_memory_cap

import hpc_fl.tables
from benchmarks.tables_writers import sheet_xml, write_table, write_workbook
from hpc_fl.core import memory_limit
from hpc_fl.data import names
from hpc_fl.tables.readers import ReadOptions, selection
from hpc_fl.tables.readers.typed import open_table

GENES = 25_000
SMALL = sheet_xml([["x", "y"], [1, 0], [2, 1]])


def shape(path: Path, **options):
    table = open_table(path, "y", options=ReadOptions(**options))
    return [len(table.target.values), len(table.features)]


def text(content, name="a.csv"):
    def case(folder):
        (folder / name).write_text(content())
        return shape(folder / name)

    return case


def sheet(rows):
    return lambda folder: shape(write_workbook(folder / "a.xlsx", {"data": rows}))


def holes(size):
    def case(folder):
        with (folder / "holes.csv").open("wb") as file:
            file.truncate(size)  # takes no space on disk
        return shape(folder / "holes.csv")

    return case


def with_member_size(path: Path, size: int) -> Path:
    """Make an archive's directory say that its last member unpacks to `size` bytes."""
    content = bytearray(path.read_bytes())
    entry = content.rindex(b"PK\x01\x02")
    content[entry + 24 : entry + 28] = size.to_bytes(4, "little")
    path.write_bytes(content)
    return path


def unpacking_workbook(folder):
    return shape(with_member_size(write_workbook(folder / "a.xlsx", {"data": SMALL}), 3_000_000_000))


def repeated_shared_string(folder):
    path = write_workbook(folder / "a.xlsx", {"data": '<row><c t="s"><v>0</v></c></row>' * 20_000})
    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr("xl/sharedStrings.xml", f"<sst><si><t>{'a' * 500_000}</t></si></sst>")
    return shape(path)


def parquet_of(columns, **options):
    def case(folder):
        parquet.write_table(pa.table(columns()), folder / "a.parquet", **options)
        return shape(folder / "a.parquet")

    return case


def one_long_value():
    places = np.zeros(100_000, np.int32)
    return {"x": pa.DictionaryArray.from_arrays(places, ["a" * 500_000]), "y": places}


def npz_of(rows, unpacked, read):
    def case(folder):
        header = io.BytesIO()
        np.lib.format.write_array_header_1_0(
            header, {"descr": "<f4", "fortran_order": False, "shape": (rows,)}
        )
        np.savez(folder / "a.npz", y=[0], x_test=[0], y_test=[0])
        with zipfile.ZipFile(folder / "a.npz", "a", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr("x.npy", header.getvalue())
        return read(str(with_member_size(folder / "a.npz", unpacked)))

    return case


def genes(suffix):
    def case(folder):
        path = folder / f"genes.{suffix}"
        write_table(path, {f"g{gene}": [gene, 0.5, 2, 1] for gene in range(GENES)} | {"y": [0, 1, 0, 1]})
        return shape(path)

    return case


def repeated_ids(folder):
    rows = range(40_000)
    ids = ["x" * 900_000, *(f"P{row // 8}" for row in rows[1:])]
    path = write_table(folder / "ids.csv", {"id": ids, "x": [row % 7 for row in rows], "y": [0, 1] * 20_000})
    return [*shape(path), *shape(path, id_column="id")]


def backtracking():
    """Cells and names on which a pattern that backtracks, or Unicode normalisation, would take hours."""
    cells = [" " * 200_000 + "x", "1" * 200_000 + "x.", "1 " * 100_000 + "!", "a" + "\u0301\u0316" * 100_000]
    return f"{'_' * 200_000},y\n" + "".join(f"{cell},0\n" for cell in cells)


REJECTED = {
    "columns": (
        text(lambda: "x," * 100_000 + "y\n" + "1," * 100_000 + "0\n"),
        "100,001 columns, and the limit",
    ),
    "line": (text(lambda: "x,y\n1,0\n" + "1" * 8_000_001), "line 3 is longer than the limit of 8,000,000"),
    "no line break": (holes(500_000_000), "line 1 is longer than the limit"),
    "file": (holes(10**12), "of memory, and this process is limited to"),
    "cells": (
        text(lambda: "x," * 999 + "y\n" + "1," * 999 + "0\n" + ("," * 999 + "\n") * 40_000),
        "40,001 rows of",
    ),
    "cell": (
        text(lambda: "x,y\n1,0\n" + "a" * 1_000_001 + ",1\n"),
        "line 3, column 'x': the cell has 1,000,001",
    ),
    "ragged row": (
        text(lambda: "x,y\n" + "1,0\n" * 70_000 + "1," * 500_000 + "\n"),
        "line 70002 has 500001 cells",
    ),
    "open quote": (text(lambda: 'x,y\n1,0\n"1,0\n' + "1234567890123456,0\n" * 450_000), "line 3"),
    "gzip": (text(lambda: "", "a.csv.gz"), "is packed (gz): unpack it"),
    "xlsx, far cell": (
        sheet(SMALL + '<row r="1048576"><c r="XFD1048576"><v>1</v></c></row>'),
        "'data' is too large",
    ),
    "xlsx, only a far cell": (
        sheet('<row r="999999"><c r="XFD999999"><v>1</v></c></row>'),
        "'data' is too large",
    ),
    "xlsx, unpacked": (unpacking_workbook, "the limit for a workbook is"),
    "xlsx, repeated string": (repeated_shared_string, "is too large"),
    "parquet, rows": (parquet_of(lambda: dict.fromkeys("xy", pa.nulls(20_000_000))), "20,000,000 rows of 2"),
    "parquet, repeated string": (parquet_of(one_long_value, store_schema=False), "100,000 rows of 2 columns"),
    "parquet, metadata on which Arrow aborts": (
        lambda _: shape(Path(__file__).with_name("damaged_metadata.parquet")),
        "cannot be read as Parquet",
    ),
    "parquet, lists": (parquet_of(lambda: {"x": [[1], [2]], "y": [0, 1]}), "'x' holds lists"),
    "npz, unpacked": (npz_of(10**9 - 100, 4 * 10**9, hpc_fl.tables.files), "its unpacked arrays would need"),
    "npz, data set": (npz_of(10**9 - 100, 4 * 10**9, hpc_fl.tables.npz), "its unpacked arrays would need"),
    "npz, false shape": (npz_of(10**12, 128, hpc_fl.tables.files), "less data than its shape"),
}
ACCEPTED = {
    "csv, genes": (genes("csv"), [4, GENES]),
    "parquet, genes": (genes("parquet"), [4, GENES]),
    "xlsx, genes": (genes("xlsx"), [4, GENES]),
    "parquet, delta encoding": (
        parquet_of(
            lambda: {"x": ["a", "b"] * 300, "y": [0, 1] * 300},
            use_dictionary=False,
            column_encoding={"x": "DELTA_BYTE_ARRAY"},
        ),
        [600, 1],
    ),
    "repeated ids": (repeated_ids, [40_000, 2, 40_000, 1]),
    "backtracking": (text(backtracking), [4, 1]),
}
CASES = {
    name: case
    for name, (case, _) in (REJECTED | ACCEPTED).items()
    if find_spec("python_calamine") or not name.startswith("xlsx")
}


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    return outcomes_under_memory_cap(__file__, tmp_path_factory.mktemp("limits"), seconds=300)


@pytest.mark.slow
@pytest.mark.parametrize("case", REJECTED)
def test_input_above_a_limit_gets_one_clear_error_under_a_memory_cap(outcomes, need, case):
    need(case in CASES, "python-calamine")
    assert outcomes[case].get("error") == "DataError", outcomes[case]
    message = outcomes[case]["message"]
    assert REJECTED[case][1] in message
    assert len(message) < 500
    assert "\n" not in message


@pytest.mark.slow
@pytest.mark.parametrize("case", ACCEPTED)
def test_large_input_below_the_limits_is_read_under_a_memory_cap(outcomes, need, case):
    need(case in CASES, "python-calamine")
    assert outcomes[case].get("value") == ACCEPTED[case][1], outcomes[case]


def test_named_columns_are_found_with_a_linear_number_of_comparisons(monkeypatch):
    calls = []
    clean = names.clean_name
    monkeypatch.setattr(names, "clean_name", lambda name: calls.append(name) or clean(name))
    header = [f"g{gene}" for gene in range(500)]
    asked = [name.upper() for name in header]
    selection.select(
        Path("a.csv"), header, asked[0], asked[1:], ReadOptions(missing=dict.fromkeys(asked, (9,)))
    )
    assert 0 < len(calls) < 20 * len(header)


def test_the_memory_limit_is_that_of_the_strictest_control_group(tmp_path, monkeypatch):
    (tmp_path / "job/step").mkdir(parents=True)
    (tmp_path / "cgroup").write_text("0::/job/step\n")
    (tmp_path / "job/memory.max").write_text("5000000\n")
    (tmp_path / "job/step/memory.max").write_text("max\n")
    monkeypatch.setattr(memory_limit, "_PROC", tmp_path)
    monkeypatch.setattr(memory_limit, "_CGROUPS", tmp_path)
    assert memory_limit.memory_limit() == 5_000_000


def test_notes_on_a_wide_table_are_abridged(tmp_path):
    path = write_table(tmp_path / "a.csv", {f"g{gene}": ["$1", "2 €"] for gene in range(200)} | {"y": [0, 1]})
    assert open_table(path, "y").remarks[50:] == ("warning: and likewise for 150 more columns",)
