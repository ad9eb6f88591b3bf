"""Identifiers and row counters are detected whatever their name; categories and measurements are not."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from visit_tables import visits, write

from hpc_fl.data import as_local
from hpc_fl.data.local import training_people
from hpc_fl.tables import files
from hpc_fl.tables.checks import identifiers
from hpc_fl.tables.readers.raw import RawColumn

Spelling = Callable[[int], Any]


def read(path: str, **options: Any) -> tuple[set[str], str]:
    """Return the columns that are features, and the warnings."""
    data = as_local(files(path, target="died", **{"prepare": "auto"} | options))
    (party,) = data.parties.values()
    warnings = "\n".join(note for note in data.notes if note.startswith("warning"))
    return {name.partition(" is ")[0] for name in party.columns}, warnings


def panel(folder: Path, name: str, spell: Spelling, people: int, *, shuffled: bool, per_person: bool) -> str:
    rng = np.random.default_rng(people)
    person = np.repeat(np.arange(people), 8)
    person = rng.permutation(person) if shuffled else person
    died = np.array([0, 1, 1, 0, 1] * people)[person] if per_person else rng.integers(2, size=len(person))
    columns = {name: [spell(one) for one in person], "crp": rng.random(len(person)).round(2), "died": died}
    return write(folder / "a.csv", **columns)


@pytest.mark.parametrize("people", [12, 51])
@pytest.mark.parametrize(
    ("name", "spell", "shuffled", "per_person"),
    [
        ("patient_id", lambda p: p, True, False),
        ("PatNr", lambda p: f"x{p}y", True, False),
        ("surname", lambda p: "abcdefgh"[p % 8] + "ijklmnop"[p // 8], True, False),
        ("record_id", lambda p: p * 37, True, False),
        ("case_id", lambda p: f"{p}-{p % 5}", True, False),
        ("site_subject", lambda p: f"01-{p:03}", True, False),
        ("hospital_no", lambda p: f"H{p:03}", False, False),
        ("ref", lambda p: f"MRN-a{p:04}", True, False),
        ("hospital_number", lambda p: f"RJ1-{p:06}", False, False),
        ("ref", lambda p: f"P{p}", False, False),
        ("ref", lambda p: "abcdefgh"[p % 8] + "ijklmnop"[p // 8], True, True),
        ("ref", lambda p: p + 1, False, False),
        ("ref", lambda p: p + 1, True, True),
        ("ref", lambda p: 4_000_003 + p * 7919 % 1009, True, True),
    ],
)
def test_a_repeated_identifier_is_no_feature_and_suggests_data_subject(
    tmp_path: Path, people: int, name: str, spell: Spelling, shuffled: bool, per_person: bool
) -> None:
    path = panel(tmp_path, name, spell, people, shuffled=shuffled, per_person=per_person)
    for prepare in ("auto", None):
        features, warnings = read(path, prepare=prepare)
        unconfirmed = prepare is None and name == "ref" and spell(0) == 1
        assert features == ({"ref", "crp"} if unconfirmed else {"crp"})
        assert f"set data.subject={name!r}" in warnings


@pytest.mark.parametrize("order", ["shuffled", "ward", "finding", "amount", "years"])
def test_categories_and_measurements_stay_features_in_any_order(tmp_path: Path, order: str) -> None:
    rng = np.random.default_rng(1)
    rows = 401
    years = rng.integers(30, 80, rows)
    finding = rng.integers(30, size=rows)
    columns: dict[str, Any] = {
        "shuffled": rng.random(rows).round(4),
        "ward": [f"W{one}" for one in rng.integers(12, size=rows)],
        "sex": rng.choice(["f", "m"], rows),
        "patient": rng.choice(["yes", "no"], rows),
        "finding": [f"{'CEIJK'[one % 5]}{10 + one}.{one % 3}" for one in finding],
        "diagnosis": [f"D{one:02}" for one in rng.integers(30, size=rows)],
        "amount": rng.integers(1, 6, rows),
        "years": years,
        "decade": years // 10,
        "platelets": rng.integers(150, 450, rows) * 1000,
        "died": (years > 60).astype(int),
    }
    rank = np.argsort(columns[order], kind="stable")
    features, warnings = read(write(tmp_path / "a.csv", **{k: np.array(v)[rank] for k, v in columns.items()}))
    assert features == columns.keys() - {"died"}
    assert "data.subject" not in warnings


def test_measurements_that_are_constant_per_person_stay_and_rare_constants_do_not(tmp_path: Path) -> None:
    rng = np.random.default_rng(2)
    person = np.repeat(np.arange(12), 8)
    path = write(
        tmp_path / "a.csv",
        code=person + 101,
        weeks=rng.permutation(np.arange(20, 80))[person],
        grams=rng.integers(2000, 4500, 12)[person],
        sex=np.array(["f", "m"])[person % 2],
        town=np.array(["Bonn"] * 9 + ["Ulm", "Ulm", "Hof"])[person],
        born=[f"in spring {1900 + 7 * one}" for one in person],
        died=np.array([0, 1, 1] * 4)[person],
    )
    for options in ({}, {"exclude": ["code"]}, {"subject": "code"}):
        data = as_local(files(path, target="died", prepare="auto", holdout=0, **options))
        assert data.parties["a"].columns == ("weeks", "grams", "sex is f", "sex is m", "town is Bonn")


@pytest.mark.parametrize(
    "numbers",
    [np.arange(1, 61), np.random.default_rng(0).permutation(60), np.arange(90)[np.arange(90) % 3 > 0]],
)
def test_a_row_counter_is_a_feature_only_on_request(tmp_path: Path, numbers: Any) -> None:
    path = write(tmp_path / "a.csv", sno=numbers, crp=np.sin(np.arange(60)), died=np.arange(60) % 2)
    for options, expected in [
        ({}, {"crp"}),
        ({"prepare": None}, {"crp"}),
        ({"prepare": "none"}, {"sno", "crp"}),
        ({"prepare": None, "split": "position"}, {"sno", "crp"}),
        ({"features": ["sno", "crp"]}, {"sno", "crp"}),
    ]:
        features, warnings = read(path, **options)
        assert features == expected
        assert "'sno' only numbers the rows" in warnings


@pytest.mark.parametrize(
    ("name", "values", "warns"),
    [
        ("x", np.arange(60), True),
        ("x1", np.arange(60) // 4, True),
        ("days", np.arange(60) // 4, False),
        ("yr", 2000 + np.arange(60) // 4, False),
    ],
)
def test_a_table_of_numbers_is_unchanged_by_a_column_that_only_looks_like_a_counter(
    tmp_path: Path, name: str, values: Any, warns: bool
) -> None:
    path = write(tmp_path / "a.csv", **{name: values}, crp=np.arange(60) % 7 / 2, died=np.arange(60) % 2)
    data = as_local(files(path, target="died", prepare=None, holdout=0))
    x, _ = data.parties["a"].train.rows(np.arange(60))
    np.testing.assert_array_equal(x, np.column_stack([values, np.arange(60) % 7 / 2]))
    assert any("but is a feature" in note for note in data.notes) == warns


def test_a_warning_says_that_a_confirmed_counter_switches_scaling_on(tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", sno=np.arange(60), crp=np.sin(np.arange(60)), died=np.arange(60) % 2)
    assert "standardises the other columns" in read(path, prepare=None)[1]
    assert not files(path, target="died", prepare=None, exclude=["sno"]).waits


def test_the_only_feature_stays_although_it_counts_the_rows(tmp_path: Path) -> None:
    features, warnings = read(write(tmp_path / "a.csv", x=np.arange(60), died=np.arange(60) // 30))
    assert features == {"x"}
    assert "the table has no other" in warnings


def test_insisting_keeps_a_column_but_never_makes_categories_of_people(tmp_path: Path) -> None:
    path = panel(tmp_path, "patient_id", lambda p: p, 12, shuffled=False, per_person=True)
    assert read(path, features=["patient_id", "crp"])[0] == {"patient_id", "crp"}
    assert read(path, features=["patient_id", "crp"], categorical=["patient_id"])[0] == {"crp"}
    path = panel(tmp_path, "batch", lambda p: f"B{p}", 12, shuffled=False, per_person=False)
    assert read(path)[0] == {"crp"}
    assert read(path, categorical=["batch"]) == ({"batch", "crp"}, "")


def test_a_subject_that_is_finer_than_a_person_does_not_clear_an_identifier(tmp_path: Path) -> None:
    row = np.arange(240)
    path = write(
        tmp_path / "a.csv",
        ref=[f"a-{one}" for one in row // 20],
        chart=[f"RJ1-{one:06}" for one in row // 20],
        visit=row,
        age=row % 53,
        stay=row // 2,
        died=row // 20 % 2,
    )
    for subject in ("visit", "age"):
        assert not {"ref", "chart"} & read(path, subject=subject)[0]
    assert "chart" not in read(path, subject="stay")[0]


def test_an_identifier_that_is_not_read_as_a_feature_still_warns_and_counts(tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", **visits(12, each=8))
    declared = {"ranges": {"crp": (-3, 3)}, "categories": {"died": ["0", "1"]}}
    for options in ({"features": ["crp"]}, {"features": ["crp"], "prepare": "none"}, declared):
        assert "set data.subject='patient'" in read(path, **options)[1]
    assert training_people(files(path, target="died", features=["crp"], prepare="auto")) == 12


@pytest.mark.parametrize("name", ["who", "age"])
def test_rows_that_repeat_without_any_identifier_get_a_warning(tmp_path: Path, name: str) -> None:
    columns = visits(40, each=5)
    del columns["patient"]
    columns[name] = columns.pop("who")
    features, warnings = read(write(tmp_path / "a.csv", **columns))
    assert features == {name, "crp"}
    assert f"rows with the same {name!r} have the same outcome" in warnings


def test_detection_sorts_each_column_a_bounded_number_of_times(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(0)
    sorted_cells = []
    unique = np.unique
    columns = [RawColumn(f"g{n}", "number", rng.integers(20, size=100).astype(float)) for n in range(1000)]
    monkeypatch.setattr(np, "unique", lambda x, **more: sorted_cells.append(x.size) or unique(x, **more))
    assert not identifiers.find_identifiers(columns[1:], columns[:1])
    assert sum(sorted_cells) < 2 * 100 * len(columns)
