"""Under differential privacy, no step before training lets one row influence other samples unnoticed."""

import csv
import json
from datetime import date

import numpy as np
import pytest
import torch

import hpc_fl
import hpc_fl.tables
from hpc_fl import data
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.engine.assemble.data.party_data import make_parties
from hpc_fl.engine.assemble.data.reading import read_data
from hpc_fl.engine.assemble.data.resume import read_resume_info
from hpc_fl.engine.plan.data.data_privacy import split_rule
from hpc_fl.engine.plan.data.resume_info import NEW_RUN, ResumeInfo
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError, DataError

QUIET = {"progress": False, "tensorboard": False, "report": False}
DP_SGD = {"training": {"dp": {"multiplier": 2.0}}}
POISSON = {"training": {"dp": {"multiplier": 2.0, "sampling": "poisson"}}}
PARTY_NOISE = {
    "strategy": {"name": "fedavg", "weighting": "equal"},
    "exchange": {"transforms": [{"name": "clip", "norm": 1}, {"name": "noise", "multiplier": 2}]},
}
DECLARED = {"ranges": {"a": [-4, 4], "b": [-4, 4]}, "categories": {"y": [0, 1]}}


def rows_of(seed, n=60):
    x = np.random.default_rng(seed).normal(size=(n, 3)).round(3)
    return [{"a": a, "b": b, "y": int(a + e > 0)} for a, b, e in x.tolist()]


def write(path, rows, delimiter=","):
    with path.open("w", newline="") as file:
        out = csv.DictWriter(file, [*rows[0]], delimiter=delimiter)
        out.writeheader()
        out.writerows(rows)
    return str(path)


def site(path, noise=DP_SGD, **options):
    section = {"name": "files", "local": True, "train": path, **options}
    tree = {"model": "logistic", "rounds": 1, "telemetry": QUIET, "data": section, **noise}
    return hpc_fl.make_config(tree | {"accept": ["noise_without_guarantee"]})


def parties_of(config, made=None, before=NEW_RUN, transport=None):
    made = made or read_data(config, before=before)
    return make_parties(config, made, transport or solo(), torch.device("cpu"), before=before)


def arrays(labels=2, **options):
    x = np.random.default_rng(0).normal(size=(80, 4)).astype("f")
    y = np.append(np.arange(70) % labels, np.zeros(10, int))
    return hpc_fl.from_arrays("mine", x[:70], y[:70], x[70:], y[70:], **options)


def last_record(result):
    return json.loads((result.run_dir / "metrics.jsonl").read_text().splitlines()[-1])


@pytest.mark.parametrize("noise", [DP_SGD, POISSON, PARTY_NOISE])
@pytest.mark.parametrize("options", [{}, DECLARED, {"online": 1}, {"prepare": "auto"}])
def test_the_split_does_not_depend_on_labels(tmp_path, noise, options):
    rows = rows_of(0)
    relabelled = [row | {"y": int(number % 3 == 0)} for number, row in enumerate(rows)]
    one, other = (
        parties_of(site(write(tmp_path / "s.csv", r), noise, **options)) for r in (rows, relabelled)
    )
    assert torch.equal(one.store.x, other.store.x)
    assert 0 < len(one.judged.x) < 25


@pytest.mark.parametrize("options", [{"prepare": "none"}, DECLARED, DECLARED | {"online": 1}])
def test_a_replaced_row_changes_one_sample_at_most(tmp_path, options):
    rows = rows_of(0, 20)
    base = parties_of(site(write(tmp_path / "s.csv", rows), **options))
    assert base.unbounded == ()
    changed = 0
    for number, row in enumerate(rows):
        other = [*rows[:number], {"a": 1e6, "b": -3, "y": 1 - row["y"]}, *rows[number + 1 :]]
        found = parties_of(site(write(tmp_path / "s.csv", other), **options))
        differ = (found.store.x != base.store.x).any(1) | (found.store.y != base.store.y)
        assert differ.sum() <= 1
        assert found.recipe == base.recipe
        changed += differ.sum()
    assert changed == len(base.store.x)


@pytest.mark.parametrize("options", [{}, DECLARED])
def test_a_removed_row_moves_no_other_under_poisson_sampling(tmp_path, options):
    def trained_on(rows):
        found = parties_of(site(write(tmp_path / "s.csv", rows), POISSON, **options))
        assert found.unbounded == ()
        return {tuple(row) for row in found.store.x.tolist()}

    rows = rows_of(0)
    everyone = trained_on(rows)
    for number in (0, 1, 30):
        rest = trained_on(rows[:number] + rows[number + 1 :])
        assert rest <= everyone
        assert len(everyone - rest) <= 1


