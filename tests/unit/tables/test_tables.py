"""Every usual table format gives the same rows, or a one-line error that names the cause."""

from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from laws.training_laws import config
from typer.testing import CliRunner

from benchmarks.tables_writers import sheet_xml, write_workbook
from hpc_fl.cli import app
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.data import LocalData, as_dataset, notes_of
from hpc_fl.engine.session import Session
from hpc_fl.errors import DataError
from hpc_fl.tables import files

ROWS = ((69, 2.8, 1, 1), (80, 6.7, 0, 1), (59, 7.5, 0, 1), (71, 1.0, 0, 0), (37, 3.8, 0, 0), (54, 0.4, 1, 1))
HEADER = "age,dose,smoker,died"
BODY = "".join(",".join(map(str, row)) + "\n" for row in ROWS)
CLEAN = f"{HEADER}\n{BODY}"
GERMAN = CLEAN.replace(",", ";").replace(".", ",")


def each(change: Callable[..., str], header: str = HEADER, mark: str = ",") -> str:
    """A table whose lines are made of the rows' values."""
    return "\n".join([header.replace(",", mark), *(change(*row) for row in ROWS), ""])


def numbered(header: str, first: str = "{}") -> str:
    lines = (f"{first.format(number)},{line}" for number, line in enumerate(BODY.splitlines(), 1))
    return "\n".join([header, *lines, ""])


SAME: dict[str, str | bytes] = {
    "german Excel": GERMAN.replace("\n", "\r\n").encode("utf-8-sig"),
    "sep line": "sep=;\r\n" + CLEAN.replace(",", ";"),
    "tabs": CLEAN.replace(",", "\t"),
    "bars": CLEAN.replace(",", "|"),
    "aligned": "\n".join("  ".join(f"{cell:>7}" for cell in line.split(",")) for line in CLEAN.splitlines()),
    "old Mac": CLEAN.replace("\n", "\r"),
    "DOS end": CLEAN + "\x1a",
    "row names of pandas": numbered("," + HEADER),
    "row names of R": numbered(HEADER, '"{}"'),
    "row names of R, text": numbered(HEADER, '"P {}"'),
    "row names of R, blanks": numbered('"age" "dose" "smoker" "died"', '"{}"').replace(",", " "),
    "number of the patient": numbered("id," + HEADER),
    "numbers of patients in any order": each(
        lambda a, b, c, d: f"{a * 7919},{a},{b},{c},{d}", f"Fallnummer,{HEADER}"
    ),
    "text for patients": each(lambda a, b, c, d: f"P-{a},{a},{b},{c},{d}", f"patient_id,{HEADER}"),
    "remarks that nobody wrote": each(lambda a, b, c, d: f"{a},,{b},{c},{d}", "age,remark,dose,smoker,died"),
    "empty cells at the end": CLEAN.replace("\n", ",,\n"),
    "empty rows": CLEAN.replace("80,", "\n,,,\n80,") + ",,,\n,,,\n\n",
    "title": f"Cohort study 2026,,,\n,,,\n{CLEAN}",
    "two lines of names": f"Patient,,,Outcome\n{CLEAN}",
    "units below the names": CLEAN.replace("\n", "\nyears,mg,-,-\n", 1),
    "comments": f"# made in 2026\n{CLEAN}# checked\n",
    "np.savetxt": f"# {CLEAN}".replace(",", " "),
    "names as typed": CLEAN.replace(HEADER, ' Age ,"DOSE",smoker, Died'),
    "quoted line break": CLEAN.replace("smoker", '"smoker\n"'),
    "single quotes": each(lambda *row: ",".join(f"'{cell}'" for cell in row), "'age','dose','smoker','died'"),
    "quotes after blanks": each(
        lambda *row: ", ".join(f'"{cell}"' for cell in row), '"age", "dose", "smoker", "died"'
    ),
    "quoted decimal commas": each(lambda a, b, c, d: f'{a},"{b}",{c},{d}'.replace(".", ",")),
    "true and false": each(lambda a, b, c, d: f"{a},{b},{bool(c)},{d}".upper()),
    "ja and nein": each(lambda a, b, c, d: f"{a},{b},{'ja' if c else 'nein'},{'Ja' if d else 'Nein'}"),
    "y and n": each(lambda a, b, c, d: f"{a},{b},{'ny'[c]},{d}"),
    "units": each(lambda a, b, c, d: f"{a} years,{b} €,{c},{d}"),
    "percentages": each(lambda a, b, c, d: f"{a},{b * 100:.0f}%,{c},{d}"),
    "minus signs and pluses": each(lambda a, b, c, d: f"+{a},{b},\N{MINUS SIGN}{c},{d}").replace(
        "\N{MINUS SIGN}1", "1"
    ),
}


def read(folder: Path, content: str | bytes, name: str = "mayo.csv", **options: Any) -> LocalData:
    path = folder / name
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return files(str(path), target="died", holdout=0, **options)


