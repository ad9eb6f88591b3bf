"""Seeded fuzzing of the table readers: any input gives a table or a DataError, and written tables round-trip.

HPC_FL_FUZZ_SCALE multiplies the number of cases, and HPC_FL_FUZZ_SEED chooses other ones.
"""

import csv
import io
import os
import zipfile
from contextlib import suppress
from datetime import date, timedelta
from decimal import Decimal
from importlib.util import find_spec
from random import Random

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from benchmarks.tables_writers import write_table
from hpc_fl.errors import DataError
from hpc_fl.tables.readers import ReadOptions, read_numbers
from hpc_fl.tables.readers.raw import KnownType
from hpc_fl.tables.readers.type_inference import UntypedColumn, parse_cell
from hpc_fl.tables.readers.typed import open_table

SCALE, SEED = (int(os.environ.get(f"HPC_FL_FUZZ_{name}", "1")) for name in ("SCALE", "SEED"))
ENCODINGS = ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32", "cp1252")
TOKENS = (
    *"0123456789.,;:-+/|#%$€()<>~'\"e \t\n\r\0\x1aäÄ²½٣\u0308\u2212\ufeff",
    *(
        "y",
        "id",
        "NA",
        ".A",
        "inf",
        "1e999",
        "12",
        "2024",
        "MAR",
        "kg",
        "yes",
        "no",
        "total",
        "10:30",
        "sep=",
    ),
    *("1,234", "1.234", "12.03.2024", "03/04/2024", "2024-03-12", "12MAR2024", "9" * 25, "9" * 5000),
)
WORDS = ("Gynäkologie", "a, b", "a; b", 'the "ward"', "x|y", "O'Neil", "é")
ARROW_COLUMNS = (
    pa.array([1, None, 2**63], "uint64"), pa.array([0.5, np.inf, None], "float32"), pa.nulls(3),
    pa.array(np.float16([1, 2.5, 3])), pa.array([True, None, False]), pa.array([b"\xff", None, b"a"]),
    pa.array([Decimal("1.50"), None, Decimal(2)]), pa.array([2**62, None, -5], "timestamp[us]"),
    pa.array([1, None, 2], pa.timestamp("ns", "UTC")), pa.array([2**31 - 1, None, 0], "date32"),
    pa.array([1, None, 2], "time64[us]"), pa.array([1, None, 2], "duration[s]"), pa.array([[1], None, []]),
    pa.array(["a", None, "1"], "large_string"), pa.array(["a", None, "b"]).dictionary_encode(),
    pa.array([b"ab", None, b"cd"], pa.binary(2)), pa.array([{"a": 1}, None, {"a": 2}]),
)  # fmt: skip


def cases(count):
    """Yield a generator for each case. Pytest prints the output, and so the seed, of a failure."""
    for number in range(count * SCALE):
        print(seed := f"seed {SEED}, case {number}")
        yield Random(seed)


def noise(rng):
    return "".join(rng.choices(TOKENS, k=rng.randint(0, 4)))


def random_table(rng):
    """Return columns as they are written, and the values that they stand for."""
    rows = rng.randint(2, 12)
    written = {}
    meant = {}
    for number in range(rng.randint(1, 5)):
        kind = rng.choice(("number", "money", "date", "text"))
        values = rng.sample(range(-30_000, 30_000), rows)
        if kind == "text":
            values = cells = rng.choices(WORDS, k=rows)
        elif kind == "date":
            form = rng.choice(("%d%b%Y", "%Y-%m-%d", "%d.%m.%Y", "%b %d, %Y", "%d%b%Y:00:00:00"))
            cells = [(date(1970, 1, 1) + timedelta(value)).strftime(form) for value in values]
        else:
            values = [value + 0.25 for value in values]
            cells = values if kind == "number" else [f"{'-' * (v < 0)}${abs(v):,}" for v in values]
        absent = [row > 0 and rng.random() < 0.2 for row in range(rows)]
        name = f"{rng.choice(WORDS)} {kind} {number}"
        written[name] = [None if gap else cell for gap, cell in zip(absent, cells, strict=True)]
        meant[name] = [None if gap else value for gap, value in zip(absent, values, strict=True)]
    labels = {"y": [row % 2 for row in range(rows)]}
    return written | labels, meant | labels


def as_text(rng, columns):
    text = io.StringIO()
    form = {"delimiter": rng.choice(",;\t|"), "lineterminator": rng.choice(("\n", "\r\n", "\r"))}
    writer = csv.writer(text, quoting=rng.choice((csv.QUOTE_MINIMAL, csv.QUOTE_ALL)), **form)
    writer.writerows([[*columns], *zip(*columns.values(), strict=True)])
    return text.getvalue()


def mutated(rng, content: bytes) -> bytes:
    changed = bytearray(content)
    for _ in range(rng.choice((1, 1, 2, 8))):
        start = rng.randrange(len(changed) + 1)
        piece = rng.choice(
            (noise(rng).encode(), rng.randbytes(1), b"\xff" * 4, changed[start : start + 40] * 2)
        )
        changed[start : start + rng.choice((len(piece), len(piece), 0, 9))] = piece
    return bytes(changed[: rng.randrange(len(changed) + 1)] if rng.random() < 0.05 else changed)


