"""Pruning zeroes the smallest weights, and they stay zero."""

from pathlib import Path
from typing import Any

import pytest
import torch
from laws.training_laws import config, params_of, run
from torch import nn

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.callbacks.pruning import Pruning
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.training.context import Round


def pruned(folder: Path, name: str, rounds: int = 6, **more: Any) -> Session:
    prune = {"name": name, "keep": 0.25, "rounds": 4}
    training = {"epochs": 2, "batch_size": 8, "executor": "loop", "prune": prune}
    return run(solo(), folder, rounds=rounds, training=training, **more)


@pytest.mark.parametrize("codec", ["identity", "onebit"])
@pytest.mark.parametrize("name", ["magnitude", "lottery"])
def test_magnitude_pruning_reaches_the_target_density(name: str, codec: str, tmp_path: Path) -> None:
    session = pruned(tmp_path, name, exchange={"codec": codec, "collective": "allgather"})
    weights = [s.of(params_of(session)) for s in session.context.model.segments if len(s.shape) > 1]
    total = sum(w.numel() for w in weights)
    assert sum(int((w != 0).sum()) for w in weights) == round(0.25 * total)
    left = [record["weights_left"] for record in read_jsonl(tmp_path / "metrics.jsonl")]
    assert left == sorted(left, reverse=True)
    assert left[3] == left[5] == pytest.approx(0.25, abs=1 / total)
    assert left[0] == pytest.approx(0.25 + 0.75 * 0.75**3, abs=1 / total)


def test_structured_pruning_zeroes_hidden_units_and_keeps_output_layer(tmp_path: Path) -> None:
    session = pruned(tmp_path, "structured")
    first, last = (s.of(params_of(session)) for s in session.context.model.segments if len(s.shape) > 1)
    alive = (first != 0).any(1)
    assert int(alive.sum()) == round(0.25 * 7)
    assert (first[alive] != 0).all()
    assert (last != 0).all()  # no class is forgotten


def test_lottery_rewinds_even_with_very_few_weights(tmp_path: Path) -> None:
    """Also where the last ones went a round early."""
    prune = {"name": "lottery", "keep": 0.9, "rounds": 4}
    training = {"epochs": 2, "batch_size": 8, "executor": "loop", "prune": prune}
    session = run(solo(), tmp_path, rounds=5, training=training)
    losses = [record["loss"] for record in read_jsonl(tmp_path / "metrics.jsonl")]
    assert losses[3] > losses[2]
    assert losses[4] < losses[3]
    assert session.federation.round == 5


def test_unprunable_model_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="would end at its initial values"):
        pruned(tmp_path / "end", "lottery", rounds=4)
    training = {"personal": ["*weight"], "prune": {"name": "magnitude", "keep": 0.5, "rounds": 1}}
    with pytest.raises(ModelError, match="no weights that could be pruned"):
        run(solo(), tmp_path / "personal", training=training)


def test_lottery_resets_surviving_weights_to_their_initial_values(tmp_path: Path) -> None:
    session = pruned(tmp_path, "lottery", rounds=5, strategy={"name": "fedavg", "lr": 1e-30})
    first = Session(config(), solo(), run_dir=tmp_path / "first").federation.params
    found = params_of(session)
    assert torch.equal(found[found != 0], first[found != 0])


def test_round_without_updates_only_delays_pruning() -> None:
    model = FlatModel(nn.Linear(8, 5))
    pruning = Pruning(model=model, keep=0.2, rounds=3)
    params = model.values.clone()
    for round_ in (0, 1, 3):  # the last round of the schedule is missing
        pruning.after_server_step(params, Round(number=round_))
    assert pruning.metrics()["weights_left"] == pytest.approx(0.2)


def test_a_resumed_run_prunes_the_same(tmp_path: Path) -> None:
    whole = params_of(pruned(tmp_path / "whole", "magnitude"))
    pruned(tmp_path / "parts", "magnitude", rounds=2)
    training = {"epochs": 2, "batch_size": 8, "executor": "loop",
                "prune": {"name": "magnitude", "keep": 0.25, "rounds": 4}}  # fmt: skip
    for found in run_ranks(
        2, lambda t: params_of(run(t, tmp_path / "parts", rounds=6, resume=True, training=training))
    ):
        torch.testing.assert_close(found, whole, rtol=1e-4, atol=1e-6)


def test_pruning_is_rejected_without_a_global_model(tmp_path: Path) -> None:
    for changes in ({"strategy": "ensemble"}, {"exchange": {"topology": "ring"}}):
        with pytest.raises(ConfigError, match="no global model"):
            pruned(tmp_path, "magnitude", **changes)
