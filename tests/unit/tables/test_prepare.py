"""Federated preprocessing of tables that three sites have saved in different formats."""

import csv
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET
from sklearn.compose import make_column_transformer
from sklearn.datasets import load_breast_cancer, load_diabetes
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import average_precision_score, r2_score, roc_auc_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from typer.testing import CliRunner

import hpc_fl.tables
from hpc_fl import data
from hpc_fl.cli import app
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.sites.export.apply import Predictions, score, write_scores
from hpc_fl.tables.preprocessing.categories import sorted_categories
from hpc_fl.tables.readers.raw import RawColumn, RawTable
from hpc_fl.training.evaluation.binary_metrics import BinaryRows, scores

SITES = ("mayo", "charite", "hug")
ENCODINGS = ("utf-8", "cp1252", "utf-16")
PENALTY = 0.01


def save(path: Path, names: list[str], rows: Any, site: int) -> None:
    """With commas, or semicolons and decimal commas, or tabs; the columns in another order each."""
    order = np.random.default_rng(site).permutation(len(names))
    mark, decimal = ((",", "."), (";", ","), ("\t", "."))[site]

    def cell(value: Any) -> str:
        text = value if isinstance(value, str) else "NA" if np.isnan(value) else f"{value:.8g}"
        return text if isinstance(value, str) else text.replace(".", decimal)

    lines = [mark.join(names[place] for place in order)]
    lines += [mark.join(cell(row[place]) for place in order) for row in rows]
    path.write_text("\n".join(lines) + "\n", encoding=ENCODINGS[site])


def trained(folder: Path, target: str, lr: float = 1.0, **changes: Any) -> RunDir:
    """Three ranks, each with its own table, and the same ridge or logistic regression as scikit-learn's."""
    options = changes.pop("data", {})

    def rank(transport: Transport) -> None:
        own = folder / f"{SITES[transport.rank]}.csv"
        tree = {
            "rounds": 40, "model": "logistic", "telemetry": QUIET,
            "evaluate": {"every": 40, "parties": False},
            "data": {"name": "files", "local": True, "train": str(own), "target": target, "holdout": 0.0,
                     "test": str(folder / "test.csv"), "encoding": ENCODINGS[transport.rank], **options},
            "training": {"steps": 1, "batch_size": None, "executor": "loop",
                         "optimizer": {"name": "SGD", "lr": lr, "weight_decay": PENALTY}},
            "strategy": {"name": "fedavgm", "momentum": 0.8}, "checkpoint": {"every": None}, **changes,
        }  # fmt: skip
        Session(make_config(tree), transport, run_dir=folder / "run").run()

    run_ranks(3, rank)
    return RunDir(folder / "run")


@pytest.mark.parametrize("gaps", [0.0, 0.1])
def test_three_table_formats_train_as_well_as_one_clean_table(gaps: float, tmp_path: Path) -> None:
    bunch = load_breast_cancer()
    rng = np.random.default_rng(0)
    x = np.array(bunch.data)
    y = np.array(bunch.target)
    x[rng.random(x.shape) < gaps] = np.nan
    colour = np.where(rng.random(len(y)) < 0.3 + 0.3 * y, "red", "blue")
    names = [*map(str, bunch.feature_names), "colour", "outcome"]
    rows = [[*row, c, "benign" if good else "malignant"] for row, c, good in zip(x, colour, y, strict=True)]
    parts = np.split(rng.permutation(len(y)), [150, 280, 420])
    for site, part in enumerate(parts[:3]):
        save(tmp_path / f"{SITES[site]}.csv", names, [rows[i] for i in part], site)
    save(tmp_path / "test.csv", names, [rows[i] for i in parts[3]], 0)
    scored = score(trained(tmp_path, "outcome", data={"prepare": "auto"}), tmp_path / "test.csv")
    assert scored.names == ("p(benign)", "p(malignant)")
    found = roc_auc_score(y[parts[3]], scored.values[:, 0])

    whole = np.concatenate(parts[:3])
    table = np.column_stack([x.astype(object), colour])
    numbers = make_pipeline(SimpleImputer(add_indicator=gaps > 0), StandardScaler())
    prepared = make_column_transformer((numbers, [*range(x.shape[1])]), (OneHotEncoder(), [x.shape[1]]))
    clean = make_pipeline(prepared, LogisticRegression(C=1 / (PENALTY * len(whole)), max_iter=1000))
    clean.fit(table[whole], y[whole])
    assert found == pytest.approx(
        roc_auc_score(y[parts[3]], clean.predict_proba(table[parts[3]])[:, 1]), abs=0.005
    )