def test_runs_without_noise_and_stored_runs_keep_the_stratified_split(tmp_path):
    path = write(tmp_path / "s.csv", rows_of(0))
    whole = hpc_fl.tables.files(path, holdout=0).parties["s"].train
    expected = whole.rows(data.partition.stratified_split(whole.labels, 12)[0])[0]
    stored = parties_of(site(path), before=ResumeInfo(legacy_split=True))
    for found in (parties_of(site(path, {}, prepare="none")), stored):
        assert np.array_equal(found.store.x, expected)
    assert "split depends on the labels" in stored.unbounded[0]
    assert parties_of(site(path, PARTY_NOISE), before=ResumeInfo(legacy_split=True)).unbounded == ()
    assert split_rule(site(path, POISSON)) == "content"


@pytest.mark.parametrize(
    ("change", "options", "reason", "declaration"),
    [
        (lambda _, row: row, {"prepare": "auto"}, "data.ranges", DECLARED),
        (lambda n, row: row | {"a": "" if n == 3 else row["a"]}, {}, "data.ranges", DECLARED),
        (lambda n, row: row | {"y": 2 if n == 3 else row["y"]}, {}, "data.classes", {"classes": 3}),
        (lambda n, row: row | {"id": n}, {}, "data.features", {"features": ["a", "b"]}),
        (lambda n, row: row | {"a": f"{n % 9},5", "b": n % 7}, {}, "data.decimal", {"decimal": ","}),
    ],
)
def test_an_inferred_step_voids_epsilon_until_it_is_declared(tmp_path, change, options, reason, declaration):
    path = write(tmp_path / "s.csv", [change(n, row) for n, row in enumerate(rows_of(0))], ";")
    [said] = parties_of(site(path, **options)).unbounded
    assert reason in said
    assert parties_of(site(path, **options, **declaration)).unbounded == ()
    assert parties_of(site(path, {}, **options)).unbounded == ()


def test_the_number_of_classes_does_not_reveal_the_only_positive_label(tmp_path):
    path = write(tmp_path / "s.csv", [row | {"y": 0} for row in rows_of(0)])
    assert [parties_of(site(path, noise)).dataset.classes for noise in (DP_SGD, PARTY_NOISE, {})] == [2, 2, 1]


@pytest.mark.parametrize(("facts", "legacy"), [({}, True), ({"format": 4}, False)])
def test_a_stored_run_is_recognised_by_the_format_that_it_began_with(tmp_path, facts, legacy):
    folder = RunDir(tmp_path)
    folder.config.touch()
    folder.versions.write_text(json.dumps({"given": [], "resumed": [{"format": 4}], **facts}))
    assert read_resume_info(folder, RunDir(tmp_path / "own"), solo(), site("s.csv")).legacy_split == legacy


def test_party_level_noise_needs_only_the_shared_steps_declared(tmp_path):
    path = write(tmp_path / "s.csv", [row | {"id": n} for n, row in enumerate(rows_of(0))])
    assert parties_of(site(path, PARTY_NOISE)).unbounded == ()
    assert "data.ranges" in parties_of(site(path, PARTY_NOISE, prepare="auto")).unbounded[0]


@pytest.mark.parametrize(
    ("tree", "made", "reason"),
    [
        (DP_SGD | {"partition": "dirichlet"}, arrays, "by their labels"),
        (POISSON | {"partition": "shards"}, arrays, "by their labels"),
        (DP_SGD | {"partition": "shuffle"}, arrays, None),
        (PARTY_NOISE | {"partition": "dirichlet"}, arrays, None),
        (DP_SGD | {"partition": "dirichlet"}, data.breast_cancer, None),
        (DP_SGD | {"partition": "shuffle"}, lambda: arrays(3), "number of classes"),
        (PARTY_NOISE, lambda: arrays(3), "number of classes"),
        (PARTY_NOISE, lambda: arrays(3, classes=3), None),
        (PARTY_NOISE | {"training": {"balance_classes": True}}, arrays, "balance_classes"),
        (DP_SGD | {"partition": "shuffle", "data": {"online": 1}}, arrays, None),
        (
            DP_SGD | {"partition": "natural", "data": {"online": 1}},
            lambda: arrays(groups=np.arange(70) % 2),
            None,
        ),
        (POISSON | {"partition": "natural"}, lambda: arrays(groups=np.arange(70) % 5), "parties=5"),
    ],
)
def test_pooled_data_have_an_epsilon_only_if_no_sample_moves_others(tree, made, reason):
    found = parties_of(hpc_fl.make_config({"model": "logistic", "parties": 2, **tree}), made())
    assert [reason in said for said in found.unbounded] == [True] * (reason is not None)
    assert any(note.startswith("epsilon protects") for note in found.notes) == (reason is None)


