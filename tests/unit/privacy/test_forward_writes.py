"""DP-SGD trains a model whose ``forward`` constrains its weights, and refuses one that stores samples."""

import pytest
import torch
from laws.training_laws import QUIET
from torch import nn
from torch.nn import functional as F  # noqa: N812
from torch.utils.data import default_collate

import hpc_fl
from hpc_fl.comm.threads.transport import solo
from hpc_fl.core.flat import FlatModel
from hpc_fl.errors import ModelError
from hpc_fl.privacy.dp_sgd import PrivateBackward
from hpc_fl.privacy.mechanism import GaussianMechanism
from hpc_fl.training.objectives.losses import LOSSES

X = torch.randn(13, 12, generator=torch.Generator().manual_seed(0))
Y = torch.arange(13) % 3


@pytest.fixture(autouse=True)
def _silent_mechanism(monkeypatch):
    monkeypatch.setattr(GaussianMechanism, "noise", lambda _, size, *__: torch.zeros(size, dtype=torch.int64))


def max_norm(weight):
    norms = weight.norm(dim=1, keepdim=True)
    return weight * (norms.clamp(max=0.25) / (norms + 1e-8))


def assign(parameter, values):
    parameter.data = values


def copy_to_data(parameter, values):
    parameter.data.copy_(values)


@torch.no_grad()
def copy_without_grad(parameter, values):
    parameter.copy_(values)


CONSTRAINTS = {
    "unit norm": F.normalize,
    "centred": lambda weight: weight - weight.mean(1, keepdim=True),
    "max-norm": max_norm,
    "decay": lambda weight: 0.9 * weight,
}
every_write = pytest.mark.parametrize("write", [assign, copy_to_data, copy_without_grad])


class Net(nn.Module):
    """Writes ``change(self, weight, x, labels)`` to its first weight in each training pass."""

    def __init__(self, write, change):
        super().__init__()
        self.hidden = nn.Linear(12, 65)
        self.head = nn.Linear(65, 3)
        self.write = write
        self.change = change
        self.previous = 0.0

    def forward(self, x, labels=None):
        if self.training and torch.is_grad_enabled():
            self.write(self.hidden.weight, self.change(self, self.hidden.weight.detach(), x, labels))
        self.previous = x.detach().mean()
        return self.head(self.hidden(x).tanh())


class WithLoss(Net):
    def forward(self, x, labels):
        logits = super().forward(x, labels)
        return {"loss": F.cross_entropy(logits, labels), "logits": logits}


def constrained(write, name, kind=Net):
    return kind(write, lambda _net, weight, *_: CONSTRAINTS[name](weight))


def train(folder, model, *, private=True, collate=None, **training):
    training = {"executor": "loop", "optimizer": {"name": "SGD", "lr": 0.1}, "steps": 3} | training
    if private:
        training["dp"] = {"norm": 20.0, "multiplier": 1e-3}
    config = hpc_fl.make_config({"rounds": 1, "parties": 1, "training": training, "telemetry": QUIET})
    rows = list(zip(X, Y, strict=True))
    data = hpc_fl.from_torch({0: rows}, rows, classes=3, collate_fn=collate)
    return hpc_fl.train(config, model=model, dataset=data, transport=solo(), run_dir=folder)


@every_write
@pytest.mark.parametrize("name", CONSTRAINTS)
@pytest.mark.parametrize("micro_batch", [None, 4])
def test_every_sample_meets_the_constraint_once_and_leaves_no_write(write, name, micro_batch):
    module = constrained(write, name)
    model = FlatModel(module)
    before = model.params.clone()
    backward = PrivateBackward(model, LOSSES["cross_entropy"], 20.0, 1e-3, micro_batch=micro_batch)
    for _ in range(2):
        model.clear_grads()
        backward(X, Y)
        assert torch.equal(model.params, before)
    expected = torch.autograd.grad(F.cross_entropy(module(X), Y), model.parameters)
    for parameter, gradient in zip(model.parameters, expected, strict=True):
        torch.testing.assert_close(parameter.grad, gradient, rtol=0, atol=1e-3)


@pytest.mark.parametrize("name", ["unit norm", "centred", "max-norm"])
def test_an_assigned_constraint_trains_as_without_dp_sgd(tmp_path, name):
    private = train(tmp_path / "private", lambda: constrained(assign, name), batch_size=13)
    plain = train(tmp_path / "plain", lambda: constrained(assign, name), batch_size=13, private=False)
    torch.testing.assert_close(private.model.state_dict(), plain.model.state_dict(), rtol=0, atol=1e-3)


def test_an_assignment_without_a_fixed_point_acts_once_in_a_step(tmp_path):
    def model():
        net = Net(assign, lambda _net, weight, *_: weight + 100)  # tanh saturates, so no gradient is left.
        nn.init.zeros_(net.hidden.weight)
        return net

    assert train(tmp_path, model).model.hidden.weight.mean().item() == pytest.approx(300, abs=1)


def test_a_sample_without_a_label_does_not_count_as_another_write(tmp_path):
    def collate(samples):
        x, y = default_collate(samples)
        return x, y.where(y != 2, -100)

    result = train(tmp_path, lambda: constrained(assign, "decay", WithLoss), collate=collate, batch_size=13)
    assert result.loss < result.initial_scores.loss


LEAKS = {
    "inputs": lambda _net, weight, x, _labels: F.normalize(weight + x.mean(0)),
    "weakly": lambda _net, weight, x, _labels: F.normalize(weight) + 1e-7 * x.mean(0),
    "labels": lambda _net, weight, _x, labels: F.normalize(weight) + 1e-6 * labels.sum(),
    "one sample": lambda _net, weight, x, _labels: F.normalize(weight) + 1e-6 * (x == X[5]).all(),
    "whether": lambda _net, weight, _x, labels: weight if labels.any() else 0.9 * weight,
    "the previous pass": lambda net, weight, *_: F.normalize(weight) + 1e-3 * net.previous,
}


@every_write
@pytest.mark.parametrize("leak", LEAKS)
@pytest.mark.parametrize("batch_size", [1, 13])
def test_a_write_that_depends_on_the_samples_is_refused(tmp_path, write, leak, batch_size):
    with pytest.raises(ModelError, match=r"changes the parameter hidden\.weight outside the noise"):
        train(tmp_path, lambda: WithLoss(write, LEAKS[leak]), batch_size=batch_size, steps=13)


@pytest.mark.parametrize("batch_size", [1, 13])
def test_an_assignment_that_follows_a_running_maximum_is_refused(tmp_path, batch_size):
    def scaled_by_peak(net, weight, x, _labels):
        net.peak = max(getattr(net, "peak", 1.0), x.abs().max().item())
        return F.normalize(weight) / net.peak

    # The batches are random, and all of 50 steps are empty with a probability of 1e-23.
    with pytest.raises(ModelError, match=r"changes the parameter hidden\.weight outside the noise"):
        train(tmp_path, lambda: Net(assign, scaled_by_peak), batch_size=batch_size, steps=50)


def test_an_initialisation_from_the_first_batch_is_refused():
    scales = [X[0].std()]
    module = Net(copy_to_data, lambda _net, weight, *_: weight * scales.pop() if scales else weight)
    module.unbatchable = nn.RNN(1, 1)
    with pytest.raises(ModelError, match="outside the noise"):
        PrivateBackward(FlatModel(module), LOSSES["cross_entropy"], 1.0, 1.0)(X, Y)