@pytest.mark.slow
def test_regression_targets_are_standardised_and_predictions_unscaled(tmp_path: Path) -> None:
    bunch = load_diabetes(scaled=False)
    rng = np.random.default_rng(0)
    x = np.array(bunch.data)
    y = np.array(bunch.target)
    names = [*bunch.feature_names, "progress"]
    parts = np.split(rng.permutation(len(y)), [110, 220, 340])
    for site, part in enumerate(parts[:3]):
        save(tmp_path / f"{SITES[site]}.csv", names, np.column_stack([x, y])[part], site)
    save(tmp_path / "test.csv", names, np.column_stack([x, y])[parts[3]], 0)
    options = {"prepare": "auto", "task": "regression"}
    scored = score(trained(tmp_path, "progress", 0.05, data=options, rounds=200), tmp_path / "test.csv")
    assert scored.names == ("progress",)
    whole = np.concatenate(parts[:3])
    clean = make_pipeline(StandardScaler(), Ridge(alpha=PENALTY * len(whole) / 2)).fit(x[whole], y[whole])
    wanted = r2_score(y[parts[3]], clean.predict(x[parts[3]]))
    assert r2_score(y[parts[3]], scored.values[:, 0]) == pytest.approx(wanted, abs=0.005)


def recipe_of(
    tmp_path: Path, *tables: str, **options: Any
) -> tuple[data.LocalData, hpc_fl.tables.Preprocessor]:
    for place, text in enumerate(tables):
        (tmp_path / f"{place}.csv").write_text(text)
    made = hpc_fl.tables.files(str(tmp_path / "*.csv"), prepare="auto", holdout=0.0, **options)
    assert made.unprepared is not None
    found: tuple[data.LocalData, hpc_fl.tables.Preprocessor] = made.unprepared().alone()
    return found


ONE = "y,a,city,when,note,same\n" + "".join(
    f"{'yes' if i % 2 else 'no'},{i},{'Bonn' if i < 8 else 'Ulm'},{i + 1:02d}.03.2024,text {i},1\n"
    for i in range(10)
)


def test_each_column_type_gets_its_encoding(tmp_path: Path) -> None:
    made, recipe = recipe_of(tmp_path, ONE)
    assert recipe.columns == ("a", "city is Bonn", "when")
    assert recipe.target.words == ("no", "yes")
    assert any("'note': no text that enough rows share" in note for note in made.notes)
    assert any("'same': the same in every row" in note for note in made.notes)
    x, y = made.parties["0"].train.rows(np.arange(10))
    assert y.tolist() == [0, 1] * 5
    np.testing.assert_allclose(x[:, 0], (np.arange(10) - 4.5) / np.std(np.arange(10)), rtol=1e-5)
    np.testing.assert_allclose(x[:, 2], x[:, 0], rtol=1e-5)
    assert hpc_fl.tables.Preprocessor.loads(recipe.dumps()) == recipe


def test_rare_categories_are_not_shared(tmp_path: Path) -> None:
    made = (
        hpc_fl.tables.files(str(tmp_path / "*.csv"), prepare="auto")
        if (tmp_path / "0.csv").write_text(ONE)
        else None
    )
    assert made is not None
    assert made.unprepared is not None
    told = str(made.unprepared().describe())
    assert "Bonn" in told
    assert "Ulm" not in told
    assert "text 3" not in told


