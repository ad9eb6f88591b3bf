"""A run under rotated 1-bit measures its sensitivity to the codec, and is otherwise as without that."""

import math
import random

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET
from torch import nn
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import RotatedOneBit, decode
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.callbacks.codec_noise import CodecNoise

pytestmark = pytest.mark.every_case

X = torch.randn(401, 60, generator=torch.Generator().manual_seed(0))
Y = X[:, :4] + 0.5 * torch.randn(401, 4, generator=torch.Generator().manual_seed(1))
TEST = 101
ADAM = {"steps": 4, "executor": "loop", "optimizer": {"name": "Adam", "lr": 0.01}}
ALONE = {"codec": "onebit", "collective": "allgather"}


def arrays(spread=1.0):
    x = torch.cat([X[:, :-2], spread * X[:, -2:]], 1)
    return hpc_fl.from_arrays("task", *(one.numpy() for one in (x[TEST:], Y[TEST:], x[:TEST], Y[:TEST])))


def train(folder, ranks=2, given=None, **keys):
    """Return rank 0's result, and the recorded noise by round."""
    asked = hpc_fl.make_config({
        "parties": 3, "rounds": 3, "partition": "shuffle", "telemetry": QUIET, "training": ADAM,
        "exchange": {"codec": "onebit"},
    } | keys)  # fmt: skip
    given = {"model": lambda: nn.Linear(60, 4), "dataset": arrays(), "run_dir": folder} | (given or {})
    result = run_ranks(ranks, lambda one: hpc_fl.train(asked, transport=one, **given))[0]
    records = read_jsonl(folder / "metrics.jsonl")
    return result, {one["round"]: one["codec_noise"] for one in records if "codec_noise" in one}


def summary(folder):
    return read_jsonl(folder / "events.jsonl")[-1]["summary"].get("1-bit noise")


def noise_warnings(caplog):
    return [text for text in caplog.messages if "noise of 1-bit moves" in text]


class Models(hpc_fl.Callback):
    def __init__(self):
        self.seen = {}

    def after_server_step(self, params, round_):
        self.seen[round_.number] = params.clone()


@pytest.mark.parametrize(
    ("ranks", "on_demand", "exact"), [(2, False, []), (3, True, []), (4, False, ["bias"])]
)
def test_the_noise_is_that_of_plain_torch(ranks, on_demand, exact, tmp_path):
    parts = TensorDataset(X[TEST:], Y[TEST:]), TensorDataset(X[:TEST], Y[:TEST])
    given = {"callbacks": [models := Models()], "dataset": hpc_fl.from_torch(*parts, on_demand=on_demand)}
    _, found = train(tmp_path, ranks, given, exchange={"codec": "onebit", "exact": exact})
    coded = torch.arange(244) < (240 if exact else 244)
    step = (models.seen[2] - models.seen[1]) * coded

    def loss(error):
        weight, bias = (models.seen[2] + error * coded).split([240, 4])
        return nn.functional.mse_loss(X[:TEST] @ weight.view(4, 60).T + bias, Y[:TEST]).item()

    changes = []
    for key in range(10**6, 10**6 + 8):
        decode(RotatedOneBit(key).encode(step), sent := torch.empty(244))
        changes.append(abs(loss(math.pi / 2 * sent - step) / loss(0) - 1))
    assert found == {3: pytest.approx(np.mean(changes), rel=1e-3)}
    assert summary(tmp_path) == f"{found[3]:.1%} of the loss, in round 3"


@pytest.mark.parametrize(("spread", "warnings"), [(1, 0), (300, 1)])
def test_only_raw_columns_warn_and_only_once_across_a_resume(spread, warnings, tmp_path, caplog):
    train(tmp_path, given={"dataset": arrays(spread)}, rounds=11)
    _, found = train(tmp_path, given={"dataset": arrays(spread), "resume": True}, rounds=13)
    assert list(found) == [10, 11, 13]
    assert len(noise_warnings(caplog)) == warnings
    for text in noise_warnings(caplog):
        assert all(part in text for part in (f"{found[10]:.0%}", "Standardise", "exchange.exact", "=fourbit"))


