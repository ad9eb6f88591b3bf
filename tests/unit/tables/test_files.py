"""Data from the user's own files: what is read, and how a file that cannot be used is named."""

from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from laws.training_laws import config

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.data import as_dataset
from hpc_fl.data.source import Array
from hpc_fl.engine import assemble
from hpc_fl.engine.session import Session
from hpc_fl.errors import DataError
from hpc_fl.tables import files

RNG = np.random.default_rng(0)
NAMES = ("age", "bmi", "smokes", "y")


def rows(n: int) -> Array:
    """Three features and a class."""
    x = RNG.normal(size=(n, 3)).round(3)
    return np.column_stack([x, x[:, 0] > 0])


def write_csv(path: Path, values: Array, names: tuple[str, ...] = NAMES, mark: str = ",") -> Path:
    lines = [mark.join(names), *(mark.join(f"{value:g}" for value in row) for row in values)]
    path.write_text("\n".join(lines) + "\n", encoding="utf-8-sig" if mark == ";" else "utf-8")
    return path


def write_npz(path: Path, values: Array) -> Path:
    np.savez(path, x=values[:, :-1].astype(np.float32), y=values[:, -1].astype(np.int64))
    return path


def write_parquet(path: Path, values: Array, names: tuple[str, ...] = NAMES) -> Path:
    import pyarrow as pa
    from pyarrow import parquet

    columns = [pa.array([None if np.isnan(v) else v for v in column.tolist()]) for column in values.T]
    parquet.write_table(pa.table(dict(zip(names, columns, strict=True))), path)
    return path


WRITERS: dict[str, Callable[[Path, Array], Path]] = {
    "csv": write_csv,
    "npz": write_npz,
    "parquet": write_parquet,
}


@pytest.mark.parametrize("kind", WRITERS)
def test_a_file_gives_back_its_rows(tmp_path: Path, kind: str, need: Callable[[object, str], None]) -> None:
    if kind == "parquet":
        need(find_spec("pyarrow"), "pyarrow")
    values = rows(20)
    found = files(str(WRITERS[kind](tmp_path / f"mayo.{kind}", values)), holdout=0.0, test=None)
    party = found.parties["mayo"]
    assert party.held_out is None
    assert found.classes == 2
    x, y = party.train.rows(np.arange(20))
    np.testing.assert_allclose(x, values[:, :3].astype(np.float32))
    np.testing.assert_array_equal(y, values[:, 3])
    assert party.columns == (() if kind == "npz" else NAMES[:3])


def test_a_pattern_finds_parties_and_each_holds_out_a_fifth(tmp_path: Path) -> None:
    for name, mark in (("b", ","), ("a", ";"), ("c", "\t")):
        write_csv(tmp_path / f"{name}.csv", rows(50), mark=mark)
    found = files(str(tmp_path / "*.csv"))
    assert list(found.parties) == ["a", "b", "c"]
    for party in found.parties.values():
        assert party.held_out is not None
        assert (len(party.train), len(party.held_out)) == (40, 10)
    assert list(files(str(tmp_path / "*.csv"), site="mayo").parties) == ["mayo/a", "mayo/b", "mayo/c"]
    assert list(files(str(tmp_path / "a.csv"), site="mayo").parties) == ["mayo"]
    whole = as_dataset(found)
    assert (len(whole.train), len(whole.test)) == (120, 30)
    assert whole.train.groups is not None
    assert np.bincount(whole.train.groups).tolist() == [40, 40, 40]


def test_features_and_target_are_chosen_by_name(tmp_path: Path) -> None:
    values = rows(10)
    path = write_csv(tmp_path / "a.csv", values)
    party = files(str(path), target="age", features=("y", "bmi"), task="regression", holdout=0).parties["a"]
    x, y = party.train.rows(np.arange(10))
    np.testing.assert_allclose(x, values[:, [3, 1]].astype(np.float32))
    np.testing.assert_allclose(y, values[:, :1].astype(np.float32))


