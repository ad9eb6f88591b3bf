"""data.columns, exclude, missing, categorical and positive, from the files to the scores of new tables."""

import csv
import json
from pathlib import Path
from shutil import copytree
from typing import Any

import numpy as np
import pytest
from laws.site_tables import fitted, run_sites, write_table
from sklearn.metrics import roc_auc_score
from typer.testing import CliRunner

import hpc_fl.tables
from hpc_fl.cli import app
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError, DataError, HpcFlError
from hpc_fl.sites.export.apply import score

NAMES = ["age", "cp", "chol", "seen", "num"]
RULES: dict[str, Any] = {
    "target": "num", "positive": [1, 2, 3], "missing": {"chol": [0], "*": [-9]}, "categorical": ["cp"],
    "exclude": ["seen"],
}  # fmt: skip
INPUTS = ("age", "cp is 1", "cp is 2", "cp is 3", "chol", "chol is missing")


def hospital(seed: int, rows: int = 91) -> dict[str, Any]:
    """A table with codes for chest pain, 0 for an unknown cholesterol, ambiguous dates and graded disease."""
    rng = np.random.default_rng(seed)
    age = rng.normal(55, 9, rows).round()
    cp = rng.integers(1, 4, rows)
    ill = (age - 55) / 4 + 2 * (cp == 2) - 1 + rng.logistic(size=rows) > 0
    return {
        "age": age,
        "cp": cp * (1.0 if seed % 2 else 1),
        "chol": np.where(rng.random(rows) < 0.2, 0, rng.normal(240, 40, rows).round()),
        "seen": ["03/04/2024"] * rows,
        "num": ill * rng.integers(1, 4, rows),
    }


def command(*words: Any) -> str:
    done = CliRunner().invoke(app, [*map(str, words)])
    assert done.exit_code == 0, (done.output, done.exception)
    return done.output


def lines_of(path: Path) -> list[list[str]]:
    return [*csv.reader(path.read_text("utf-8").splitlines())]


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    """A lead and three sites with headerless files, of which the last has its own missing-value code."""
    folder = tmp_path_factory.mktemp("hospitals")
    tables = [hospital(site) for site in range(3)]
    tables[1]["num"] = tables[1]["num"].clip(0, 1)
    tables[1]["num"][:4] = -9
    tables[2]["chol"][tables[2]["chol"] == 0] = 9999
    paths = [write_table(folder / f"{site}.data", one, header=False) for site, one in enumerate(tables)]
    found = [RULES | {"columns": NAMES, "train": path and str(path)} for path in (None, *paths)]
    found[3]["missing"] = [9999]
    return found


@pytest.fixture(scope="module")
def trained(sites: list[dict[str, Any]]) -> Path:
    folder = Path(sites[1]["train"]).parent
    run_sites(folder, sites, rounds=3, exchange={"secure": {}}, training={"epochs": 3})
    return folder


@pytest.mark.slow
def test_headerless_files_train_by_configuration_alone(trained: Path) -> None:
    recipe = hpc_fl.tables.Preprocessor.loads(RunDir(trained / "run0").recipe.read_text())
    assert recipe.columns == INPUTS
    assert recipe.target.words == ("not 1|2|3", "1|2|3")
    assert recipe.features[0].count == 73 + 70 + 73
    assert 230 < recipe.features[2].mean < 250
    assert read_jsonl(trained / "run0" / "metrics.jsonl")[-1]["auroc"] > 0.8


@pytest.mark.parametrize(("header", "names"), [(False, NAMES), (False, NAMES[:-1]), (True, NAMES[2::-1])])
def test_new_tables_are_read_by_the_stored_declarations(
    trained: Path, header: bool, names: list[str], tmp_path: Path
) -> None:
    new = hospital(7)
    empty = new | {"chol": [one or "" for one in new["chol"]]}
    wanted = score(RunDir(trained / "run0"), write_table(tmp_path / "empty.csv", empty))
    assert wanted.names[1] == "p(1|2|3)"
    assert roc_auc_score(new["num"] > 0, wanted.values[:, 1]) > 0.8
    for run, code in (("run0", 0), ("run3", 9999)):
        table = {name: new[name] for name in names} | {"chol": [one or code for one in new["chol"]]}
        found = score(RunDir(trained / run), write_table(tmp_path / "new.data", table, header=header))
        np.testing.assert_array_equal(found.values, wanted.values)


