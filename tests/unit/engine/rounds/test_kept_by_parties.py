"""Per-party state that persists across rounds: optimiser state and personal parameters."""

from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET, config, params_of, run
from torch import nn

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.data import Dataset, from_arrays
from hpc_fl.engine.advice.notices import run_notices
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.strategies import Decentralised, Strategy

WHOLE = {"batch_size": None, "epochs": 1, "executor": "loop"}
OPTIMIZERS: list[dict[str, Any]] = [
    {"name": "AdamW", "lr": 0.02},
    {"name": "SGD", "lr": 0.1, "momentum": 0.9},
    {"name": "RMSprop", "lr": 0.01, "momentum": 0.5},
    {"name": "Rprop", "lr": 0.01},
]


@pytest.mark.parametrize("clip", [None, 0.5], ids=["", "clipped"])
@pytest.mark.parametrize("optimizer", OPTIMIZERS, ids=lambda one: one["name"])
def test_kept_optimizer_continues_across_round_boundaries(
    optimizer: dict[str, Any], clip: float | None, tmp_path: Path
) -> None:
    """One party, all of its samples in a batch: so many rounds of a step are a round of so many steps."""
    training = {**WHOLE, "optimizer": optimizer, "clip_norm": clip, "keep_optimizer": True}
    one: dict[str, Any] = {"parties": 1, "partition": "shuffle"}
    apart = params_of(run(solo(), tmp_path / "apart", rounds=6, training=training, **one))
    at_once = params_of(run(solo(), tmp_path / "once", rounds=1, training=training | {"epochs": 6}, **one))
    torch.testing.assert_close(apart, at_once, rtol=1e-4, atol=1e-5)
    anew = params_of(
        run(solo(), tmp_path / "anew", rounds=6, training=training | {"keep_optimizer": False}, **one)
    )
    assert (anew - at_once).abs().max() > 1e-3


@pytest.mark.parametrize("topology", [None, "ring"])
def test_kept_optimizer_state_is_checkpointed(topology: str | None, tmp_path: Path) -> None:
    training = {
        "batch_size": 8,
        "epochs": 1,
        "optimizer": {"name": "Adam", "lr": 0.01},
        "keep_optimizer": True,
    }
    changes: dict[str, Any] = {"training": training, "cohort": {"name": "uniform", "size": 3}}
    if topology:
        changes["exchange"] = {"topology": topology}
    whole = params_of(run(solo(), tmp_path / "whole", rounds=6, **changes))
    run(solo(), tmp_path / "parts", rounds=3, **changes)

    def go_on(transport: Transport) -> torch.Tensor:
        return params_of(run(transport, tmp_path / "parts", resume=True, rounds=6, **changes))

    for found in run_ranks(2, go_on):
        torch.testing.assert_close(found, whole, rtol=1e-4, atol=1e-6)


def test_memory_of_kept_optimizer_state_is_reported(tmp_path: Path) -> None:
    training = {"optimizer": {"name": "Adam", "lr": 0.01}, "keep_optimizer": True, "executor": "loop"}
    session = Session(config(training=training), solo(), run_dir=tmp_path)
    (line,) = [line for line in run_notices(session.context) if "keep_optimizer" in line]
    assert "2 numbers per parameter" in line
    assert "6 parties" in line


