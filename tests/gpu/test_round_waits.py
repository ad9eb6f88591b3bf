"""A round waits for the GPU once for each party, however many layers the model has."""

from functools import partial

import numpy as np
import pytest
import standin
import torch
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import solo
from hpc_fl.core.flat import FlatModel
from hpc_fl.engine.session import Session
from hpc_fl.training import executor

pytestmark = pytest.mark.standin

X = np.random.default_rng(0).standard_normal((64, 4), dtype=np.float32)
Y = np.arange(64) % 2


def normalised(layers):
    return nn.Sequential(*(nn.BatchNorm1d(4) for _ in range(layers)), nn.Linear(4, 2))


def within_unit_range(layers):
    """Its outputs never prove that they are no probabilities, so each batch is checked."""
    return nn.Sequential(normalised(layers), nn.Hardtanh(0.0, 1.0))


def waits_of_a_round(folder, model, parties, settings):
    base = {"parties": parties, "partition": "shuffle", "checkpoint": {"best": False}}
    config = hpc_fl.make_config(base, ["training.steps=1", "training.executor=loop", *settings])
    data = hpc_fl.from_arrays("points", X[:48], Y[:48], X[48:], Y[48:])
    session = Session(config, solo(), run_dir=folder, model=model, dataset=data)
    session.federation.step()
    session.federation.rounds.evaluate()
    with standin.record() as activity:
        session.federation.step()
        scores = session.federation.rounds.evaluate()
    session.close()
    assert scores.party_accuracy is not None
    assert scores.in_unit_range == (model.func is within_unit_range)
    return activity.syncs


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("model", "settings"),
    [(normalised, []), (normalised, ["exchange.topology=ring"]), (within_unit_range, [])],
    ids=["batchnorm", "ring", "unit-range"],
)
def test_a_party_adds_one_wait_and_a_layer_none(model, settings, tmp_path):
    few = waits_of_a_round(tmp_path / "few", partial(model, 1), 3, settings)
    many = waits_of_a_round(tmp_path / "many", partial(model, 3), 6, settings)
    assert len(many) - len(few) == 3, str(many)


@pytest.mark.every_case
@pytest.mark.parametrize("download_bytes", [1, 100, 1 << 20])
def test_the_mean_local_state_is_right_however_many_parties_share_a_download(download_bytes, monkeypatch):
    monkeypatch.setattr(executor, "_DOWNLOAD_BYTES", download_bytes)
    model = FlatModel(normalised(2).cuda(), personal=["0.weight", "2.bias"])
    buffers = executor.LocalBuffers(model)
    initial = model.local_state()
    states = {party: {} for party in range(5)}
    for offset, (name, tensor) in enumerate(reversed(initial.items())):
        for party, state in states.items():
            state[name] = tensor + party + offset
    buffers.restore(states)
    buffers.enter_mean(solo())
    torch.testing.assert_close(model.local_state(), states[2])