def rows(*, count: int = 60, **columns: Any) -> str:
    """A table with ages and these columns, each a text or a function of the row's number."""
    cells = [[f"{30 + 7 * i % 50}", *(str(one(i)) for one in columns.values())] for i in range(count)]
    return "\n".join(",".join(row) for row in [["age", *columns], *cells]) + "\n"


def one_of(*words: Any, rare: Any = None) -> Any:
    """Each word in turn; in the third row a rare one."""
    return lambda i: rare if rare is not None and i == 2 else words[i % len(words)]


@pytest.mark.parametrize(
    ("targets", "classes"),
    [
        ([one_of("y", "n"), one_of("n")], ("n", "y")),
        ([one_of("none", "mild", "severe")], ("mild", "none", "severe")),
        ([one_of("+", "-")], ("-", "+")),
        ([one_of(1, 2, 3), one_of(1, 2, 3, rare="3+")], ("1", "2", "3", "3+")),
        ([one_of("yes", "no"), one_of("ja", "nein"), one_of(1, 0)], ("no", "yes")),
        ([one_of("Dead", "alive"), one_of("dead", "ALIVE")], ("alive", "Dead")),
        ([one_of("o", "s", "n")], ("n", "o", "s")),
        ([one_of(0, 1), one_of("0.0", "1.0", rare="NA")], ("0", "1")),
    ],
)
def test_classes_of_all_sites_are_joined(
    targets: list[Any], classes: tuple[str, ...], tmp_path: Path
) -> None:
    made, recipe = recipe_of(tmp_path, *(rows(y=target) for target in targets))
    assert sorted(recipe.target.words) == sorted(classes)
    assert any(note.startswith("classes of 'y'") for note in made.notes)
    for place, target in enumerate(targets):
        _, y = made.parties[str(place)].train.rows(np.arange(2))
        said = [str(target(i)) for i in range(2)]
        assert (said[0] == said[1]) == (y[0] == y[1])


@pytest.mark.parametrize(
    ("cell", "found"),
    [
        (one_of("<5", 7, 90), (5, 7, 90)),
        (one_of("70 kg", 71, "72kg"), (70, 71, 72)),
        (one_of(0.5, 1.5, rare="?"), (0.5, 1.5)),
        (one_of(0.5, 1.5, rare="not done"), (0.5, 1.5)),
    ],
)
def test_numbers_with_units_and_limits_are_parsed(
    cell: Any, found: tuple[float, ...], tmp_path: Path
) -> None:
    made, recipe = recipe_of(tmp_path, rows(a=cell, y=one_of(0, 1)))
    (feature,) = (one for one in recipe.features if one.name == "a")
    x, _ = made.parties["0"].train.rows(np.arange(len(found)))
    values = x[:, recipe.columns.index("a")] * feature.deviation + feature.mean
    np.testing.assert_allclose(values, found, rtol=1e-5)


def test_codes_and_counts_stay_what_they_are(tmp_path: Path) -> None:
    text = rows(zip=one_of("010", "10"), pregnancies_no=one_of(0, 2, 1), y=one_of(0, 1))
    other = rows(zip=one_of("010", "A10"), pregnancies_no=one_of(0, 2, 1), y=one_of(0, 1))
    _, recipe = recipe_of(tmp_path, text, other)
    assert set(recipe.columns) == {"age", "zip is 010", "zip is 10", "zip is A10", "pregnancies_no"}


@pytest.mark.parametrize(
    ("table", "said"),
    [
        (
            rows(beds=one_of(3, 4), y=one_of(0, 1)) + f"{sum(30 + 7 * i % 50 for i in range(60))},210,30\n",
            "has the sums of the rows above",
        ),
        (rows(city=one_of("Ulm", "Bonn"), y=one_of(0, 1)) + "50,Total,1\n", "is called 'Total'"),
        (rows(y=one_of(0, 1)) + "Total,30\n", "is called 'Total'"),
        (rows(age=one_of(3, 4), y=one_of(0, 1)).replace("age", "Age", 1), "two columns are called 'age'"),
        (rows(when=lambda i: f"24-03-{i % 9 + 10}", y=one_of(0, 1)), "may begin or end with its year"),
        (rows(city=one_of("Ulm", "Bonn"), y=lambda i: i / 7), "data.task=regression"),
        (rows(a=lambda i: i if i % 3 else "x", y=one_of("a", "b")), "most cells are numbers"),
        (rows(city=one_of("Ulm", "Bonn"), y=one_of(1)), "the same value in every row"),
    ],
)
def test_ambiguous_cells_are_refused(table: str, said: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=said):
        recipe_of(tmp_path, table)