def test_apply_copies_ids_exactly(trained: Path, tmp_path: Path) -> None:
    mixed = ["aB3x", "Ab3X", "007", "7", "7.0", "Zoë", "Zoe\u0308", "a  b", "NA", "-Xy_9", "-9", "1e5", ""]
    for ids in (mixed, ["0012", "12345678901234567891", "12345678901234567892"]):
        table = write_table(tmp_path / "new.csv", {"who": ids, **hospital(0, len(ids))})
        command("apply", trained / "run0", table, "-o", tmp_path / "scores.csv", "--id", "who")
        assert [line[0] for line in lines_of(tmp_path / "scores.csv")] == ["who", *ids]


def test_apply_disarms_an_id_that_is_a_formula(trained: Path, tmp_path: Path) -> None:
    table = write_table(tmp_path / "new.csv", {"who": ["=A1", "-SUM(A1)"], **hospital(0, 2)})
    command("apply", trained / "run0", table, "-o", tmp_path / "scores.csv", "--id", "who")
    assert [line[0] for line in lines_of(tmp_path / "scores.csv")[1:]] == ["'=A1", "'-SUM(A1)"]


def test_exported_coefficients_give_the_probabilities_of_apply(trained: Path, tmp_path: Path) -> None:
    command("export", trained / "run0", "-o", tmp_path / "model.csv")
    _, *lines = lines_of(tmp_path / "model.csv")
    assert [line[:2] for line in lines] == [["num: 1|2|3", name] for name in ("(intercept)", *INPUTS)]
    new = write_table(tmp_path / "new.csv", {"age": [61], "cp": [2], "chol": [250]})
    log_odds = np.array([float(line[3]) for line in lines]) @ [1, 61, 0, 1, 0, 250, 0]
    assert score(RunDir(trained / "run0"), new).values[0, 1] == pytest.approx(
        1 / (1 + np.exp(-log_odds)), 1e-4
    )
    rules = json.loads((tmp_path / "model-preparation.json").read_text())["rules"]
    assert rules["missing"] == {"chol": ["0"], "*": ["-9"]}


@pytest.mark.parametrize("change", [{"positive": [3]}, {"missing": []}, {"categorical": []}])
def test_a_site_cannot_change_its_declarations_on_resume(
    trained: Path, sites: list[dict[str, Any]], change: dict[str, Any]
) -> None:
    changed = [*sites[:2], sites[2] | change, sites[3]]
    with pytest.raises(HpcFlError, match=f"data.{next(iter(change))}"):
        run_sites(trained, changed, resume=True, rounds=4, exchange={"secure": {}}, training={"epochs": 3})


def test_sites_resume_with_their_own_declarations(
    trained: Path, sites: list[dict[str, Any]], tmp_path: Path
) -> None:
    copytree(trained, tmp_path, dirs_exist_ok=True)
    resumed = run_sites(
        tmp_path, sites, resume=True, rounds=4, exchange={"secure": {}}, training={"epochs": 3}
    )
    store = resumed[3].parties.store
    chol, missing = store[store.party_ids[0]][0][:, -2:].T
    assert missing.any()
    assert chol.max() < 5


def test_the_data_command_shows_a_site_that_lacks_some_positive_values(sites: list[dict[str, Any]]) -> None:
    said = command("data", f"data={json.dumps(sites[2] | {'name': 'files', 'local': True})}")
    assert "'num' is positive for 1, and negative for 0" in said
    assert "'num' has no 2, 3" in said
    assert "chol is missing" in said


