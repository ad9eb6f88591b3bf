"""``bench scaling case=sweep`` times the parties that ``train`` runs, and says where it takes other ones."""

import csv
import json
import re
import sys
from pathlib import Path
from tempfile import mkdtemp

import pytest
import torch

from hpc_fl.bench import run_benchmark
from hpc_fl.bench.scaling import sweep
from hpc_fl.bench.scaling.sweep import display, measurement
from hpc_fl.cluster.prediction.machine import ASSUMED
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.config import dump_config, load_config
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError

CODE = """
import numpy as np
import torch
from torch import nn
from torch.utils.data import IterableDataset

import hpc_fl
from hpc_fl.data import from_arrays

SIZES = {"bonn": 8, "oslo": 16, "rome": 24}

def rows(count):
    x = np.random.default_rng(count).normal(size=(count, 4)).astype(np.float32)
    return x, np.arange(count) % 2

def tensors(count):
    return list(zip(*map(torch.from_numpy, rows(count))))

def sites():
    return {name: (*rows(size), *rows(4)) for name, size in SIZES.items()}

def groups():
    return from_arrays("grouped", *rows(48), *rows(4), groups=np.repeat([0, 1, 2], [*SIZES.values()]))

def named():
    return hpc_fl.from_torch({name: tensors(size) for name, size in SIZES.items()}, tensors(4))

def texts():
    def pad(samples):
        tokens = nn.utils.rnn.pad_sequence([torch.ones(1 + row % 3, 4) for row in samples], batch_first=True)
        return {"tokens": tokens, "mask": tokens[..., :1], "labels": torch.tensor(samples) % 2}

    train = {name: list(range(size)) for name, size in SIZES.items()}
    return hpc_fl.from_torch(train, {name: [0, 1] for name in SIZES}, collate_fn=pad)

class Stream(IterableDataset):
    def __iter__(self):
        return iter(tensors(8))

def streams():
    return hpc_fl.from_torch({name: Stream() for name in SIZES}, tensors(4))

class Model(nn.Linear):
    def forward(self, tokens, mask=None):
        return super().forward(tokens if mask is None else (tokens * mask).mean(1))

def model():
    return Model(4, 2)
"""
SIZES = [8, 16, 24]
SOURCES = {
    "sites": "data: mine:sites",
    "groups": "data: mine:groups",
    "from_torch": "data: mine:named",
    "from_torch with padded dictionaries": "data: mine:texts",
    "files": "data: {name: files, train: 'site*.csv', test: test.csv}",
    "leaf": "data: {name: leaf, root: leaf}\npartition: natural",
}


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("mine.py").write_text(CODE)
    monkeypatch.delitem(sys.modules, "mine", raising=False)  # Other tests have a module of this name too.
    import mine

    users = {name: dict(zip("xy", (part.tolist() for part in mine.rows(size)), strict=True))
             for name, size in mine.SIZES.items()}  # fmt: skip
    for part in ("train", "test"):
        Path("leaf", part).mkdir(parents=True)
        leaf = {"users": list(users), "num_samples": SIZES, "user_data": users}
        Path("leaf", part, "all.json").write_text(json.dumps(leaf))
    for name, size in {"site1": 8, "site2": 16, "site3": 24, "test": 6}.items():
        lines = [",".join(map(str, (*x, y))) for x, y in zip(*mine.rows(size), strict=True)]
        Path(f"{name}.csv").write_text("\n".join(["a,b,c,d,y", *lines]))
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)
    del sys.modules["mine"]


@pytest.fixture(autouse=True)
def timed(monkeypatch):
    """Run the jobs on threads, and collect the sizes of the parties that each has trained."""
    sizes = []

    class Watched(Session):
        def close(self):
            if self.context.world.rank == 0:
                sizes.append(self.parties.sizes.tolist())
            super().close()

    def measure(point, config, rounds, *_):
        folder = Path(mkdtemp(dir="."))
        (folder / "job.yaml").write_text(dump_config(config))  # as the ranks of a real job get it
        loaded = load_config(folder / "job.yaml")
        return run_ranks(point.ranks, lambda ranks: measurement.measure(loaded, ranks, folder, rounds, 0))[0]

    monkeypatch.setattr(measurement, "Session", Watched)
    monkeypatch.setattr(measurement, "measure_links", lambda _: ASSUMED)
    monkeypatch.setattr(sweep, "measure_point", measure)
    monkeypatch.setattr(display, "draw", lambda *_: None)
    return sizes