class TwoHeads(nn.Module):
    """A body that all share, and a head."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Linear(2, 8)
        self.head = nn.Linear(8, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(torch.tanh(self.body(x)))  # type: ignore[no-any-return]


def opposite() -> Dataset:
    """Return two parties that give the same inputs opposite labels."""
    x = np.random.default_rng(0).normal(size=(200, 2)).astype(np.float32)
    y = (x[:, 0] > 0).astype(np.int64)
    groups = np.repeat([0, 1], 100)
    return from_arrays("opposite", x, np.where(groups == 0, y, 1 - y), x[:4], y[:4], groups=groups)


def two_heads(transport: Transport, folder: Path, *, resume: bool = False, **changes: Any) -> Session:
    tree: dict[str, Any] = {
        "rounds": 20,
        "parties": 2,
        "data": {"name": f"{__name__}:opposite"},
        "partition": "natural",
        "model": {"name": f"{__name__}:TwoHeads"},
        "training": {"batch_size": 10, "epochs": 2, "optimizer": {"lr": 0.3}, "personal": ["head.*"]},
        "telemetry": QUIET,
        **changes,
    }
    session = Session(make_config(tree), transport, run_dir=folder, resume=resume)
    session.run()
    return session


@pytest.mark.wide
@pytest.mark.slow
@pytest.mark.parametrize("codec", ["identity", "onebit"])
@pytest.mark.parametrize("strategy", ["fedavg", "scaffold", "fedprox", "easgd", "fedadam"])
def test_personal_heads_learn_what_one_model_cannot(strategy: str, codec: str, tmp_path: Path) -> None:
    session = two_heads(solo(), tmp_path / "run", strategy=strategy, exchange={"codec": codec})
    last = read_jsonl(tmp_path / "run" / "metrics.jsonl")[-1]
    assert last["party_accuracy"]["min"] > 0.9
    assert last["party_accuracy"]["worst_tenth"] == last["party_accuracy"]["min"]
    heads = session.context.buffers.state()
    assert set(heads[0]) == {"head.weight", "head.bias"}
    assert (heads[0]["head.weight"] - heads[1]["head.weight"]).abs().max() > 0.5


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["dpsgd", "d2", "sgp", "gradient_tracking"])
def test_neighbours_mix_what_is_not_personal(strategy: str, tmp_path: Path) -> None:
    topology = {"name": "directed_ring" if strategy == "sgp" else "ring"}
    training = {"batch_size": 10, "epochs": 2, "optimizer": {"lr": 0.1}, "personal": ["head.*"]}
    changes: dict[str, Any] = {"strategy": strategy, "exchange": {"topology": topology}, "training": training}
    whole = two_heads(solo(), tmp_path / "run", **changes)
    last = read_jsonl(tmp_path / "run" / "metrics.jsonl")[-1]
    assert last["party_accuracy"]["min"] > 0.9
    two_heads(solo(), tmp_path / "cut", **changes, rounds=9)
    resumed = two_heads(solo(), tmp_path / "cut", **changes, resume=True)
    assert torch.equal(params_of(resumed), params_of(whole))


def test_personal_parameters_are_not_sent(tmp_path: Path) -> None:
    def sent(ranks: int, folder: str, personal: list[str]) -> int:
        training = {"batch_size": 10, "optimizer": {"lr": 0.3}, "personal": personal}
        run_ranks(ranks, lambda t: two_heads(t, tmp_path / folder, rounds=2, training=training) and None)
        return int(sum(read_jsonl(tmp_path / folder / "metrics.jsonl")[1]["bytes_sent"]["allreduce"]))

    body = 2 * 8 + 8
    head = 8 * 2 + 2
    assert sent(2, "all", []) == 2 * 4 * (body + head + 5)
    assert sent(2, "body", ["head.*"]) == 2 * 4 * (body + 5)


@pytest.mark.slow
def test_run_with_personal_parameters_resumes_bitwise(tmp_path: Path) -> None:
    whole = two_heads(solo(), tmp_path / "whole", rounds=6)
    two_heads(solo(), tmp_path / "parts", rounds=3)
    parts = two_heads(solo(), tmp_path / "parts", rounds=6, resume=True)
    assert torch.equal(params_of(parts), params_of(whole))
    for party, kept in whole.context.buffers.state().items():
        for name, tensor in kept.items():
            assert torch.equal(tensor, parts.context.buffers.state()[party][name])


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"training": {"personal": ["tail.*"]}}, "'tail.*' matches no parameter of the model (body.weight"),
        ({"training": {"personal": ["head.*"]}, "strategy": "fedsgd"}, "strategy: fedsgd"),
        ({"training": {"personal": ["head.*"], "executor": "vmap"}}, "its own state"),
        ({"training": {"keep_optimizer": True, "executor": "vmap"}}, "training.keep_optimizer"),
    ],
)
def test_invalid_party_state_settings_are_rejected(
    changes: dict[str, Any], line: str, tmp_path: Path
) -> None:
    with pytest.raises((ConfigError, ModelError)) as error:
        two_heads(solo(), tmp_path, **changes)
    assert line in str(error.value)
    assert len(str(error.value).splitlines()) == 1


class Told:
    """A transform and an aggregator that write down which round they are in."""

    seen: ClassVar[list[tuple[str, int, tuple[int, ...], tuple[int, ...], int]]] = []
    round: Any = None

    def _note(self, what: str) -> None:
        self.seen.append((what, self.round.number, self.round.cohort, self.round.counted, self.round.parties))

    def per_party(self, rows: Any, ids: Any, round_: int) -> None:
        self._note("before")

    def aggregate(self, mixed: Any) -> None:
        self._note("after")

    def __call__(self, rows: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        self._note("aggregator")
        assert len(rows) == len(self.round.counted)
        return rows.mean(0)


def test_the_rounds_context_reaches_transforms_and_aggregators(tmp_path: Path) -> None:
    Told.seen.clear()
    own = {"name": f"{__name__}:Told"}
    cohort = {"name": "fixed", "rounds": [[0, 2, 5]]}
    exchange = {"transforms": [own], "aggregator": own, "collective": "allgather"}
    run(solo(), tmp_path, rounds=1, cohort=cohort, exchange=exchange)
    said = {what: rest for what, *rest in Told.seen}
    assert said["before"] == [0, (0, 2, 5), (), 6]
    assert said["after"] == said["aggregator"] == [0, (0, 2, 5), (0, 2, 5), 6]


@pytest.mark.slow
def test_admms_residual_is_in_the_record_and_falls(tmp_path: Path) -> None:
    run(solo(), tmp_path, rounds=40, model="logistic", strategy={"name": "admm", "rho": 1.0})
    found = [record["dual_residual"] for record in read_jsonl(tmp_path / "metrics.jsonl")]
    assert 0 < found[-1] < 0.5 * found[0]


class Half(Strategy):
    """A strategy that applies half of the mean update."""

    def step(self, params: torch.Tensor, update: torch.Tensor, state: Any) -> None:
        params.add_(update, alpha=0.5)


class Alone(Decentralised):
    """Mixes as D-PSGD does."""


def test_custom_strategy_is_selected_by_import_path(tmp_path: Path) -> None:
    half = params_of(run(solo(), tmp_path / "own", strategy=f"{__name__}:Half"))
    same = params_of(run(solo(), tmp_path / "ours", strategy={"name": "fedavg", "lr": 0.5}))
    torch.testing.assert_close(half, same)
    ring: dict[str, Any] = {"exchange": {"topology": "ring"}}
    run(solo(), tmp_path / "ring", strategy=f"{__name__}:Alone", **ring)
    with pytest.raises(ConfigError, match=r"Half makes a Half; expected no exchange\.topology"):
        run(solo(), tmp_path / "wrong", strategy=f"{__name__}:Half", **ring)
    with pytest.raises(ConfigError, match=r"makes a Told; expected a subclass of hpc_fl.strategies.Strategy"):
        run(solo(), tmp_path / "other", strategy=f"{__name__}:Told")


class Normalised(nn.Module):
    """A model with normalisation statistics."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(2)
        self.last = nn.Linear(2, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(self.norm(x))  # type: ignore[no-any-return]


def shifted() -> Dataset:
    """Return two parties with the same task, whose features have different scales."""
    x = np.random.default_rng(0).normal(size=(200, 2)).astype(np.float32)
    y = (x[:, 0] > 0).astype(np.int64)
    groups = np.repeat([0, 1], 100)
    x[100:] = 50 * x[100:] + 1000
    return from_arrays("shifted", x, y, x[:4], y[:4], groups=groups)


@pytest.mark.slow
def test_personal_normalisation_layers_keep_their_statistics_local(tmp_path: Path) -> None:
    """Averaged ones fit neither party."""
    worst = {}
    for name, personal in (("own", ["norm.*"]), ("shared", [])):
        training = {"batch_size": 20, "epochs": 2, "optimizer": {"lr": 0.3}, "personal": personal}
        data = {"name": f"{__name__}:shifted"}
        model = {"name": f"{__name__}:Normalised"}
        session = two_heads(solo(), tmp_path / name, data=data, model=model, training=training)
        worst[name] = read_jsonl(tmp_path / name / "metrics.jsonl")[-1]["party_accuracy"]["min"]
        kept = session.context.buffers.state()[1]
        assert ("norm.running_mean" in kept) == bool(personal)
    assert worst["own"] > 0.95
    assert worst["shared"] < 0.8
