"""With data.subject, all rows of a person are on one side of every split, and stored runs keep theirs."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.released_runs import ReleasedRuns
from visit_tables import sessions, visits, write

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.data import LocalData, Source, as_local
from hpc_fl.data.local import training_people
from hpc_fl.data.people import known_people
from hpc_fl.data.provenance import AS_GIVEN
from hpc_fl.engine.plan.data.data_privacy import privacy_claim
from hpc_fl.engine.session import Session
from hpc_fl.errors import DataError
from hpc_fl.tables import files

DECLARED = {"ranges": {"who": (0, 1000), "crp": (-4, 4)}, "categories": {"died": ["0", "1"]}}
READINGS: dict[str, dict[str, Any]] = {
    "fitted": {"prepare": "auto"},
    "numbers": {"prepare": "none"},
    "declared": DECLARED,
    "online": {"grows": True},
    "position": {"split": "position"},
    "content": {"split": "content", **DECLARED},
    "regression": {"prepare": "auto", "task": "regression"},
}


def read(pattern: Path | str, **options: Any) -> LocalData:
    return as_local(files(str(pattern), target="died", subject="patient", **options))


def who(*sources: Source | None) -> set[float]:
    """Return the people by a feature that shows them, whatever the codes say."""
    people = set()
    for source in sources:
        if source is None:
            continue
        has_declared_features = source.shape == (4,)  # They are sorted, and each has an indicator.
        person_column = 2 if has_declared_features else 0
        features = source.rows(np.arange(len(source)))[0]
        people.update(features[:, person_column].tolist())
    return people


@pytest.mark.parametrize("reading", READINGS)
def test_no_person_is_on_both_sides_in_any_of_a_sites_files(tmp_path: Path, reading: str) -> None:
    columns = [visits(61, 1), visits(43, 2, first=40)]
    columns[1]["patient"] = [name.lower() for name in columns[1]["patient"]]
    for name, table in zip("ab", columns, strict=True):
        write(tmp_path / f"{name}.csv", **table)
    parties = read(tmp_path / "*.csv", **READINGS[reading]).parties.values()
    train = who(*(one.train for one in parties))
    held_out = who(*(one.held_out for one in parties))
    assert not train & held_out
    assert len(train | held_out) == 83
    assert 8 <= len(held_out) <= 26
    assert sum(len(one.train) + len(one.held_out) for one in parties) == sum(len(c["who"]) for c in columns)
    for party in parties:
        assert not any("patient" in name for name in party.columns)
        assert len(set(known_people(party.held_out))) == len(who(party.held_out))
    opened = files(str(tmp_path / "*.csv"), target="died", subject="patient", **READINGS[reading])
    assert training_people(opened) == len(train)


@pytest.mark.parametrize("prepare", ["auto", "none"])
def test_the_split_is_stratified_by_person_and_ignores_the_order_of_rows(
    tmp_path: Path, prepare: str
) -> None:
    columns = visits(50)
    found = []
    for rows in (np.arange(len(columns["who"])), np.random.default_rng(0).permutation(len(columns["who"]))):
        path = write(tmp_path / "a.csv", **{name: np.array(one)[rows] for name, one in columns.items()})
        held_out = read(path, prepare=prepare).parties["a"].held_out
        found.append(set(known_people(held_out)))
        assert (len(found[-1]), len(set(known_people(held_out)[held_out.labels == 1]))) == (10, 3)
    assert found[0] == found[1]


def test_new_rows_move_nobody_in_an_online_run(tmp_path: Path) -> None:
    columns = visits(80)
    early, late = (
        read(write(tmp_path / "a.csv", **{k: v[:rows] for k, v in columns.items()}), grows=True).parties["a"]
        for rows in (150, None)
    )
    assert who(early.train) < who(late.train)
    assert who(early.held_out) < who(late.held_out)


@pytest.mark.parametrize("reading", ["fitted", "numbers", "declared"])
def test_missing_subjects_and_people_in_the_test_file_get_warnings(tmp_path: Path, reading: str) -> None:
    columns = visits(20, each=4)
    columns["patient"][:3] = ["", "NA", ""]
    train = write(tmp_path / "a.csv", **columns)
    test = write(tmp_path / "t.csv", **visits(9, 1, 18, each=2))
    data = read(train, test=test, **READINGS[reading])
    assert (len(data.parties["a"].train), len(set(known_people(data.test)))) == (77, 9)
    assert "warning: a.csv: 3 rows have no 'patient' (data.subject), and are not used" in data.notes
    assert any("2 values of 'patient' (data.subject) are in both" in note for note in data.notes)


def test_the_subject_is_no_feature_on_request_and_must_exist(tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", **visits(20))
    for features in (["patient", "crp", "who"], ["*"]):
        assert set(read(path, features=features).parties["a"].columns) == {"crp", "who"}
    for subject, says in (("died", "cannot be the target"), ("person", "has no column 'person'")):
        with pytest.raises(DataError, match=says):
            as_local(files(path, target="died", subject=subject, prepare=None))


def test_an_array_can_be_the_subject(tmp_path: Path) -> None:
    columns = visits(30)
    np.savez(tmp_path / "a.npz", x=columns["who"][:, None], died=columns["died"], patient=columns["patient"])
    party = read(tmp_path / "a.npz").parties["a"]
    assert (len(who(party.train)), len(who(party.held_out)), len(who(party.train, party.held_out))) == (
        24,
        6,
        30,
    )


@pytest.mark.parametrize("online", [None, 1])
def test_evaluate_holdout_keeps_people_apart_across_parties(tmp_path: Path, online: int | None) -> None:
    path = write(tmp_path / "a.csv", **visits(90))
    data = {"subject": "patient", "local": False, "online": online, "prepare": "none"}
    more = {"parties": 3, "partition": "shuffle", "evaluate": {"holdout": 0.25}, "rounds": 2}
    parties = sessions(tmp_path, [path], data, **more)[0].parties
    train, judged = (set(store.x[:, 0].tolist()) for store in (parties.store, parties.judged))
    test = who(parties.dataset.test)
    assert min(map(len, (train, judged, test))) > 8
    assert len(train) + len(judged) + len(test) == len(train | judged | test) == 90
    x = parties.judged[1][0][:, 0].tolist()
    assert len(set(zip(x, parties.people.judged(1, len(x)), strict=True))) == len(set(x))


def test_a_vertical_run_splits_by_the_label_owners_subject(tmp_path: Path) -> None:
    columns = visits(40)
    ids = [f"v{row}" for row in range(len(columns["who"]))]
    lab = write(tmp_path / "lab.csv", visit=ids, crp=columns.pop("crp"))
    ward = write(tmp_path / "ward.csv", visit=ids, **columns)
    data = {"id": "visit", "subject": "patient"}
    parties = sessions(tmp_path, [ward, lab], data, partition="vertical")[0].parties
    train = set(parties.store.x[:, 0].tolist())
    held_out = who(parties.test)
    assert len(train) + len(held_out) == len(train | held_out) == 40
    assert len(set(parties.people.test(len(parties.test)))) == len(held_out)


@pytest.mark.slow
def test_auroc_on_pure_noise_is_chance_only_with_data_subject(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    person = np.repeat(np.arange(300), rng.integers(2, 11, 300))
    stable = {f"m{n}": rng.normal(size=300).round(2)[person] for n in range(12)}
    path = write(tmp_path / "a.csv", id=person, **stable, died=rng.integers(2, size=300)[person])
    training = {
        "executor": "loop",
        "epochs": 40,
        "batch_size": 256,
        "optimizer": {"name": "Adam", "lr": 0.01},
    }
    found = []
    for key in ("exclude", "subject"):
        folder = tmp_path / key
        sessions(folder, [path], {key: "id", "prepare": "auto"}, model="mlp", training=training)
        found.append(read_jsonl(folder / "rank0" / "metrics.jsonl")[-1])
    assert found[0]["auroc"] > 0.95
    assert 0.35 < found[1]["auroc"] < 0.65
    assert found[1]["auroc_interval"][0] < 0.5 < found[1]["auroc_interval"][1]


def test_epsilon_is_said_to_protect_a_row_and_not_a_person() -> None:
    data = {"name": "files", "local": True, "subject": "patient"}
    config = hpc_fl.make_config({"data": data, "training": {"dp": {"multiplier": 1.0, "norm": 1.0}}})
    assert "one row, not one person" in privacy_claim(config, AS_GIVEN, text=False)


@pytest.mark.parametrize(
    ("name", "column"), [("fitted", "patient"), ("numeric", "patient_id"), ("vertical", "sno")]
)
def test_a_released_run_resumes_with_its_split_and_features(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, released_run: ReleasedRuns, name: str, column: str
) -> None:
    """The tables have identifiers, counters and dates that a new run would treat otherwise."""
    monkeypatch.chdir(shutil.copytree(released_run("f7b0551/tables"), tmp_path / "copy"))
    expected = json.loads(Path("expected.json").read_text())[name]
    trees = [
        expected["config"] | {"rounds": 4, "data": expected["config"]["data"] | {"train": file}}
        for file in expected["files"]
    ]

    def resume(transport: Any) -> Session:
        session = Session(hpc_fl.make_config(trees[transport.rank]), transport, run_dir=name, resume=True)
        session.run()
        return session

    notes = run_ranks(len(trees), resume)[-1].parties.notes
    last = read_jsonl(Path(name) / "metrics.jsonl")[-1]
    assert (last["loss"], last["accuracy"]) == pytest.approx(
        (expected["loss"], expected["accuracy"]), rel=1e-5
    )
    assert any(repr(column) in note and "stays a feature, as when the run began" in note for note in notes)


@pytest.mark.parametrize("key", ["exclude", "subject"])
def test_a_new_run_resumes_identically(tmp_path: Path, key: str) -> None:
    tables = [write(tmp_path / f"{n}.csv", **visits(25, n, first=100 * n)) for n in range(2)]
    sessions(tmp_path / "cut", tables, {key: "patient"})
    resumed = sessions(tmp_path / "cut", tables, {key: "patient"}, rounds=2, resume=True)
    whole = sessions(tmp_path / "whole", tables, {key: "patient"}, rounds=2)
    assert resumed[1].parties.judged.x.tolist() == whole[1].parties.judged.x.tolist()
    assert resumed[1].federation.model.values.tolist() == whole[1].federation.model.values.tolist()