@pytest.mark.parametrize(
    ("other", "said"),
    [
        ("y,a\n" + "1,abc\n0,abd\n" * 9, "'a' holds number in one table and text in another"),
        ("y,b\n" + "1,2\n0,3\n" * 9, "no column is left"),
    ],
)
def test_incompatible_columns_are_refused(other: str, said: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=said):
        recipe_of(tmp_path, "y,a\n" + "1,2.5\n0,3\n" * 9, other)


def test_an_ambiguous_date_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="may be day/month or month/day"):
        recipe_of(tmp_path, "y,a\n" + "1,03/04/2024\n0,05/06/2024\n" * 9)


def test_a_column_in_another_unit_gets_a_warning(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    tables = [
        "y,kg,a\n"
        + "".join(f"{i % 2},{scale * rng.normal(70, 5):.2f},{rng.random():.3f}\n" for i in range(200))
        for scale in (1, 1, 1000)
    ]
    made, _ = recipe_of(tmp_path, *tables)
    (named,) = [note for note in made.notes if "another unit" in note]
    assert "2: 'kg' has a mean of" in named

    def rank(transport: Transport) -> Any:
        own = {"name": "files", "local": True, "train": str(tmp_path / f"{transport.rank}.csv")}
        tree = {"data": own | {"prepare": "auto"}, "model": "logistic", "telemetry": QUIET}
        return Session(make_config(tree), transport, run_dir=tmp_path / "run").context.parties.notes

    first, _, last = run_ranks(3, rank)
    assert any("2: 'kg' has a mean of" in note for note in last)
    assert any("warnings about 'kg'" in note for note in first)
    assert not any("has a mean of" in note for note in first)


def test_target_leakage_gets_a_warning(tmp_path: Path) -> None:
    table = rows(died=one_of("no", "yes"), autopsy=one_of("", "done"), ward=one_of("A", "B", "C"))
    made, _ = recipe_of(tmp_path, table, target="died")
    (named,) = [note for note in made.notes if "alone predicts" in note]
    assert "'autopsy is done' alone predicts 'died'" in named
    bill = rows(cost=lambda i: i * i * 1.19, net=lambda i: i * i, ward=one_of("A", "B"))
    made, _ = recipe_of(tmp_path, bill, target="cost", task="regression")
    assert any("'net' alone predicts 'cost'" in note for note in made.notes)


def test_new_tables_are_scored_by_the_command(tmp_path: Path) -> None:
    (tmp_path / "train.csv").write_text(ONE.replace("yes", "=died").replace("no,", "alive,"))
    config = {"data": {"name": "files", "train": str(tmp_path / "train.csv")}, "partition": "natural",
              "parties": 1, "model": "logistic", "rounds": 2, "telemetry": QUIET}  # fmt: skip
    folder = tmp_path / "run"
    Session(make_config(config), solo(), run_dir=folder).run()
    (tmp_path / "new.csv").write_text("when,city,a\n05.03.2024,Bonn,4\n06.03.2024,Rome,NA\n")
    done = CliRunner().invoke(
        app, ["apply", str(folder), str(tmp_path / "new.csv"), "-o", str(tmp_path / "s.csv")]
    )
    assert done.exit_code == 0, done.output
    header, *rows = csv.reader((tmp_path / "s.csv").open())
    assert header == ["row", "prediction", "p(=died)", "p(alive)"]
    assert {row[1] for row in rows} <= {"'=died", "alive"}
    assert all(sum(map(float, row[2:])) == pytest.approx(1, abs=1e-4) for row in rows)
    exported = CliRunner().invoke(app, ["export", str(folder), "-o", str(tmp_path / "m.safetensors")])
    assert (tmp_path / "m-preparation.json").read_text() == RunDir(folder).recipe.read_text(), exported.output
    (tmp_path / "less.csv").write_text("when,a\n05.03.2024,4\n")
    with pytest.raises(DataError, match="no column 'city'"):
        score(RunDir(folder), tmp_path / "less.csv")
    with pytest.raises(DataError, match="No such file"):
        write_scores(
            Predictions(("p(a)", "p(b)"), np.ones((1, 2)), ("a", "b")), tmp_path / "missing" / "s.csv"
        )


def test_new_rows_are_read_as_those_of_the_training(tmp_path: Path) -> None:
    """Though a table of one row cannot tell how it is written."""
    day = lambda i: f"{i % 28 + 1:02d}/03/2024"  # noqa: E731
    table = rows(
        smoker=one_of("yes", "no", "unknown"), grade=one_of(1, 2, "3+"), when=day, y=one_of("a", "b")
    )
    (tmp_path / "train.csv").write_text(table)
    config = {"data": {"name": "files", "train": str(tmp_path / "train.csv")}, "partition": "natural",
              "parties": 1, "model": "logistic", "rounds": 2, "telemetry": QUIET}  # fmt: skip
    Session(make_config(config), solo(), run_dir=tmp_path / "run").run()
    run = RunDir(tmp_path / "run")
    new = tmp_path / "new.csv"
    new.write_text("age,smoker,grade,when\n60,yes,1,05/03/2024\n,,,\n60,no,1,05/03/2024\n")
    values = score(run, new).values
    assert np.isnan(values[1]).all()
    assert values[0, 0] != values[2, 0]
    write_scores(score(run, new), tmp_path / "s.csv")
    assert (tmp_path / "s.csv").read_text().splitlines()[2] == "2,,,"
    new.write_text("age,smoker,grade,when\n60,yes,1,45356\n")
    with pytest.raises(DataError, match="date"):
        score(run, new)


def test_column_names_match_despite_case_and_spacing(tmp_path: Path) -> None:
    """With marks that Python would write in another way."""
    text = rows(**{"Patient's \\ weight": one_of(50.5, 60, 70), "y": one_of("a", "b")})
    (tmp_path / "train.csv").write_text(text)
    config = {"data": {"name": "files", "train": str(tmp_path / "train.csv")}, "partition": "natural",
              "parties": 1, "model": "logistic", "rounds": 1, "telemetry": QUIET}  # fmt: skip
    Session(make_config(config), solo(), run_dir=tmp_path / "run").run()
    run = RunDir(tmp_path / "run")
    assert hpc_fl.tables.Preprocessor.loads(run.recipe.read_text()).columns == ("age", "Patient's \\ weight")
    assert score(run, tmp_path / "train.csv").values.shape == (60, 2)


def test_a_resumed_run_keeps_its_original_scaling(tmp_path: Path) -> None:
    path = tmp_path / "train.csv"
    path.write_text(ONE)
    config = {"data": {"name": "files", "local": True, "train": str(path)}, "model": "logistic", "rounds": 1,
              "telemetry": QUIET}  # fmt: skip
    Session(make_config(config), solo(), run_dir=tmp_path / "run").run()
    path.write_text(ONE + "yes,900,Rome,01.01.1999,more,1\n" * 9)
    config |= {"rounds": 2, "accept": ["test_rows_in_training"]}
    again = Session(make_config(config), solo(), run_dir=tmp_path / "run", resume=True)
    assert again.context.parties.recipe == hpc_fl.tables.Preprocessor.loads(
        RunDir(tmp_path / "run").recipe.read_text()
    )
    again.run()


def test_numeric_tables_are_not_preprocessed_for_an_own_model(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("y,a,b\n" + "1,200,3\n0,300,4\n" * 5)
    config = make_config({"data": {"name": "files", "train": str(tmp_path / "a.csv")}, "partition": "natural",
                          "parties": 1, "model": "logistic", "telemetry": QUIET})  # fmt: skip
    site = Session(config, solo(), model=lambda: torch.nn.Linear(2, 2), run_dir=tmp_path / "run").context
    assert site.parties.recipe is None
    assert any("data.prepare=auto" in note for note in site.parties.notes)
    with pytest.raises(ConfigError, match="was not learned from tables"):
        score(RunDir(tmp_path / "run"), tmp_path / "a.csv")


@pytest.mark.slow
def test_binary_classification_reports_auroc_and_related_metrics(tmp_path: Path) -> None:
    """The numbers are scikit-learn's, though only counts travel; and a rare class may count alike."""
    rng = np.random.default_rng(0)
    for site in range(3):
        x = rng.normal(size=(300, 2))
        y = rng.random(300) < 0.1
        rows = [[*row, "died" if bad else "alive"] for row, bad in zip(x + 1.2 * y[:, None], y, strict=True)]
        save(tmp_path / f"{SITES[site]}.csv", ["a", "b", "outcome"], rows, site)
    found = {}
    for balance in (False, True):

        def rank(transport: Transport, balance: bool = balance) -> None:
            own = {"name": "files", "local": True, "train": str(tmp_path / f"{SITES[transport.rank]}.csv")}
            own |= {"target": "outcome", "encoding": ENCODINGS[transport.rank]}
            tree: dict[str, Any] = {"data": own, "model": "logistic", "rounds": 8}
            tree |= {"telemetry": QUIET | {"report": True}, "training": {"balance_classes": balance}}
            Session(make_config(tree), transport, run_dir=tmp_path / f"run{balance}").run()

        run_ranks(3, rank)
        found[balance] = read_jsonl(tmp_path / f"run{balance}" / "metrics.jsonl")[-1]
    plain = found[False]
    alike = found[True]
    assert plain["auroc_by_party"].keys() == set(SITES)
    low, high = plain["auroc_interval"]
    assert low < plain["auroc"] < high
    assert alike["confusion"]["true_positive"] > plain["confusion"]["true_positive"]
    assert sum(plain["confusion"].values()) == 180
    assert "AUROC of mayo" in (tmp_path / "runFalse" / "report.html").read_text()


def test_metrics_from_histograms_match_those_from_exact_probabilities() -> None:
    rng = np.random.default_rng(0)
    y = rng.random(2000) < 0.3
    odds = rng.normal(size=2000) + 1.5 * y

    def scores_against(labels: torch.Tensor) -> dict:
        return scores(BinaryRows.of(torch.from_numpy(odds), labels).histogram().astype(np.float64))

    told = scores_against(torch.from_numpy(y).long())
    assert told["auroc"] == pytest.approx(roc_auc_score(y, odds), abs=1e-3)
    assert told["average_precision"] == pytest.approx(average_precision_score(y, odds), abs=2e-3)
    assert told["confusion"]["true_positive"] == (y & (odds > 0)).sum()
    assert scores_against(torch.zeros(2000, dtype=torch.long)) == {}


@pytest.mark.parametrize("task", ["classification", "regression"])
def test_several_targets_are_trained_and_scored(task: str, tmp_path: Path) -> None:
    """A table with gaps in one of them; two sites that write their classes in other words."""
    rng = np.random.default_rng(0)
    names = (("no", "yes"), ("nein", "ja"))
    for site, words in enumerate(names):
        lines = ["age;weight;died;back"]
        for row in range(200):
            age = rng.normal(60, 10)
            weight = rng.normal(80, 10)
            told = [age + rng.normal() > 60, weight + rng.normal() > 85]
            cells = (
                [words[one] for one in told]
                if task == "classification"
                else [f"{2 * age:.2f}", f"{-weight:.2f}"]
            )
            lines.append(
                ";".join([f"{age:.2f}", f"{weight:.2f}", *cells[:1], "" if row % 50 == 0 else cells[1]])
            )
        (tmp_path / f"{site}.csv").write_text("\n".join(lines) + "\n")

    def rank(transport: Transport) -> Any:
        own = {"name": "files", "local": True, "train": str(tmp_path / f"{transport.rank}.csv"), "task": task}
        config = make_config(
            {
                "data": own | {"target": ["died", "back"]}, "model": "logistic", "rounds": 30,
                "telemetry": QUIET, "training": {"epochs": 2, "optimizer": {"lr": 0.1}},
            }
        )  # fmt: skip
        session = Session(config, transport, run_dir=tmp_path / "run")
        assert session.parties.sizes.tolist() == [157, 157]
        return session.run().outcome.scores

    scores = run_ranks(2, rank)[0]
    new = tmp_path / "new.csv"
    new.write_text("weight,age\n100,40\n60,80\n")
    found = score(RunDir(tmp_path / "run"), new)
    if task == "classification":
        assert scores.accuracy > 0.9
        assert min(one["auroc"] for one in scores.told["by_target"].values()) > 0.95
        assert found.names == ("p(died: yes)", "p(back: yes)")
        assert (found.values > 0.5).tolist() == [[False, True], [True, False]]
    else:
        np.testing.assert_allclose(found.values, [[80, -100], [160, -60]], rtol=0.03)
        assert scores.told["by_target"].keys() == {"died", "back"}
        assert all(one["r2"] > 0.98 and one["rmse"] < 3 for one in scores.told["by_target"].values())


def columns_of(folder: Path, head: str, *rows: str) -> tuple[tuple[str, ...], str]:
    """What a table becomes, and all that is said of it."""
    (folder / "0.csv").write_text("\n".join([head, *rows]))
    made = hpc_fl.tables.files(str(folder / "0.csv"), target="y", prepare="auto")
    assert made.unprepared is not None
    prepared, recipe = made.unprepared().alone()
    return recipe.columns, "\n".join(prepared.notes)


def test_irregular_cells_are_parsed_and_reported(tmp_path: Path) -> None:
    """Both decimal signs, dates in two ways with one unknown, a number that is a person's."""
    days = ["2024-03-12" if i % 2 else "12.04.2024" for i in range(39)] + ["unbekannt"]
    rows = [f"{700 - 3 * i};{i + 0.5};{i},5;{days[i]};{i % 2}" for i in range(40)]
    names, said = columns_of(tmp_path, "Patient;lab;temp;when;y", *rows)
    assert names == ("lab", "temp", "when", "when is missing")
    assert "decimal commas in some columns" in said
    assert "1 cells without a date, as 'unbekannt', count as missing" in said
    assert "'Patient' numbers the rows and is no feature" in said


def test_yes_is_the_second_class_in_every_language() -> None:
    assert sorted_categories(["ja", "nein"]) == ("nein", "ja")
    assert sorted_categories(["oui", "no", "non", "yes", "unknown"]) == ("no", "yes", "unknown")
    assert sorted_categories(["W", "O", "S", "N"]) == ("N", "O", "S", "W")
    assert sorted_categories(["10", "9", "b", "A"]) == ("9", "10", "A", "b")


def test_unshared_categories_and_unfamiliar_new_values_get_warnings(tmp_path: Path) -> None:
    def table(no: str, yes: str, sex: str) -> str:
        return "y,age,sex\n" + "".join(
            f"{yes if i % 3 else no},{30 + i % 40},{'m' if i % 2 else sex}\n" for i in range(60)
        )

    made, recipe = recipe_of(tmp_path, table("no", "yes", "f"), table("nein", "ja", "w"))
    said = "\n".join(note for note in made.notes if note.startswith("warning"))
    assert "warning: 0: 'sex' has f where other tables have w" in said
    assert "'y'" not in said
    new = RawTable(
        (
            RawColumn("age", "number", np.array([365.0 * 50, np.nan])),
            RawColumn("sex", "text", np.array([0.0, 1.0]), ("d", "m")),
        ),
        RawColumn("y", "number", np.zeros(2)),
    )
    units, words = recipe.strange(new)
    assert "'age': the median is 1.825e+04" in units
    assert "1 rows have categories that the model does not know: d" in words
