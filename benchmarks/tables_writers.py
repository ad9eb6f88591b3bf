"""Writers of a table in each format that the readers support, for benchmarks and tests."""

import csv
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final
from xml.sax.saxutils import escape, quoteattr
from zipfile import ZIP_DEFLATED, ZipFile

_SCHEMAS: Final = "http://schemas.openxmlformats.org"
_MAIN: Final = f"{_SCHEMAS}/spreadsheetml/2006/main"
_KINDS: Final = f"{_SCHEMAS}/officeDocument/2006/relationships"


def write_table(path: Path, columns: Mapping[str, Sequence[Any]]) -> Path:
    """Write columns of numbers, text and None as .parquet, .xlsx or else CSV, and return ``path``."""
    rows = [[*columns], *zip(*columns.values(), strict=True)]
    if path.suffix == ".parquet":
        import pyarrow as pa
        from pyarrow import parquet

        parquet.write_table(pa.table(dict(columns)), path)
    elif path.suffix == ".xlsx":
        write_workbook(path, {"Sheet1": sheet_xml(rows)})
    else:
        with path.open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows(rows)
    return path


def sheet_xml(rows: Iterable[Sequence[Any]]) -> str:
    """Return the XML of a worksheet's rows."""

    def cell(value: Any) -> str:
        if isinstance(value, str):
            return f'<c t="inlineStr"><is><t>{escape(value)}</t></is></c>'
        return "<c/>" if value is None else f"<c><v>{value}</v></c>"

    return "".join(f"<row>{''.join(map(cell, row))}</row>" for row in rows)


def write_workbook(path: Path, sheets: Mapping[str, str]) -> Path:
    """Write a minimal .xlsx file from each sheet's :func:`sheet_xml`, and return ``path``."""

    def relationships(*targets: tuple[str, str]) -> str:
        listed = "".join(
            f'<Relationship Id="r{number}" Type="{_KINDS}/{kind}" Target="{target}"/>'
            for number, (kind, target) in enumerate(targets)
        )
        return f'<Relationships xmlns="{_SCHEMAS}/package/2006/relationships">{listed}</Relationships>'

    # An .xlsx file is a zip archive of XML parts. Relationship rN leads from the workbook to sheet N.
    names = "".join(
        f'<sheet name={quoteattr(name)} sheetId="{number}" r:id="r{number}"/>'
        for number, name in enumerate(sheets)
    )
    book = f'<workbook xmlns="{_MAIN}" xmlns:r="{_KINDS}"><sheets>{names}</sheets></workbook>'
    files = [f"worksheets/sheet{number + 1}.xml" for number in range(len(sheets))]
    parts = {
        "_rels/.rels": relationships(("officeDocument", "xl/workbook.xml")),
        "xl/workbook.xml": book,
        "xl/_rels/workbook.xml.rels": relationships(*(("worksheet", file) for file in files)),
    }
    for file, rows in zip(files, sheets.values(), strict=True):
        parts[f"xl/{file}"] = f'<worksheet xmlns="{_MAIN}"><sheetData>{rows}</sheetData></worksheet>'

    with ZipFile(path, "w", ZIP_DEFLATED, compresslevel=1) as archive:
        for name, text in parts.items():
            archive.writestr(name, text)
    return path