def check(found: LocalData, expected: object = ROWS) -> None:
    train = as_dataset(
        LocalData("all", found.parties, found.classes, next(iter(found.parties.values())).train)
    ).train
    x, y = train.rows(np.arange(len(train)))
    np.testing.assert_array_equal(np.column_stack([x, y]), np.array(expected, np.float32))


@pytest.mark.parametrize("form", SAME)
def test_the_same_rows_from_every_usual_form(tmp_path: Path, form: str) -> None:
    check(read(tmp_path, SAME[form]))
    check(read(tmp_path, SAME[form], "UPPER.CSV"))


def test_a_counting_column_is_a_feature_unless_it_is_named_like_an_id(tmp_path: Path) -> None:
    """Parts of one table go on counting. A day may be one."""
    for name, columns in (("PatientID", 3), ("Lfd. Nr.", 3), ("day", 4)):
        table = numbered(f"{name},{HEADER}", "10{}")
        found = read(tmp_path, table)
        assert len(found.parties["mayo"].columns) == columns
        assert f"'{name}' only counts the rows" in found.notes[0]
        assert len(read(tmp_path, table, features=(name, "age")).parties["mayo"].columns) == 2
        assert len(read(tmp_path, table, features=("*",)).parties["mayo"].columns) == 4
    visits = each(lambda a, b, c, d: f"{a // 20},{a},{b},{c},{d}", f"patient_id,{HEADER}")
    assert "'patient_id' is called a number, but" in read(tmp_path, visits).notes[0]


def test_numbers_are_those_that_python_reads(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(300, 2)) * 10.0 ** rng.integers(-30, 30, (300, 2))
    lines = [f"{a!r},{b!r},{row % 2}" for row, (a, b) in enumerate(x.tolist())]
    check(read(tmp_path, "\n".join(["a,b,died", *lines])), np.column_stack([x, np.arange(300) % 2]))


THOUSANDS = {
    "commas": each(lambda a, b, c, d: f'"{a * 100:,}",{b},{c},{d}'),
    "points": each(lambda a, b, c, d: f"{a * 100:,};{b};{c};{d}".translate({44: ".", 46: ","}), mark=";"),
    "blanks": each(lambda a, b, c, d: f"{a * 100:,};{b};{c};{d}".translate({44: "\xa0", 46: ","}), mark=";"),
}


@pytest.mark.parametrize("sign", THOUSANDS)
def test_thousands_are_told_from_decimals_by_the_other_columns(tmp_path: Path, sign: str) -> None:
    check(read(tmp_path, THOUSANDS[sign]), [(a * 100, *rest) for a, *rest in ROWS])


def test_an_ambiguous_decimal_mark_must_be_configured(tmp_path: Path) -> None:
    """Also where the first such number comes late. Between commas a point stands before decimals."""
    doubtful = "age;died\n1.234;1\n950;0\n"
    late = "age;died\n" + "950;0\n" * 50_000 + "1.234;1\n"
    for table, line in ((doubtful, 2), (late, 50_002)):
        with pytest.raises(
            DataError, match=rf"line {line}: 1\.234 may have decimals or .* data\.decimal='\.'"
        ):
            read(tmp_path, table)
    check(read(tmp_path, doubtful, decimal=","), [(1234, 1), (950, 0)])
    check(read(tmp_path, doubtful, decimal="."), [(1.234, 1), (950, 0)])
    found = read(tmp_path, doubtful.replace(";", ","))
    check(found, [(1.234, 1), (950, 0)])
    assert found.notes[:1] == ("mayo.csv: 1.234 with '.' before decimals (data.decimal)",)