def read_in_any_way(rng, path, names):
    """Read a file with random options, and check that what it gives is consistent."""
    options = ReadOptions(
        columns=names * (rng.random() < 0.15),
        missing=rng.choice(((), (0, 2.5, "a", "2024-03-12", True))),
        id_column=rng.choice((None, None, names[0])),
        legacy=rng.random() < 0.2,
        encoding=rng.choice(ENCODINGS),
    )
    known = {names[0]: KnownType(rng.choice(("text", "number", "date")))} if rng.random() < 0.3 else {}
    with suppress(DataError):
        if rng.random() < 0.3:
            numbers = read_numbers(path, "y", rng.choice(((), ("*",))), options=options)
            assert np.isfinite(numbers.x).all()
            assert numbers.x.shape == (len(numbers.y), len(numbers.columns))
        else:
            table = open_table(path, "y", (), rng.choice((None, None, ",")), known, options=options)
            for column in filter(None, (*table.features, table.ids)):
                assert column.values.shape == table.target.values.shape
                assert column.kind != "text" or column.values.max() < len(column.words)


@pytest.fixture(params=["csv", "parquet", "xlsx"])
def path(request, tmp_path, need):
    if request.param == "xlsx":
        need(find_spec("python_calamine"), "python-calamine")
    return tmp_path / f"fuzz.{request.param}"


def test_written_tables_are_read_back(path):
    for rng in cases({".csv": 80, ".parquet": 20, ".xlsx": 4}[path.suffix]):
        written, meant = random_table(rng)
        encoding = None
        if path.suffix == ".csv":
            path.write_bytes(as_text(rng, written).encode(encoding := rng.choice(ENCODINGS)))
        else:
            write_table(path, written)
        table = open_table(path, "y", options=ReadOptions(encoding=encoding))
        assert meant == {
            one.name: [
                None if gap else one.words[int(value)] if one.kind == "text" else value
                for value, gap in zip(one.values, one.gaps, strict=True)
            ]
            for one in (*table.features, table.target)
        }


@pytest.mark.slow
def test_a_damaged_file_gives_a_table_or_a_data_error(path):
    for rng in cases({".csv": 200, ".parquet": 150, ".xlsx": 10}[path.suffix]):
        written, _ = random_table(rng)
        if path.suffix == ".csv":
            content = as_text(rng, written).encode(rng.choice((*ENCODINGS, *["utf-8"] * 5)))
        else:
            content = write_table(path, written).read_bytes()
        if path.suffix == ".xlsx" and rng.random() < 0.8:  # The archive's checksums would catch most damage.
            with zipfile.ZipFile(io.BytesIO(content)) as whole, zipfile.ZipFile(path, "w") as archive:
                damaged = rng.choice([*whole.namelist(), *["xl/worksheets/sheet1.xml"] * 8])
                for name in whole.namelist():
                    archive.writestr(
                        name, mutated(rng, whole.read(name)) if name == damaged else whole.read(name)
                    )
        else:
            path.write_bytes(mutated(rng, content))
        read_in_any_way(rng, path, [*written])


def test_random_text_gives_a_table_or_a_data_error(tmp_path):
    for rng in cases(150):
        names = [rng.choice(("id", "", "a", noise(rng))), "y"]
        rows = [names, *([noise(rng), noise(rng)] for _ in range(rng.randint(0, 7)))]
        text = "\n".join(map(rng.choice(",;\t ").join, rows))
        (tmp_path / "a.csv").write_bytes(text.encode(rng.choice(ENCODINGS), "replace"))
        read_in_any_way(rng, tmp_path / "a.csv", names)


def test_every_parquet_type_gives_a_table_or_a_data_error(tmp_path):
    for rng in cases(100):
        names = [rng.choice(("id", "", "a", "a.b")), rng.choice(("a", "c")), "y"]
        table = pa.table([rng.choice(ARROW_COLUMNS), [1, 2, 3], rng.choice(ARROW_COLUMNS)], names=names)
        parquet.write_table(table.slice(rng.choice((0, 0, 2, 3))), tmp_path / "a.parquet", row_group_size=2)
        read_in_any_way(rng, tmp_path / "a.parquet", names)


def test_type_inference_gives_a_column_or_a_data_error():
    for rng in cases(1000):
        words = [noise(rng) for _ in range(rng.randint(1, 3))]
        decimal = rng.choice(".,")
        places = np.arange(len(words), dtype=np.int32)
        with suppress(DataError):
            column = UntypedColumn("a", "x", words, places, decimal, rng.random() < 0.3).read(None)
            assert column.values.shape == places.shape
            assert not np.isinf(column.values).any()
        with suppress(DataError):
            parse_cell("a", "x", words[0], rng.choice(("number", "date")), decimal)