def test_text_is_split_by_name_and_overlapping_windows_void_epsilon(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))

    def made(lengths, **options):
        for number, length in enumerate(lengths):
            (tmp_path / f"{number}.txt").write_text("ab" * length)
        section = {"name": "text", "train": str(tmp_path / "*.txt"), "length": 8, "holdout": 0.4, **options}
        return parties_of(hpc_fl.make_config({"data": section, "parties": 2, "model": "logistic", **DP_SGD}))

    held_out = {tuple(np.unique(made(np.roll([900, 9, 9, 9, 9], n)).test.groups)) for n in range(5)}
    assert len(held_out) == 1
    assert made([20] * 5).unbounded == ()
    assert "data.stride" in made([20] * 5, stride=4).unbounded[0]


def test_declared_columns_are_clipped_scaled_and_encoded_cell_by_cell(tmp_path, caplog):
    rows = [
        {"age": "30", "seen": "2020-01-06", "sex": "F", "name": "x", "ill": "yes"},
        {"age": "250", "seen": "11.01.2020", "sex": "other", "name": "y", "ill": "No"},
        {"age": "n/a", "seen": "", "sex": "m", "name": "z", "ill": "true"},
        {"age": "<5", "seen": "2020-01-01", "sex": "m", "name": "w", "ill": ""},
    ]
    declared = {
        "ranges": {"age": [0, 120], "seen": [date(2020, 1, 1), "2020-01-11"]},
        "categories": {"sex": ["f", "m"], "ill": [False, True]},
    }
    made = read_data(site(write(tmp_path / "s.csv", rows), target="ill", holdout=0, **declared))
    x, y = made.parties["s"].train.rows(np.arange(3))
    assert x.tolist() == [[-0.5, 0, 0, 0, 1, 0], [1, 0, 1, 0, 0, 0], [0, 1, 0, 1, 0, 1]]
    assert (y.tolist(), made.classes, made.notes) == ([1, 0, 1], 2, ())
    assert hpc_fl.tables.Preprocessor.loads(made.recipe.dumps()) == made.recipe
    assert "1 cells of 'age' are clipped" in caplog.text


def test_a_regression_target_is_scaled_by_its_declared_range(tmp_path):
    path = write(tmp_path / "s.csv", [{"a": 0, "y": value} for value in (0, 75, 900)])
    made = hpc_fl.tables.files(path, task="regression", holdout=0, ranges={"a": (0, 1), "y": (0, 100)})
    assert made.parties["s"].train.rows(np.arange(3))[1].ravel().tolist() == [-1, 0.5, 1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"ranges": {"a": (0, 1)}}, "the target 'y' needs its classes"),
        ({"categories": {"y": ["0", "1"]}}, "only the target is declared"),
        ({"ranges": {"a": (1, 0)}, "categories": {"y": ["0", "1"]}}, "the lower one first"),
        (
            {"ranges": {"a": (0, 1)}, "categories": {"y": ["0", "1"]}, "features": ["b"]},
            "'b' must be declared",
        ),
        ({"ranges": {"a": (0, 1)}, "categories": {"y": ["0", "1"], "A": ["u"]}}, "declared twice"),
        ({"ranges": {"a": (0, 1)}, "categories": {"y": ["0", "2"]}}, "list every class"),
        ({"ranges": {"a": (0, 1)}, "categories": {"y": ["0", "1"]}, "decimal": ","}, "expected a number"),
        ({"ranges": {"c": (0, 1)}, "categories": {"y": ["0", "1"]}}, "no column 'c'"),
    ],
)
def test_a_wrong_declaration_is_named(tmp_path, options, message):
    with pytest.raises(DataError, match=message):
        hpc_fl.tables.files(write(tmp_path / "s.csv", rows_of(0)), **options)