@pytest.mark.parametrize(
    ("cells", "positive", "wanted"),
    [
        (["dead", "alive", "ALIVE"], "Alive", [0, 1, 1]),
        (["case", "control", "case"], "case", [1, 0, 1]),
        (["1.0", "2.0", "3.0"], [1, 3], [1, 0, 1]),
        (["ja", "nein", "ja"], True, [1, 0, 1]),
        (["TRUE", "FALSE", "TRUE"], "false", [0, 1, 0]),
        (["1", "s", "0"], 1, [1, 0, 0]),
        (["re\u0301cidive", "none", "récidive"], "récidive", [1, 0, 1]),
    ],
)
def test_the_positive_outcome_is_class_one(
    cells: list[str], positive: Any, wanted: list[int], tmp_path: Path
) -> None:
    made, recipe = fitted(tmp_path, {"a": np.arange(12) % 5 / 2, "y": cells * 4}, positive=positive)
    assert recipe.classes == 2
    assert made.parties["0"].train.rows(np.arange(3))[1].tolist() == wanted


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"exclude": ["seen", "chl"]}, "data.exclude: no table has a column 'chl'; did you mean 'chol'"),
        ({"missing": {"colesterol": [0]}}, "data.missing: no table has a column 'colesterol'"),
        ({"categorical": ["pain"]}, "data.categorical: no table has a column 'pain'"),
        ({"positive": ["ill"]}, "data.positive: no table has 'ill' in 'num', whose values here are 0, 1"),
        ({"positive": [1, 22]}, "data.positive: no table has '22'"),
        ({"positive": [0, 1, 2, 3]}, "every value of 'num' is positive"),
        ({"exclude": ["seen", "num"]}, "data.exclude: 'num' is also the target"),
    ],
)
def test_a_declaration_that_fits_no_table_is_an_error(
    change: dict[str, Any], said: str, tmp_path: Path
) -> None:
    with pytest.raises(DataError, match=said):
        fitted(tmp_path, hospital(0), **RULES | change)


def test_contradicting_settings_are_errors(tmp_path: Path) -> None:
    path = str(
        write_table(tmp_path / "a.csv", {"a": [1.5, 2, 0.5] * 3, "b": [1, 0, 4] * 3, "y": [0, 1, 1] * 3})
    )
    assert hpc_fl.tables.files(path, exclude=["b"]).parties["a"].columns == ("a",)
    with pytest.raises(DataError, match="no table has a column 'c'"):
        hpc_fl.tables.files(path, exclude=["c"])
    with pytest.raises(DataError, match=r"data.positive: .* remove data.prepare=none"):
        hpc_fl.tables.files(path, positive=1, prepare="none")
    with pytest.raises(ConfigError, match="a regression has no positive outcome"):
        make_config({"data": {"name": "files", "train": path, "positive": 1, "task": "regression"}})


def labels_of(session: Any) -> list[int]:
    store = session.parties.store
    return sorted(store[store.party_ids[0]][1].tolist())


@pytest.mark.parametrize("declared", [False, True])
def test_a_site_can_have_its_own_positive_value_and_columns(declared: bool, tmp_path: Path) -> None:
    y = (np.arange(20) < 5) * 1
    a = np.arange(20) % 7 / 7
    first = write_table(tmp_path / "0.csv", {"a": a, "y": y})
    second = tmp_path / "1.csv"
    write_table(second, {"a": a + 0.01, "note": ["x"] * 20, "y": 2 - y})
    test = str(write_table(tmp_path / "test.csv", {"a": a, "y": [1] * 20}))
    common: dict[str, Any] = {"test": test, "ranges": {"a": [0, 1]} if declared else {}}
    common["exclude"] = [] if declared else ["note"]
    own: list[dict[str, Any]] = [
        {"train": str(first)} | ({"categories": {"y": [0, 1]}} if declared else {}),
        {"train": str(second), "positive": 1},
    ]
    for session in run_sites(tmp_path, [common | one for one in own]):
        assert labels_of(session) == sorted(y)


