"""`train` runs the built-in CNN with its channels last, and the user's code gets the usual layers."""

import pytest
import torch
from laws.training_laws import config
from torch import nn
from torch.nn.utils import parameters_to_vector

import hpc_fl
from hpc_fl.models.cnn import FastCnn, cnn

IMAGE = (1, 8, 8)
SHORT = {
    "rounds": 1,
    "parties": 2,
    "data": {"name": "synthetic", "samples": 60, "shape": IMAGE, "classes": 3, "test_samples": 20},
    "model": {"name": "cnn", "channels": [3, 4], "hidden": 5},
}


def assert_has_the_usual_layout(model):
    images = torch.randn(4, *IMAGE, requires_grad=True)
    assert type(model) is nn.Sequential
    assert model[:4](images).is_contiguous()
    assert model[:4](images).shape[2:] == (4, 4)  # The pooling comes after the last ReLU.
    gradients = torch.autograd.grad(model(images).sum(), [images, *model.parameters()])
    assert parameters_to_vector(gradients).isfinite().all()  # This calls view().


@pytest.mark.parametrize("options", [{}, {"channels": (3,), "dropout": 0.5}, {"channels": (2, 3, 4)}])
def test_the_fast_form_computes_the_same_with_the_same_names(options):
    usual = cnn(IMAGE, 5, **options).eval()
    fast = FastCnn(*usual)
    images = torch.randn(4, *IMAGE)
    torch.testing.assert_close(fast(images), usual(images))
    assert list(fast.state_dict()) == list(usual.state_dict())


def test_the_public_function_has_the_usual_layout():
    assert_has_the_usual_layout(cnn(IMAGE, 5))


@pytest.fixture
def fast_passes(monkeypatch):
    passes = []
    forward = FastCnn.forward
    monkeypatch.setattr(FastCnn, "forward", lambda self, images: passes.append(1) or forward(self, images))
    return passes


def test_train_runs_the_fast_form_and_returns_the_usual_one(tmp_path, fast_passes):
    result = hpc_fl.train(config(**SHORT), run_dir=tmp_path)
    assert fast_passes
    assert_has_the_usual_layout(result.model)


@pytest.mark.parametrize("argument", ["local", "evaluate"])
def test_a_users_function_gets_the_usual_form(tmp_path, fast_passes, argument):
    models = []

    def function(model, *_):
        models.append(model)
        return {"loss": 1.0}

    hpc_fl.train(config(**SHORT), run_dir=tmp_path, **{argument: function})
    assert not fast_passes
    assert {type(model) for model in models} == {nn.Sequential}