def test_sites_must_share_one_declaration_and_a_lead_without_data_gets_it(tmp_path):
    def start(*options):
        paths = [None, *(write(tmp_path / f"s{n}.csv", rows_of(n)) for n in (1, 2))]
        configs = [site(path, **one) for path, one in zip(paths, options, strict=True)]
        return run_ranks(3, lambda transport: parties_of(configs[transport.rank], transport=transport))

    lead, one, _ = start({}, DECLARED, DECLARED)
    assert lead.recipe.declared
    assert lead.recipe == one.recipe
    with pytest.raises(DataError, match="rank 2 declares other columns"):
        start({}, DECLARED, {})


def test_sites_send_nothing_that_depends_on_their_training_rows(tmp_path, monkeypatch):
    from hpc_fl.engine.assemble.data import local_parties

    gather = local_parties.allgather_json
    sent = []
    monkeypatch.setattr(
        local_parties, "allgather_json", lambda to, what: gather(to, sent.append(what) or what)
    )
    test = write(tmp_path / "test.csv", rows_of(9))
    for rows in (rows_of(0), [row | {"a": 500, "y": 1} for row in rows_of(1)]):
        parties_of(site(write(tmp_path / "s.csv", rows), test=test))
    assert sent[0] == sent[1]


@pytest.mark.slow
def test_a_declared_run_has_an_epsilon_and_exports_nothing_of_its_rows(tmp_path, capsys):
    from hpc_fl.sites.export.apply import score

    stored = []
    shown = QUIET | {"progress": True}
    for seed in (0, 1):
        path = write(tmp_path / "s.csv", rows_of(seed))
        config = site(path, DP_SGD | {"privacy": {"epsilon": 50}, "telemetry": shown}, **DECLARED)
        result = hpc_fl.train(config, run_dir=tmp_path / str(seed))
        assert last_record(result)["epsilon"] > 0
        stored.append((result.run_dir / "preparation.json").read_text())
    assert stored[0] == stored[1]
    assert "outside epsilon" in capsys.readouterr().out
    assert score(RunDir(result.run_dir), tmp_path / "s.csv").values.shape == (60, 2)
    longer = config.model_copy(update={"rounds": 2})
    before = last_record(result)["epsilon"]
    assert last_record(hpc_fl.train(longer, run_dir=result.run_dir, resume=True))["epsilon"] > before


@pytest.mark.slow
def test_fitted_preprocessing_reports_no_epsilon_and_refuses_a_budget(tmp_path, capsys):
    from hpc_fl.cli.export import export

    path = write(tmp_path / "s.csv", rows_of(0))
    result = hpc_fl.train(site(path, prepare="auto"), run_dir=tmp_path / "run")
    assert last_record(result).get("epsilon") is None
    assert "data.ranges" in (result.run_dir / "events.jsonl").read_text()
    export(result.run_dir)
    assert "exact statistics" in capsys.readouterr().err
    with pytest.raises(ConfigError, match=r"data\.ranges"):
        hpc_fl.train(site(path, DP_SGD | {"privacy": {"epsilon": 8}}, prepare="auto"), run_dir=tmp_path / "b")


@pytest.mark.slow
def test_own_data_get_a_label_free_default_partition_and_no_stored_checksum(tmp_path):
    config = hpc_fl.make_config(
        {"model": "logistic", "parties": 2, "rounds": 1, "telemetry": QUIET, **DP_SGD}
    )
    result = hpc_fl.train(config, dataset=arrays(), run_dir=tmp_path)
    assert last_record(result)["epsilon"] > 0
    facts = json.loads((tmp_path / "versions.json").read_text())["data"]
    assert [name for name in facts if "training" in name] == ["training samples"]
    assert config.partition.name == "dirichlet"
    hpc_fl.train(config.model_copy(update={"rounds": 2}), dataset=arrays(), run_dir=tmp_path, resume=True)


@pytest.mark.slow
def test_cohorts_stay_secret_when_data_are_read_again(tmp_path):
    tree = {"model": "logistic", "parties": 20, "rounds": 5, "telemetry": QUIET, "partition": "shuffle"}
    tree |= PARTY_NOISE | {"data": {"online": 1}, "cohort": {"name": "poisson", "rate": 0.5}}
    cohorts = []
    for name in "ab":
        hpc_fl.train(hpc_fl.make_config(tree), dataset=lambda: arrays(), run_dir=tmp_path / name)  # noqa: PLW0108
        lines = (tmp_path / name / "metrics.jsonl").read_text().splitlines()
        cohorts.append([json.loads(line)["cohort"] for line in lines[1:]])
    assert cohorts[0] != cohorts[1]
