"""A merged cell of a workbook is the value of each of its rows."""

import json
import zipfile
from importlib.util import find_spec

import numpy as np
import pytest
import torch

import hpc_fl
from benchmarks.tables_writers import sheet_xml, write_workbook
from hpc_fl.tables.readers.workbook import read_sheet

ROWS = [
    ["Ward survey", "", "", "", ""],
    ["ward", "age", "left", "right", "died"],
    ["north", 50, 1, 2, 0],
    ["", "", 3, "", 1],
    ["", 60, 4, 5, 0],
    ["south", "", "", 6, 1],
    ["", "", "", "", ""],
    ["east", 70, 7, 8, 1],
]
RANGES = {
    "A1:E1": (0, 0, 1, 5),
    "A3:A5": (2, 0, 3, 1),
    "B3:B4": (2, 1, 2, 1),
    "C4:D4": (3, 2, 1, 2),
    "A6:A7": (5, 0, 2, 1),
}
"""Each range's first row and column, and its height and width."""
FILLED = """\
Ward survey,,,,
ward,age,left,right,died
north,50,1,2,0
north,50,3,3,1
north,60,4,5,0
south,,,6,1
,,,,
east,70,7,8,1
"""


@pytest.fixture(autouse=True)
def _calamine(need):
    need(find_spec("python_calamine"), "python-calamine")


def xlsx(path, rows=ROWS, ranges=RANGES):
    write_workbook(path, {"Wards": sheet_xml(rows)})
    with zipfile.ZipFile(path) as book:
        parts = {name: book.read(name).decode() for name in book.namelist()}
    merged = "".join(f'<mergeCell ref="{one}"/>' for one in ranges)
    with zipfile.ZipFile(path, "w") as book:
        for name, text in parts.items():
            book.writestr(
                name, text.replace("</sheetData>", f"</sheetData><mergeCells>{merged}</mergeCells>")
            )
    return path


def ods(path):
    spans = {(top, left): size for top, left, *size in RANGES.values()}

    def cell(place, value):
        span = ' table:number-rows-spanned="{}" table:number-columns-spanned="{}"'.format(
            *spans.get(place, (1, 1))
        )
        kind = (
            f'"string" office:string-value="{value}"'
            if isinstance(value, str)
            else f'"float" office:value="{value}"'
        )
        return f"<table:table-cell{span}{f' office:value-type={kind}' * (value != '')}/>"

    rows = ("".join(cell((top, left), one) for left, one in enumerate(row)) for top, row in enumerate(ROWS))
    table = "".join(f"<table:table-row>{row}</table:table-row>" for row in rows)
    table = f'<table:table table:name="Wards">{table}</table:table>'
    spaces = " ".join(
        f'xmlns:{one}="urn:oasis:names:tc:opendocument:xmlns:{one}:1.0"' for one in ("office", "table")
    )
    with zipfile.ZipFile(path, "w") as book:
        book.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        book.writestr("META-INF/manifest.xml", "<manifest/>")
        book.writestr(
            "content.xml",
            f"<office:document-content {spaces}>{table}</office:document-content>",
        )
    return path


@pytest.mark.parametrize("write", [xlsx, ods])
def test_merged_values_fill_their_rows_but_titles_and_empty_cells_stay(write, tmp_path):
    assert read_sheet(write(tmp_path / f"book.{write.__name__}"), "died")[0].text == FILLED


def test_a_run_reads_merged_cells_as_the_release_that_began_it_did(tmp_path):
    ages = np.repeat(np.arange(30, 70), 3).tolist()
    flat = [["age", "dose", "died"], *([age, row % 7, int(age > 50)] for row, age in enumerate(ages))]
    blank = [flat[0], *([age if row % 3 == 0 else "", *rest] for row, (age, *rest) in enumerate(flat[1:]))]
    merged = [f"A{row}:A{row + 2}" for row in range(2, len(flat), 3)]

    def train(name, rows, ranges, rounds=2, **options):
        data = {
            "name": "files",
            "train": str(xlsx(tmp_path / "site.xlsx", rows, ranges)),
            "target": "died",
            "prepare": "auto",
            "local": True,
        }
        quiet = {"progress": False, "report": False, "tensorboard": False}
        config = hpc_fl.make_config({"rounds": rounds, "data": data, "model": "logistic", "telemetry": quiet})
        return hpc_fl.train(config, run_dir=tmp_path / name, **options).model.state_dict()

    torch.testing.assert_close(train("merged", blank, merged), train("flat", flat, []))
    train("released", blank, [], rounds=1)
    versions = tmp_path / "released" / "versions.json"
    versions.write_text(json.dumps(json.loads(versions.read_text()) | {"format": 5}))
    torch.testing.assert_close(train("released", blank, merged, resume=True), train("blank", blank, []))
