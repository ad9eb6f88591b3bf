"""Random split models with random layers and mode changes: the gradient belongs to the returned loss."""

import itertools
import random
from copy import deepcopy
from dataclasses import replace

import pytest
import torch
from support.grids import full_only
from torch import nn
from torch.nn import functional
from torch.nn.utils import parametrizations

from hpc_fl.parallel import Split, split
from hpc_fl.parallel.traced.schedule import SCHEDULES

WIDTH = 4
OPTIONS = list(itertools.product(SCHEDULES, ["always", "except_last", "never"]))


class Noise(nn.Module):
    """Applies a random function in training mode."""

    def __init__(self, function):
        super().__init__()
        self.function = function
        self.p = 0.3

    def forward(self, x):
        return self.function(x, self.p) if self.training else x


def without_gradients(x, p):
    with torch.no_grad():
        mask = torch.rand_like(x) > p
    return x * mask


def without_autocast(x, p):
    with torch.autocast("cpu", enabled=False):
        return functional.dropout(x, p).sin()


class Attention(nn.Module):
    def __init__(self, need_weights):
        super().__init__()
        self.layer = nn.MultiheadAttention(WIDTH, 2, 0.3, batch_first=True)
        self.need_weights = need_weights

    def forward(self, x):
        return x + self.layer(x, x, x, need_weights=self.need_weights)[0]


