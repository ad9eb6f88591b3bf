"""A local step makes few more Python calls than a plain loop, which bound a GPU's speed on small models."""

import sys

import numpy as np
import pytest
import torch
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import solo
from hpc_fl.engine.session import Session

X = np.random.default_rng(0).standard_normal((40, 8), dtype=np.float32)
Y = np.arange(40) % 8


def model_of_62_tensors():
    return nn.Sequential(*(nn.Linear(8, 8) for _ in range(31)))


def calls_of(function):
    events = []
    earlier = sys.getprofile()
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        function()
    finally:
        sys.setprofile(earlier)
    return events.count("call") + events.count("c_call")


def calls_of_a_party(folder, **training):
    settings = {"parties": 1, "partition": "shuffle", "training": {"executor": "loop", **training}}
    data = hpc_fl.from_arrays("points", X[:32], Y[:32], X[32:], Y[32:])
    config = hpc_fl.make_config(settings)
    session = Session(config, solo(), run_dir=folder, model=model_of_62_tensors, dataset=data)
    session.federation.step()
    calls = calls_of(lambda: list(session.context.executor.train([0], session.federation.params, 1)))
    session.close()
    return calls


def calls_of_a_plain_step(name, clip_norm):
    model = model_of_62_tensors()
    parameters = list(model.parameters())
    options = {"fused": True} if name == "Adam" else {"foreach": True}
    optimizer = getattr(torch.optim, name)(parameters, **options)

    def step():
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(torch.from_numpy(X)), torch.from_numpy(Y)).backward()
        if clip_norm:
            nn.utils.clip_grad_norm_(parameters, clip_norm, foreach=True)
        optimizer.step()

    step()
    return calls_of(step)


@pytest.mark.every_case
@pytest.mark.parametrize(("name", "clip_norm"), [("Adam", None), ("SGD", 1.0), ("Adam", 1.0)])
def test_a_step_makes_about_as_many_calls_as_a_plain_loop(name, clip_norm, tmp_path):
    training = {"optimizer": {"name": name, "lr": 0.01}, "clip_norm": clip_norm}
    one_step = calls_of_a_party(tmp_path / "one", steps=1, **training)
    three_steps = calls_of_a_party(tmp_path / "three", steps=3, **training)
    assert 0 < (three_steps - one_step) / 2 <= 1.3 * calls_of_a_plain_step(name, clip_norm)
