"""A partition file, or a table's column, says which samples each party has."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from support.methods import mlp, records_of
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.tables import files

X = np.random.default_rng(0).normal(size=(12, 6)).astype(np.float32)
X[:, 0] = np.arange(12)
Y = np.arange(12) % 2
SPLIT = {"south": [7, 0, 3], "north": [3, 4], "east": [11, 9, 8, 7]}
FILE = "partition={name: file, path: split.json}"
TABLE = "data={name: files, train: all.csv, target: died, party: hospital}"
HOSPITALS = ["st-mary", "st", "zurich"]
NOISE = "exchange.transforms=[{name: clip, norm: 1}, {name: noise, multiplier: 1}]"
DP_SGD = "training.dp={norm: 1, multiplier: 1}"
BASE = ["rounds=1", "device=cpu", "model=logistic", "training={epochs: 1, executor: loop}"]
QUIET = "telemetry={progress: false, tensorboard: false, report: false}"


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_split(SPLIT)


def write_split(split):
    Path("split.json").write_text(split if isinstance(split, str) else json.dumps(split))


def train(*settings, ranks=1, run_dir="run", **given):
    config = hpc_fl.make_config({}, [*BASE, QUIET, *settings])
    given["run_dir"] = run_dir
    return run_ranks(ranks, lambda transport: hpc_fl.train(config, transport=transport, **given), 120)[0]


def arrays():
    return hpc_fl.from_arrays("rows", X, Y, X, Y)


def tensors():
    samples = TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))
    return hpc_fl.from_torch(samples, samples)


def started(run_dir="run"):
    events = map(json.loads, Path(run_dir, "events.jsonl").read_text().splitlines())
    return next(event for event in events if event["event"] == "RunStarted")


def write_tables(*, text=False):
    """Write all.csv, whose hospitals alternate, and the same rows in a file for each hospital."""
    rng = np.random.default_rng(1)
    header = "patient,a,b,died"
    rows = {name: [] for name in HOSPITALS}
    lines = []
    for number, (a, b, c) in enumerate(rng.normal(size=(120, 3))):
        name = HOSPITALS[number % 3]
        second = rng.choice(["red", "blue", ""]) if text else f"{b:.2f}"
        rows[name].append(f"{1000 + number // 6 * 3 + number % 3},{a:.2f},{second},{int(a > c)}")
        lines.append(f"{name},{rows[name][-1]}")
    lines.insert(5, ",,,,")
    Path("all.csv").write_text("\n".join([f"hospital,{header}", *lines]))
    Path("sites").mkdir()
    for name in HOSPITALS:
        Path("sites", f"{name}.csv").write_text("\n".join([header, *rows[name]]))


@pytest.mark.parametrize(("dataset", "ranks"), [(arrays, 1), (tensors, 2)])
def test_each_party_trains_on_the_samples_of_the_file(dataset, ranks):
    seen = {}

    def local(_model, batches, context):
        seen[context.party, context.name] = sorted(row for x, _ in batches for row in x[:, 0].int().tolist())

    train(FILE, "training.batches=converted", ranks=ranks, dataset=dataset(), model=mlp, local=local)
    assert seen == {(party, name): sorted(rows) for party, (name, rows) in enumerate(SPLIT.items())}
    assert started()["facts"]["partition"] == "file (2 samples in several parties, 5 in none)"
    assert list(records_of(Path("run"))[0]["by_party"]) == list(SPLIT)


def test_a_list_of_lists_decides_the_number_of_parties_of_built_in_data():
    write_split([[party] for party in range(12)])
    train(FILE, "data={name: synthetic, samples: 20, shape: [4]}", "cohort={name: uniform, size: 11}")
    assert started()["parties"] == 12
    assert "by_party" not in records_of(Path("run"))[0]


def test_the_header_counts_the_samples_that_a_party_repeats():
    write_split([[0, 0, 0, 1], [1, 2]])
    train(FILE, "data={name: synthetic, samples: 20, shape: [4]}")
    assert started()["facts"]["partition"].endswith("2 repeated within a party)")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ('{"a": [0], "b": [12]}', "party 'b' of split.json has the index 12, but the data have 12"),
        ("[[0], [-1]]", "party 1 of split.json has the index -1"),
        ('{"a": [0], "b": []}', "party 'b' of split.json has no samples"),
        ('{"a": [0], "a": [1]}', "has party 'a' 2 times"),
        ('{"a": {"train": [0]}}', "party 'a' of split.json is not a list"),
        ("[0, 1, 1]", "party 0 of split.json is not a list"),
        ("[[0, 1.0]]", "has 1.0, which is not an integer"),
        ("[[true]]", "has True, which is not an integer"),
        ("{}", "has no parties"),
        ("0,1\n2,3", "is not JSON"),
    ],
)
def test_a_wrong_file_is_named(content, message):
    write_split(content)
    with pytest.raises(DataError, match=message):
        train(FILE, dataset=arrays())


def test_no_rank_waits_for_a_missing_file(capsys):
    Path("split.json").unlink()
    with pytest.raises(SystemExit):
        train(FILE, dataset=arrays(), ranks=2)
    assert "split.json cannot be read" in capsys.readouterr().err


def test_a_file_is_refused_where_the_samples_have_no_order_of_their_own():
    samples = TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))
    with pytest.raises(ConfigError, match="come as tables or by party"):
        train(FILE, dataset=hpc_fl.from_torch({"a": samples, "b": samples}, samples))
    write_tables()
    with pytest.raises(ConfigError, match=r"column in data\.party"):
        train(FILE, "data={name: files, train: sites/st.csv, target: died, subject: patient}")


def test_a_resume_refuses_a_changed_file_and_takes_a_reformatted_one():
    train(FILE, dataset=arrays())
    write_split(SPLIT | {"north": [3, 5]})
    with pytest.raises(ConfigError, match=r"checksum of partition\.path"):
        train(FILE, "rounds=2", dataset=arrays(), resume=True)
    write_split(SPLIT | {"west": [1]})
    with pytest.raises(DataError, match="has 4 parties, but the run began with 3"):
        train(FILE, "rounds=2", dataset=arrays(), resume=True)
    write_split(json.dumps(SPLIT, indent=2))
    assert train(FILE, "rounds=2", dataset=arrays(), resume=True).outcome.rounds_done == 2


@pytest.mark.parametrize("division", [FILE, TABLE])
@pytest.mark.parametrize("setting", [NOISE, DP_SGD, "data.local=true"])
def test_differential_privacy_and_local_data_refuse_both_forms(division, setting):
    with pytest.raises(ConfigError, match=r"partition: .*file|data\.party: given with"):
        hpc_fl.make_config({}, [division, setting])


@pytest.mark.parametrize("division", [FILE, TABLE])
def test_secure_aggregation_keeps_the_names_out_of_the_run_folder(division):
    write_tables(text=True)
    write_split({"st-mary": [0, 1], "st": [2, 3], "zurich": [4, 5]})
    given = {"dataset": arrays()} if division == FILE else {}
    subject = [] if given else ["data.subject=patient", "data.positive=1"]
    weights = "strategy={name: fedavg, weighting: {st-mary: 1, st: 2, zurich: 3}}"
    train(division, *subject, "exchange.secure={}", weights, run_dir="by_name", **given)
    train(division, *subject, "exchange.secure={}", ranks=3, **given)
    written = [path for path in Path("run").rglob("*") if path.is_file()]
    assert not [path for path in written if b"zurich" in path.read_bytes()]


@pytest.mark.parametrize(
    ("text", "settings"),
    [
        (False, ["data.exclude=[patient]"]),
        (True, ["data.subject=patient"]),
        (False, ["data.subject=patient", "data.ranges={a: [-4, 4]}", "data.categories={died: [0, 1]}"]),
    ],
)
def test_a_column_of_parties_equals_a_file_for_each_value(text, settings):
    write_tables(text=text)
    by_column = train(TABLE, *settings, ranks=2, run_dir="column")
    by_files = train("data={name: files, train: sites/*.csv, target: died}", *settings, ranks=2)
    torch.testing.assert_close(by_column.model.state_dict(), by_files.model.state_dict(), rtol=0, atol=0)
    assert by_column.outcome.scores.loss == by_files.outcome.scores.loss
    assert Path("column/preparation.json").read_text() == Path("run/preparation.json").read_text()
    assert list(by_column.outcome.scores.by_party) == HOSPITALS
    assert train(TABLE, *settings, "rounds=2", run_dir="column", resume=True).outcome.rounds_done == 2


def test_the_column_is_no_feature_of_parquet_or_of_a_test_table():
    import pyarrow as pa
    from pyarrow import parquet

    table = pa.table({"a": X[:, 1], "hospital": [7, 8, 8] * 4, "y": Y})
    parquet.write_table(table, "all.parquet")
    parquet.write_table(table, "test1.parquet")
    parquet.write_table(table.drop_columns("hospital"), "test2.parquet")
    data = files("all.parquet", test="test*.parquet", party="hospital")
    assert {name: len(party.train) for name, party in data.parties.items()} == {"7": 4, "8": 8}
    assert data.parties["7"].columns == ("a",)
    assert (len(data.test), data.test.shape, data.notes) == (24, (1,), ())


@pytest.mark.parametrize(
    ("pattern", "options", "message"),
    [
        ("a.csv", {"party": "ward"}, r"data\.party: a\.csv has no column 'ward'"),
        ("a.csv", {"party": "y"}, r"Remove it from data\.target"),
        ("*.csv", {"party": "site"}, "matches 2 files"),
        ("b.csv", {"party": "site"}, "no 'site' in 1 rows, first in line 3"),
        ("a.csv", {"party": "site"}, "line 4, column 'a': got 'high'"),
    ],
)
def test_a_wrong_column_of_parties_is_named(pattern, options, message):
    Path("a.csv").write_text("site,a,y\np,1,0\nq,2,1\np,high,1\n")
    Path("b.csv").write_text("site,a,y\np,1,0\n,2,1\n")
    with pytest.raises(DataError, match=message):
        files(pattern, **options)


def test_only_a_new_run_without_local_data_refuses_a_site_that_names_a_column(monkeypatch):
    write_tables()
    site = "data={name: files, train: all.csv, target: died, site: hospital, subject: patient}"
    with pytest.raises(DataError, match=r"set data\.party='hospital' instead"):
        train(site)
    train(site, "data.local=true", run_dir="local")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("hpc_fl.sites.data.hooks.require_site_is_no_column", lambda _: None)
        train(site)
    assert train(site, "rounds=2", resume=True).outcome.rounds_done == 2


def test_the_advice_about_identifiers_offers_the_column_as_the_parties():
    write_tables()
    with pytest.raises(DataError, match=r"data\.party='patient'"):
        train("data={name: files, train: sites/st.csv, target: died}")