class Recurrent(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.layer = kind(WIDTH, WIDTH, 2, dropout=0.3, batch_first=True)

    def forward(self, x):
        return x + self.layer(x)[0]


class Residual(nn.Sequential):
    def forward(self, x):
        return x + super().forward(x.clone())


class Moving(nn.Module):
    """Subtracts a running mean."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(WIDTH))

    def forward(self, x):
        if self.training:
            self.mean.lerp_(x.detach().mean((0, 1)), 0.5)
        return (x - self.mean).sin()


class Counting(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("steps", torch.tensor(1))

    def forward(self, x):
        if self.training:
            self.steps += 1
        return (x * (1 + 1 / self.steps)).sin()


class Halves(nn.Module):
    """Fills its output through views, with a layer in between at which a stage could begin."""

    def __init__(self):
        super().__init__()
        self.left = nn.Linear(WIDTH, WIDTH // 2)
        self.right = nn.Linear(WIDTH, WIDTH // 2)

    def forward(self, x):
        out = torch.zeros_like(x)
        out[..., : WIDTH // 2] = self.left(x)
        out[..., WIDTH // 2 :] = self.right(x)
        return out


def on_images(layer):
    return nn.Sequential(nn.Unflatten(2, (2, 2)), layer, nn.Flatten(2))


DRAWS = {
    "stochastic depth": lambda x, p: x * x.new_empty((x.shape[0], 1, 1)).bernoulli_(1 - p),
    "layer drop": lambda x, p: x + x.sin() * (torch.rand(()) > p),
    "rand": lambda x, p: x * torch.rand(x.shape, dtype=x.dtype).add(p),
    "randn_like": lambda x, p: x * (1 + p * torch.randn_like(x)),
    "normal": lambda x, p: x * torch.normal(torch.ones_like(x), p),
    "uniform_": lambda x, p: x * torch.empty_like(x).uniform_(p, 1),
    "bernoulli": lambda x, p: x * torch.bernoulli(torch.full_like(x, 1 - p)),
    "randint": lambda x, p: x * (p + torch.randint(3, x.shape)),
    "randperm": lambda x, p: x[:, torch.randperm(WIDTH)] + p,
    "multinomial": lambda x, p: x[..., torch.multinomial(torch.ones(WIDTH), WIDTH)] + p,
    "poisson": lambda x, p: x * torch.poisson(torch.full_like(x, 1 + p)),
    "gumbel": lambda x, p: functional.gumbel_softmax(x, 1 + p),
    "gamma": lambda x, p: x * torch._standard_gamma(torch.full_like(x, 1 + p)),
    "native_dropout": lambda x, p: torch.native_dropout(x, p, True)[0],
    "no_grad": without_gradients,
    "autocast": without_autocast,
}
RANDOM_LAYERS = {
    **{name: lambda draw=draw: Noise(draw) for name, draw in DRAWS.items()},
    "dropout": lambda: nn.Dropout(0.3),
    "dropout in place": lambda: nn.Dropout(0.3, inplace=True),
    "dropout1d": lambda: nn.Dropout1d(0.3),
    "dropout2d": lambda: on_images(nn.Dropout2d(0.3)),
    "dropout3d": lambda: nn.Sequential(nn.Unflatten(2, (1, 2, 2)), nn.Dropout3d(0.3), nn.Flatten(2)),
    "alpha dropout": lambda: nn.AlphaDropout(0.3),
    "feature alpha dropout": lambda: nn.FeatureAlphaDropout(0.3),
    "rrelu": nn.RReLU,
    "fused attention": lambda: Attention(False),
    "explicit attention": lambda: Attention(True),
    "lstm": lambda: Recurrent(nn.LSTM),
    "gru": lambda: Recurrent(nn.GRU),
}
OTHER_LAYERS = [
    lambda: nn.BatchNorm1d(WIDTH),
    lambda: nn.LayerNorm(WIDTH),
    lambda: nn.Conv1d(WIDTH, WIDTH, 3, padding=1),
    lambda: parametrizations.spectral_norm(nn.Linear(WIDTH, WIDTH)),
    Moving,
    Counting,
    Halves,
]


def random_module(rng, kinds):
    """One block on inputs (b, 4, 4) for each of the ``kinds`` of random layers."""
    blocks = []
    for kind in kinds:
        noise = RANDOM_LAYERS[kind]()
        linear = nn.Linear(WIDTH, WIDTH)
        other = rng.choice(OTHER_LAYERS)()
        layers = [noise, linear, other] if rng.random() < 0.5 else [other, linear, noise]
        blocks.append(rng.choice([nn.Sequential, Residual])(*layers))
    return nn.Sequential(*blocks, nn.Linear(WIDTH, WIDTH)).double()


def change(module, rng):
    """Do what scripts do between steps, to some of the layers."""
    for layer in list(module[:-1].modules()):
        if rng.random() < 0.2:
            layer.train(not layer.training)
        if hasattr(layer, "p") and rng.random() < 0.5:
            layer.p = rng.choice([0.1, 0.5])
        if rng.random() < 0.05:
            layer.requires_grad_(False)


def loss_of(outputs, targets):
    return (outputs - targets).square().mean()


def step(model, x, y, seed):
    model.module.zero_grad()
    torch.manual_seed(seed)
    loss = model.backward(x.clone(), y, loss_of)
    return loss, {name: p.grad for name, p in model.module.named_parameters()}, model.state_dict()


def slope(model, x, y, seed, direction):
    """The derivative of the returned loss along ``direction``, from two steps with the same draws."""
    start = deepcopy(model.state_dict())
    losses = []
    for shift in (1e-7, -1e-7):
        model.module.load_state_dict(
            {k: v + shift * direction[k] if k in direction else v for k, v in start.items()}
        )
        losses.append(step(model, x, y, seed)[0])
    model.module.load_state_dict(start)
    return (losses[0] - losses[1]) / 2e-7


def follows_its_inputs(layer):
    """Whether the layer's buffers depend on the weights, which only finite differences see."""
    return layer.training and isinstance(layer, Moving | parametrizations._SpectralNorm)


def check_step(model, x, y):
    """Compare a step's gradient with finite differences, and the step with those of all other options."""
    module = model.module
    plan = model.plan
    start = deepcopy(model.state_dict())
    direction = {name: torch.randn_like(p) for name, p in module.named_parameters() if p.requires_grad}
    derivative = slope(model, x, y, 1, direction)
    wanted = _, gradients, _ = deepcopy(step(model, x, y, 1))
    if not any(map(follows_its_inputs, module.modules())):
        implied = sum((gradients[name] * along).sum() for name, along in direction.items())
        torch.testing.assert_close(implied, derivative, rtol=1e-4, atol=1e-6)
    for schedule, checkpointing in OPTIONS:
        module.load_state_dict(start)
        options = replace(plan.options, schedule=schedule, checkpointing=checkpointing)
        other = Split(module, replace(plan, options=options), model.pipeline.workers)
        torch.testing.assert_close(step(other, x, y, 1), wanted, rtol=1e-9, atol=1e-11)
    return wanted


def check_against_plain_torch(model, x, y):
    """In evaluation mode no layer draws, and none depends on the rest of its batch."""
    plain = deepcopy(model.module.eval())
    plain.zero_grad()
    loss = loss_of(plain(x.clone()), y)
    loss.backward()
    wanted = loss.detach(), {name: p.grad for name, p in plain.named_parameters()}, plain.state_dict()
    torch.testing.assert_close(step(model, x, y, 0), wanted, rtol=1e-9, atol=1e-11)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [4, 9, *full_only(2)])