def configure(keys, training="epochs: 1"):
    common = f"model: mine:model\ntraining: {{{training}, batch_size: 4, executor: loop}}"
    Path("mine.yaml").write_text(f"{common}\n{keys}")


def run(words):
    options = {"codec": "identity", "topology": "none", "ranks": "1", "rounds": "2"}
    options |= dict(word.split("=", 1) for word in words.split())
    run_benchmark("scaling", ["case=sweep", "mine.yaml", *map("=".join, options.items())], None)
    with Path("scaling.csv").open() as file:
        return list(csv.DictReader(file))


@pytest.mark.every_case
@pytest.mark.parametrize("source", SOURCES)
def test_natural_sites_are_timed_and_the_advice_leads_past_their_number(source, timed, capsys):
    configure(SOURCES[source])
    [row] = run("scaling=strong")
    said = capsys.readouterr()
    assert (timed, row["parties"]) == ([SIZES], "3")
    assert "Strong scaling has the run's 3 natural parties." in said.out

    advice = re.search(r"at most 3 ranks\. To go further.* (total=\d+)", said.err)[1]
    run(f"scaling=strong ranks=4 {advice}")
    assert timed[1] == [8] * 6
    assert "replaces the run's 3 natural parties: partition shuffle" in capsys.readouterr().out


@pytest.mark.every_case
@pytest.mark.parametrize("source", SOURCES)
def test_weak_scaling_adds_parties_of_the_mean_sites_size_and_says_so(source, timed, capsys):
    configure(SOURCES[source] + "\ncohort: {name: uniform, size: 2}")
    run("scaling=weak ranks=1,2")
    assert timed == [[16] * 2, [16] * 4]
    said = "3 natural parties: each new party draws 16 samples from all data, and all train in every round"
    assert said in capsys.readouterr().out


@pytest.mark.every_case
@pytest.mark.parametrize(
    "keys", ["parties: 3", "parties: 5", "parties: 2\npartition: natural", "evaluate: {holdout: 0.25}"]
)
def test_strong_scaling_has_the_parties_of_train_under_the_users_keys(keys, timed):
    configure(f"data: mine:sites\n{keys}")
    run("scaling=strong")
    assert timed == [Session(load_config("mine.yaml"), solo(), run_dir="trained").parties.sizes.tolist()]


@pytest.mark.every_case
@pytest.mark.parametrize("topology", ["none", "ring"])
@pytest.mark.parametrize("source", ["sites", "from_torch"])
def test_the_predicted_wait_is_that_for_the_largest_site(source, topology):
    configure(SOURCES[source])
    [row] = run(f"scaling=strong topology={topology}")
    # On two ranks, the largest site takes as long as the other two together.
    assert json.loads(row["busiest"])[:3] == [1, 0.5, 0.5]
    _, [(ranks, (computing, _, _, waiting), _)] = json.loads(row["prediction"])
    assert (ranks, computing) == (2, pytest.approx(float(row["computing"]) / 2))
    assert waiting == pytest.approx(0, abs=1e-9)


def test_a_cohort_is_named_as_the_end_of_strong_scaling(capsys):
    configure("data: mine:sites\ncohort: {name: uniform, size: 2}")
    run("scaling=strong")
    assert "at most 2 ranks. To go further, enlarge the cohort" in capsys.readouterr().err
    run("scaling=strong cohort=all")
    assert "at most 3 ranks" in capsys.readouterr().err


def test_a_graph_of_the_sites_is_timed_with_them_and_skipped_for_other_parties(timed, capsys):
    Path("links.txt").write_text("bonn oslo\noslo rome\n")
    configure("data: mine:named\nexchange: {topology: {name: file, path: links.txt}}")
    [row] = run("topology=file")
    assert (timed, row["scaling"]) == ([SIZES], "strong")
    assert json.loads(row["prediction"])[1]
    assert "skipped scaling=weak" in capsys.readouterr().err


def test_streams_are_timed_as_they_are_and_never_as_other_parties(timed, capsys):
    configure("data: mine:streams", training="steps: 2")
    [row] = run("")
    assert (len(timed), row["scaling"], row["parties"]) == (1, "strong", "3")
    said = capsys.readouterr().err
    assert "skipped scaling=weak" in said
    assert "let the data function return more parties" in said
    with pytest.raises(ConfigError, match="none of these combinations"):
        run("scaling=strong total=6")


def test_a_partition_that_from_torchs_parties_would_ignore_is_refused():
    configure("data: mine:named")
    with pytest.raises(ConfigError, match="partition: has no effect"):
        run("partition=shuffle")