@pytest.mark.parametrize(("noise", "rounds"), [(0.19, []), (0.21, [11]), (0.49, [11]), (0.51, [10])])
def test_the_early_measurement_has_the_higher_limit(noise, rounds, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(
        CodecNoise, "_summed_scores", lambda *_: np.array([5, 1, *[1 + noise, 1 - noise] * 4])
    )
    train(tmp_path, 1, rounds=11, exchange=ALONE)
    assert [int(text.split("in round ")[1][:2]) for text in noise_warnings(caplog)] == rounds


@pytest.mark.parametrize(("wrong_labels", "warnings"), [(0, 0), (1, 1)])
def test_only_a_classifier_without_a_mistake_is_spared_the_warning(
    wrong_labels, warnings, tmp_path, caplog, monkeypatch
):
    monkeypatch.setattr("hpc_fl.engine.callbacks.codec_noise._FINAL_LIMIT", 0.0)
    labels = np.arange(len(X)) % 4
    x = (X + 10 * nn.functional.one_hot(torch.from_numpy(labels), 60)).numpy()
    labels[:wrong_labels] += 1
    given = {"dataset": hpc_fl.from_arrays("blobs", x[TEST:], labels[TEST:], x[:TEST], labels[:TEST])}
    result, found = train(tmp_path, given=given, rounds=8)
    assert result.accuracy == pytest.approx(1 - wrong_labels / TEST)
    assert found[8] > 0
    train(tmp_path, given=given | {"resume": True}, rounds=8)
    assert len(noise_warnings(caplog)) == warnings


def test_a_run_that_loses_its_patience_measures_its_last_round(tmp_path):
    result, found = train(tmp_path, given={"dataset": arrays(300)}, rounds=99, stop={"patience": 2})
    assert max(found) == result.outcome.rounds_done < 99
    assert found.keys() <= {10, max(found)}


class Drawing(nn.Sequential):
    """Draws from all global generators, in evaluation too."""

    def __init__(self):
        super().__init__(nn.Linear(60, 9), nn.BatchNorm1d(9), nn.Dropout(), nn.Linear(9, 4))

    def forward(self, x):
        return super().forward(x) + torch.rand(()) + random.random() + np.random.rand()  # noqa: NPY002


def test_the_measurement_changes_no_weight_draw_or_metric(tmp_path):
    def observed(switch):
        random.seed(0)
        np.random.seed(0)  # noqa: NPY002
        seen = []
        given = {"model": Drawing, "metrics": {"sum": lambda out, _: seen.append(out.sum().item()) or 0.0}}
        folder = tmp_path / str(switch)
        result, found = train(folder, 1, given, rounds=11, exchange=ALONE, evaluate={"codec_noise": switch})
        assert list(found) == [10, 11] * switch
        assert max(found.values(), default=0) < 0.1, "the draws must not count as noise"
        return [one.tolist() for one in result.model.state_dict().values()], seen, result.loss

    assert observed(True) == observed(False)


def test_a_failure_on_one_rank_ends_no_run(tmp_path, monkeypatch):
    expected, _ = train(tmp_path / "sound", rounds=11)
    load = CodecNoise._load_encoded_step

    def failing(self, *arguments):
        load(self, *arguments)
        if self.evaluator.transport.rank:
            raise MemoryError

    monkeypatch.setattr(CodecNoise, "_load_encoded_step", failing)
    result, found = train(tmp_path / "failing", rounds=11)
    assert (result.loss, found) == (expected.loss, {})
    assert summary(tmp_path / "failing").startswith("unknown")


@pytest.mark.parametrize(("copies", "is_measured"), [(1.9, False), (2.0, True)])
def test_the_measurement_needs_room_for_the_copies_of_all_ranks(copies, is_measured, tmp_path, monkeypatch):
    monkeypatch.setattr("hpc_fl.engine.callbacks.codec_noise.free_bytes", lambda _: copies * 4 * 61 * 4)
    _, noise = train(tmp_path)
    assert bool(noise) == is_measured
    assert ("host memory is short" in summary(tmp_path)) != is_measured


NOISE = [{"name": "clip", "norm": 1.0}, {"name": "noise", "multiplier": 0.1, "where": "local"}]


@pytest.mark.parametrize(
    "keys",
    [
        {"ranks": 1},
        {"exchange": {"codec": "qtopk"}},
        {"exchange": {"codec": "onebit", "warmup": 3}},
        {"exchange": {"codec": "onebit", "overlap": True}},
        {
            "exchange": {"codec": "onebit", "transforms": NOISE},
            "strategy": {"name": "fedavg", "weighting": "equal"},
        },
        {"training": ADAM | {"dp": {"multiplier": 1.0}}},
        {"training": ADAM | {"personal": ["bias"]}},
    ],
    ids=["one rank", "qtopk", "warm-up", "overlap", "noise", "DP-SGD", "personal"],
)
def test_other_runs_measure_nothing(keys, tmp_path):
    assert train(tmp_path, **keys)[1] == {}
    assert summary(tmp_path) is None


def test_sites_measure_nothing(tmp_path):
    rows = [f"{a:.3f},{b:.3f},{int(a > 0)}" for a, b in X[:, :2].tolist()]
    (tmp_path / "a.csv").write_text("\n".join(["a,b,y", *rows]))
    data = {"name": "files", "train": str(tmp_path / "a.csv"), "holdout": 0.2, "local": True}
    given = {"model": None, "dataset": None}
    keys = {"data": data, "model": "logistic", "partition": "natural", "exchange": ALONE}
    assert train(tmp_path / "run", 1, given, **keys)[1] == {}