def test_a_step_follows_changes_of_the_module_whatever_the_options(seed):
    rng = random.Random(seed)
    torch.manual_seed(seed)
    module = random_module(rng, rng.sample(sorted(RANDOM_LAYERS), 3))
    x, y = torch.randn(2, 7, WIDTH, WIDTH).double()
    schedule, checkpointing = rng.choice(OPTIONS)
    common = {"microbatches": rng.randint(2, 3), "balance": "layers"}
    model = split(
        module, x, stages=rng.randint(2, 3), schedule=schedule, checkpointing=checkpointing, **common
    )
    step(model, x, y, 0)
    change(module, rng)
    wanted = check_step(split(deepcopy(module), x, stages=rng.randint(2, 3), **common), x, y)
    torch.testing.assert_close(step(model, x, y, 1), wanted, rtol=1e-9, atol=1e-11)
    check_against_plain_torch(model, x, y)


@pytest.mark.slow
def test_every_kind_of_random_layer_repeats_its_draw_and_draws_again_in_the_next_step():
    class Parallel(nn.ModuleList):
        def forward(self, x):
            return torch.stack([layer(x.clone()) for layer in self], 1)

    torch.manual_seed(0)
    noise = Parallel(kind() for kind in RANDOM_LAYERS.values())
    module = nn.Sequential(nn.Linear(WIDTH, WIDTH), noise, nn.Linear(WIDTH, WIDTH)).double()
    x = torch.randn(6, WIDTH, WIDTH).double()
    y = torch.randn(6, 1, WIDTH, WIDTH).double()
    model = split(module, x, microbatches=2, cuts=["2"])
    check_step(model, x, y)
    outputs = []
    for _ in range(6):
        model.accumulate(x, 2, lambda out, _: outputs.append(out.detach()) or out.sum())
    varies = torch.stack(outputs[::2]).std(0).amax((0, 2, 3)) > 1e-6
    assert dict(zip(RANDOM_LAYERS, varies.tolist(), strict=True)) == dict.fromkeys(RANDOM_LAYERS, True)


def test_values_that_cross_a_cut_are_differentiable_only_if_they_are_in_plain_torch():
    """The first output gets its gradient through views, and the running mean must get none."""
    torch.manual_seed(0)
    module = nn.Sequential(Halves(), Moving(), nn.Linear(WIDTH, WIDTH)).double()
    x, y = torch.randn(2, 6, WIDTH, WIDTH).double()
    model = split(module, x, stages=3, balance="layers")
    step(model, x, y, 0)
    assert not module[1].mean.requires_grad
    check_against_plain_torch(model, x, y)
