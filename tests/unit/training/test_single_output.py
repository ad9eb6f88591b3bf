"""An output that holds exactly one tensor is that tensor."""

from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import pytest
import torch
from laws.batch_runs import QUIET, mlp, points, train, weights
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812

import hpc_fl
from hpc_fl.core.forward import read_output


@dataclass
class Denoised:
    state: Tensor | None = None
    sample: Tensor | None = None


class Pair(NamedTuple):
    state: Tensor | None
    sample: Tensor


FORMS = {
    "dictionary": lambda tensor: {"state": None, "sample": tensor},
    "dataclass": lambda tensor: Denoised(sample=tensor),
    "named tuple": lambda tensor: Pair(None, tensor),
}
RUNS = {
    "loop": {},
    "vmap": {"training": {"executor": "vmap"}},
    "private": {"training": {"dp": {"multiplier": 1e-9}}},
    "stages": {"parallel": {"stages": 2, "trace": True}},
    "shards": {"parallel": {"shards": 2}},
}


class Named(nn.Module):
    def __init__(self, form):
        super().__init__()
        self.net = mlp()
        self.form = form

    def forward(self, x):
        return self.form(self.net(x))


def data(_rank=0):
    return hpc_fl.from_arrays("points", *points(18, 0), *points(9, 1))


@pytest.mark.parametrize("form", FORMS)
def test_the_only_tensor_is_the_logits_or_if_it_is_a_scalar_the_loss(form):
    logits = torch.ones(2, 3)
    loss = torch.ones(())
    assert read_output(FORMS[form](logits)) == (logits, None)
    assert read_output(FORMS[form](loss)) == (None, loss)


def test_a_lone_loss_with_dimensions_stays_the_loss():
    assert read_output({"loss": torch.tensor([1.0, 3.0])}) == (None, 2.0)


def test_one_of_several_tensors_is_not_chosen():
    assert read_output({"sample": torch.ones(2), "states": (torch.ones(2),)}) == (None, None)


@pytest.mark.parametrize("form", ["dictionary", "dataclass"])
@pytest.mark.parametrize("run", RUNS)
def test_a_named_tensor_trains_like_the_plain_one(tmp_path, form, run):
    expected = train(tmp_path / "plain", mlp, data, **RUNS[run])
    named = train(tmp_path / "named", partial(Named, FORMS[form]), data, **RUNS[run])
    torch.testing.assert_close(weights(named), weights(expected))
    assert (named.loss, named.accuracy) == pytest.approx((expected.loss, expected.accuracy))


class Predictor(nn.Module):
    """Returns twice the usual loss in training mode, and otherwise its prediction."""

    def __init__(self):
        super().__init__()
        self.net = mlp()

    def forward(self, x, labels=None):
        if self.training and labels is not None:
            return {"loss": 2 * F.cross_entropy(self.net(x), labels)}
        return {"prediction": self.net(x)}


def test_a_model_that_predicts_only_in_evaluation_mode_trains_on_its_own_loss(tmp_path):
    def run(model, rate):
        training = {"optimizer": {"name": "SGD", "lr": rate}, "executor": "loop"}
        settings = {"rounds": 1, "parties": 1, "partition": "shuffle", "telemetry": QUIET}
        config = hpc_fl.make_config(settings | {"training": training})
        folder = tmp_path / model.__name__
        return hpc_fl.train(
            config, model=model, dataset=data(), evaluate=lambda *_: {"loss": 0}, run_dir=folder
        )

    torch.testing.assert_close(weights(run(Predictor, 0.1)), weights(run(mlp, 0.2)))