REFUSED: dict[str, tuple[str | bytes, str]] = {
    "decimal commas without quotes": (
        each(lambda a, b, c, d: f"{a},{b},{c},{d}".replace(".", ",")),
        "line 2 has 5 cells, and there are 4 names: decimal commas without quotes",
    ),
    "the same after a number": (
        "id,age,dose,died\n1,69,2,8,1\n2,80,6,7,0\n",
        "line 2 has 5 cells, and there are 4 names: decimal commas without quotes",
    ),
    "cut off": (CLEAN[:-4], "line 7, column 'died': got '', expected a number; the row has 3 cells"),
    "total": (f"{CLEAN}Total,22.2,2,4\n", "line 8, column 'age': got 'Total'"),
    "total without a name": (f"{CLEAN}370,22.2,2,4\n", "line 8 has the sums of the rows above"),
    "total among row names": (numbered("," + HEADER) + "All,370,22.2,2,4\n", "line 8 is called 'All'"),
    "gap": (f"{CLEAN}\n44,NA,0,0\n", "line 9, column 'dose': got 'NA', expected a number"),
    "row without any value chosen": (
        numbered("name," + HEADER, "P{}") + "P7,,,,\n",
        "line 8, column 'age': got '', expected a number",
    ),
    "only women": (each(lambda a, b, *_: f"{a},{b},F,1"), "line 2, column 'smoker': got 'F'"),
    "two units": (CLEAN.replace("69", "69 kg").replace("80", "80 lb"), "line 3, column 'age': got '80 lb'"),
    "dates": (CLEAN.replace("2.8", "01/02/2024"), "line 2, column 'dose': got '01/02/2024'"),
    "days": (each(lambda a, *_: f"{a},2024-02-01,0,1"), "line 2, column 'dose': got '2024-02-01'"),
    "too large": (f"{CLEAN}1e300,1,1,1\n", "line 8, column 'age': got '1e300'"),
    "names used twice": (CLEAN.replace("dose", "Died", 1).replace("died", "DIED"), "2 and 4 are both called"),
    "no names": (BODY, "has no column 'died'; it has 69, 2.8, 1, 1"),
    "packed": (b"\x1f\x8b\x08\x00", r"is packed \(gzip\)"),
    "quote without end": (CLEAN.replace("2.8", '"2.8'), "line 2"),
    "nothing": ("", "has no rows"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_unreadable_input_is_reported_with_its_line(tmp_path: Path, case: str) -> None:
    table, says = REFUSED[case]
    chosen = ("age", "dose") if "chosen" in case else ()
    with pytest.raises(DataError, match=rf"mayo\.csv.*{says}"):
        read(tmp_path, table, features=chosen)


@pytest.mark.parametrize(
    ("names", "encoding"),
    [
        ("age,größe,smoker", "cp1252"),
        ("año,dose,smoker", "latin-1"),
        ("возраст,доза,курит", "cp1251"),
        ("age,größe,smoker", "utf-8"),
    ],
)
def test_names_are_read_in_the_encoding_of_the_file(tmp_path: Path, names: str, encoding: str) -> None:
    found = read(tmp_path, CLEAN.replace("age,dose,smoker", names).encode(encoding), encoding=encoding)
    check(found)
    assert ",".join(found.parties["mayo"].columns) == names


def workbook(path: Path, sheets: dict[str, Any]) -> bytes:
    return write_workbook(path, {name: sheet_xml(rows) for name, rows in sheets.items()}).read_bytes()


def test_a_workbook_is_read_whatever_its_name(tmp_path: Path, need: Callable[[object, str], None]) -> None:
    need(find_spec("python_calamine"), "python-calamine")
    table = [HEADER.split(","), *ROWS]
    content = workbook(tmp_path / "book", {"Names": [["Died", "0: no"], ["age", "years"]], "Patients": table})
    typed = [
        [str(cell).replace(".", ",") if place == 1 else cell for place, cell in enumerate(row)]
        for row in table
    ]
    check(read(tmp_path, workbook(tmp_path / "book", {"Patients": typed}), "mayo.xlsx"))
    for name in ("mayo.xlsx", "mayo.csv"):
        found = read(tmp_path, content, name)
        check(found)
        assert found.notes[0] == f"{name}: a workbook, sheet 'Patients' without 'Names'"


def test_reading_assumptions_are_reported_once_with_their_site(tmp_path: Path) -> None:
    """And that sites seem to number the same classes in two ways."""
    (tmp_path / "mayo.csv").write_text(GERMAN + GERMAN.partition("\n")[2])
    shifted = each(lambda a, b, c, d: f"{a},{b},{c},{d + 1}")
    (tmp_path / "hug.csv").write_text(shifted + shifted.partition("\n")[2])
    warning = (
        "warning: the classes are 0 to 1 at mayo, and 1 to 2 at hug: if they mean the same, number them alike"
    )
    said = "mayo.csv: separated by semicolons; decimal commas"
    found = notes_of(files(str(tmp_path / "*.csv"), target="died"))
    assert found[0] == said
    assert found[1].startswith("warning: 'age': values far from 0")
    assert found[2].startswith(warning)

    def train(transport: Transport) -> None:
        path = tmp_path / f"{('mayo', 'hug')[transport.rank]}.csv"
        data = {"name": "files", "local": True, "train": str(path), "target": "died"}
        Session(config(data=data, model="logistic"), transport, run_dir=tmp_path / "run").run()

    run_ranks(2, train)
    events = read_jsonl(tmp_path / "run" / "events.jsonl")
    texts = [event["text"] for event in events if event["event"] == "Notice"]
    assert texts.count(said) == sum("the numbers are standardised" in text for text in texts) == 1
    assert found[1] not in texts
    at_lead = "warning: the classes are 0 to 1 at mayo, and 1 to 2 at another site"
    assert sum(text.startswith(at_lead) for text in texts) == 1


def test_a_site_can_look_at_its_tables_before_it_trains(tmp_path: Path) -> None:
    (tmp_path / "mayo.csv").write_text(GERMAN)
    (tmp_path / "hug.csv").write_text(numbered("id," + HEADER))
    data = f"data={{name: files, local: true, train: {tmp_path}/*.csv, target: died}}"
    shown = CliRunner().invoke(app, ["data", data]).output
    for line in ("features: age, dose, smoker", "parties here: 0 hug, 1 mayo", "2 parties, 10 samples"):
        assert line in shown