def test_declarations_work_with_ranges_under_differential_privacy(tmp_path: Path) -> None:
    table = hospital(1)
    declared = RULES | {
        "train": str(write_table(tmp_path / "site.data", table, header=False)), "columns": NAMES,
        "ranges": {"age": [0, 100], "chol": [100, 500]}, "categories": {"cp": [*"123"], "num": [*"0123"]},
    }  # fmt: skip
    (session,) = run_sites(tmp_path, [declared], training={"dp": {"norm": 1.0, "multiplier": 1.0}})
    assert read_jsonl(tmp_path / "run0" / "metrics.jsonl")[-1]["epsilon"] > 0
    assert set(labels_of(session)) == {0, 1}
    x, y = hpc_fl.tables.files(**declared, holdout=0.0).parties["site"].train.rows(np.arange(91))
    np.testing.assert_array_equal(y, table["num"] > 0)
    np.testing.assert_array_equal(x[:, 3], table["chol"] == 0)
    assert score(RunDir(tmp_path / "run0"), tmp_path / "site.data").values.shape == (91, 2)
    for change, said in (
        ({"positive": [4]}, "'4' is not among the target's data.categories"),
        ({"positive": [4], "categories": {"cp": [*"123"]}}, "has no '4' in 'num'"),
        ({"categories": {"cp": [*"123"], "num": [*"123"]}}, "'0' is no value of 'num'"),
        ({"categorical": ["age"]}, "'age' has a range"),
        ({"missing": {"chl": 0}}, "no table has a column 'chl'"),
    ):
        with pytest.raises(DataError, match=said):
            hpc_fl.tables.files(**declared | change)


def test_declarations_work_without_local_data(sites: list[dict[str, Any]], tmp_path: Path) -> None:
    pattern = str(Path(sites[1]["train"]).with_name("[01].data"))
    (session,) = run_sites(
        tmp_path, [sites[1] | {"local": False, "train": pattern}], partition="natural", parties=2
    )
    assert session.parties.recipe is not None
    assert session.parties.recipe.columns == INPUTS


@pytest.mark.slow
def test_vertical_sites_share_one_declaration_of_their_columns(tmp_path: Path) -> None:
    table = hospital(0, 41) | {"who": [f"p{row}" for row in range(41)]}
    own = [
        RULES
        | {
            "id": "who",
            "train": str(write_table(tmp_path / f"{site}.csv", {one: table[one] for one in names})),
        }
        for site, names in enumerate((["who", "age", "seen", "num"], ["who", "cp", "chol"]))
    ]
    owner, other = (one.parties.linked for one in run_sites(tmp_path, own, partition="vertical"))
    assert owner is not None
    assert other is not None
    assert owner.local_rows is not None
    assert other.local_rows is not None
    assert owner.local_rows.recipe.columns + other.local_rows.recipe.columns == INPUTS
    assert sum(y.sum() for y in owner.local_rows.y) == (table["num"] > 0).sum()
    with pytest.raises(DataError, match="no table has a column 'chl'"):
        run_sites(tmp_path / "typo", [one | {"missing": {"chl": 0}} for one in own], partition="vertical")


def test_a_preprocessing_stored_by_a_release_gives_the_same_features(tmp_path: Path) -> None:
    common = {"mean": 0.0, "deviation": 1.0, "gaps": False, "words": [], "count": 0, "order": ""}
    age = common | {
        "name": "Age",
        "kind": "number",
        "mean": 50.0,
        "deviation": 10.0,
        "gaps": True,
        "count": 9,
    }
    ward, y = (common | {"name": name, "kind": "text", "words": ["no", "yes"]} for name in ("icu", "y"))
    stored = {"features": [age, ward], "target": y, "task": "classification", "remarks": [], "more": []}
    path = write_table(tmp_path / "a.csv", {"icu": ["ja", "no", "x"], "age": [60, "", 45], "y": [1, 0, 1]})
    made = hpc_fl.tables.files(str(path), prepare="auto", holdout=0.0)
    assert made.unprepared is not None
    train = (
        made.unprepared().prepared(hpc_fl.tables.Preprocessor.loads(json.dumps(stored))).parties["a"].train
    )
    x, labels = train.rows(np.arange(3))
    assert (x.tolist(), labels.tolist()) == ([[1, 0, 0, 1], [0, 1, 1, 0], [-0.5, 0, 0, 0]], [1, 0, 1])