def test_a_held_out_set_for_all_takes_the_place_of_the_parties_own(tmp_path: Path) -> None:
    train = write_csv(tmp_path / "a.csv", rows(10))
    test = write_csv(tmp_path / "t.csv", rows(7))
    found = files(str(train), test=str(test))
    assert found.test is not None
    assert len(found.test) == 7
    assert found.parties["a"].held_out is None
    assert files(str(train), test=str(test), holdout=0.5).parties["a"].held_out is not None
    with pytest.raises(DataError, match=r"t\.csv matches data\.train and data\.test"):
        files(str(tmp_path / "*.csv"), test=str(test))


BAD = {
    "text": ("1,2,male,0", r"line 3, column 'smokes': got 'male', expected a number; encode text as"),
    "missing": ("1,,0,0", r"line 3, column 'bmi': got '', expected a number"),
    "nan": ("nan,2,0,0", r"line 3, column 'age': got 'nan', expected a number"),
    "short": ("1,2,0", r"line 3, column 'y': got '', expected a number"),
    "fraction": (
        "1,2,0,0.5",
        r"'y' holds 0\.5: number classes 0, 1, 2, \.\.\., or set data\.task=regression",
    ),
    "negative": ("1,2,0,-1", r"label -1 is negative"),
}


@pytest.mark.parametrize("case", BAD)
def test_a_bad_cell_is_named(tmp_path: Path, case: str) -> None:
    line, says = BAD[case]
    (tmp_path / "mayo.csv").write_text(f"age,bmi,smokes,y\n1,2,0,1\n{line}\n")
    with pytest.raises(DataError, match=rf"mayo\.csv.*{says}"):
        files(str(tmp_path / "*.csv"))


def test_files_that_cannot_be_used_are_named(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=rf"data\.train: no file on \S+ matches '{tmp_path}/\*\.csv'"):
        files(str(tmp_path / "*.csv"))
    path = write_csv(tmp_path / "a.csv", rows(4))
    with pytest.raises(DataError, match=r"a\.csv has no column 'died'; it has age, bmi, smokes, y: see"):
        files(str(path), target="died")
    (tmp_path / "empty.csv").write_text("age,y\n")
    with pytest.raises(DataError, match=r"empty\.csv has no rows"):
        files(str(tmp_path / "empty.csv"))
    (tmp_path / "b.doc").write_text("")
    with pytest.raises(DataError, match=r"b\.doc: expected a name that ends with \.csv"):
        files(str(tmp_path / "b.doc"))
    write_csv(tmp_path / "z.csv", rows(4), ("age", "smokes", "weight", "y"))
    with pytest.raises(
        DataError, match=r"z\.csv are not those of .*a\.csv: it lacks bmi and has weight besides"
    ):
        files(str(tmp_path / "[az].csv"))


def test_sites_with_other_columns_are_refused(tmp_path: Path) -> None:
    write_csv(tmp_path / "0.csv", rows(9))
    write_csv(tmp_path / "1.csv", rows(9), ("bmi", "age", "smokes", "y"))

    def start(rank: int, **changes: Any) -> Any:
        data = {"name": "files", "local": True, "train": str(tmp_path / f"{rank}.csv"), **changes}
        return config(data=data, model="logistic")

    with pytest.raises(DataError, match="columns of 1 are not those of 0: it has them in another order"):
        run_ranks(2, lambda t: Session(start(t.rank), t, run_dir=tmp_path / "run"))
    chosen = {"features": ["age", "bmi"]}
    sessions = run_ranks(2, lambda t: Session(start(t.rank, **chosen), t, run_dir=tmp_path / "run"))
    assert sessions[1].parties.store.names == ("0", "1")


def test_files_are_groups_for_the_natural_partition(tmp_path: Path) -> None:
    for n in (10, 20):
        write_csv(tmp_path / f"{n}.csv", rows(n))
    data = {"name": "files", "train": str(tmp_path / "*.csv")}
    mine = config(data=data, partition="natural", parties=2, model="logistic")
    assert assemble.make_partition(mine, assemble.make_dataset(mine)).sizes.tolist() == [8, 16]
    Session(mine, solo(), run_dir=tmp_path / "run").run()
