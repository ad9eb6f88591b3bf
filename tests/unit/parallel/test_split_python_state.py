"""A split model follows the Python values that its forward pass reads, or says why it cannot."""

import random
import secrets
import threading
from copy import deepcopy
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.errors import ModelError
from hpc_fl.parallel import split
from hpc_fl.parallel.traced import capture, retrace

GAIN = 1.0
X = torch.linspace(-1, 2, 24).view(6, 4).double().sin()


class Apply(nn.Module):
    """Calls ``function(self, x)``."""

    def __init__(self, function, **attributes):
        super().__init__()
        self.function = function
        vars(self).update(attributes)

    def forward(self, x):
        return self.function(self, x)


def around(*layers):
    module = nn.Sequential(nn.Linear(4, 4), *layers, nn.Linear(4, 4)).double()
    generator = torch.Generator().manual_seed(0)
    for parameter in module.parameters():
        nn.init.uniform_(parameter, -1, 1, generator)
    return module


def gradients(module):
    return {name: p.grad for name, p in module.named_parameters()}


def assert_plain_step(model, *arguments):
    module = model.module
    arguments = arguments or (X,)
    module.zero_grad()
    loss = module(*arguments).square().sum()
    loss.backward()
    wanted = loss.detach(), gradients(module)
    module.zero_grad()
    found = model.accumulate(arguments, 2, lambda outputs, _: outputs.square().sum())
    torch.testing.assert_close((found, gradients(module)), wanted)


@pytest.fixture
def traces(monkeypatch):
    """A list that grows with each trace after the first."""
    found = []
    monkeypatch.setattr(
        retrace, "capture_like", lambda *a, **k: found.append(0) or capture.capture_like(*a, **k)
    )
    return found


@pytest.mark.slow
def test_each_kind_of_python_value_is_followed(monkeypatch, traces):
    offset = 0.0
    options = {"scales": [1.0]}

    class Layer(nn.Module):
        power = 1

        def forward(self, x):
            x = self.activation(x * self.options["scales"][0] / self.config.temperature) ** self.power
            return x * GAIN + offset + self.shift

    layer = Layer()
    layer.options, layer.config, layer.activation = options, SimpleNamespace(temperature=1.0), torch.tanh
    layer.shift = torch.zeros(4)
    model = split(module := around(layer), X)
    module.steps_done = 1  # not read by the forward pass
    assert_plain_step(model)
    assert not traces
    changes = [
        lambda: options["scales"].insert(0, 2.0),
        lambda: setattr(layer.config, "temperature", 0.5),
        lambda: setattr(layer, "activation", torch.sin),
        lambda: setattr(layer, "shift", torch.ones(4)),
        lambda: setattr(Layer, "power", 2),
        lambda: monkeypatch.setitem(globals(), "GAIN", 3.0),
        lambda: layer.register_forward_hook(lambda _, __, outputs: -outputs),
    ]
    for change in changes:
        change()
        assert_plain_step(model)
    offset = 1.0
    with pytest.warns(RuntimeWarning, match="traced 8 more times, last because of the variable offset"):
        assert_plain_step(model)


def test_arguments_that_are_no_tensors_and_other_lengths_are_followed():
    class Scaled(nn.Sequential):
        def forward(self, x, scale):
            return super().forward(x * scale).sum(1) / x.shape[1]

    x = X.view(6, 1, 4).repeat(1, 2, 1)
    model = split(Scaled(*around()), (x, 2.0))
    assert_plain_step(model, x, 0.5)
    assert_plain_step(model, x.repeat(1, 2, 1), 0.5)
    with pytest.raises(ModelError, match="other arguments than the example"):
        model.backward((x, torch.tensor(2.0)), X, functional.mse_loss)


@pytest.mark.parametrize("tracer", ["export", "fx"])
def test_layers_keep_evaluation_mode_and_each_mode_is_traced_once(monkeypatch, traces, tracer):
    if tracer == "fx":
        monkeypatch.setattr(capture, "_trace_with_export", lambda *_, **__: 1 / 0)
    noise = Apply(lambda self, x: functional.alpha_dropout(x, 0.5, self.training))
    module = around((noise if tracer == "fx" else nn.BatchNorm1d(4)).eval())
    model = split(module, X, checkpointing="always")
    for _ in range(2):
        before = deepcopy(module.state_dict())
        assert_plain_step(model)
        torch.testing.assert_close(module.state_dict(), before)
        frozen = model.backward(X, X, functional.mse_loss)
        module.train()
        assert model.backward(X, X, functional.mse_loss) != frozen
        module[1].eval()
    assert len(traces) == 1


def count_calls(self, x):
    self.calls += 1
    return x * min(1, self.calls / 100)


def remember(self, x):
    x, self.last = x if self.last is None else x + self.last, x.detach().mean(0)
    return x


@pytest.mark.parametrize(
    ("layer", "cause"),
    [
        (Apply(count_calls, calls=0), "changes 1.calls"),
        (Apply(remember, last=None), "changes 1.last"),
        (Apply(lambda _, x: x * (random.random() > 1e-9)), "Python's random module"),
        (Apply(lambda _, x: x * (np.random.rand() > 1e-9)), "numpy.random"),  # noqa: NPY002
        (Apply(lambda self, x: x * (self.rng.random() > 1e-9), rng=np.random.default_rng(0)), "1.rng"),
        (Apply(lambda _, x: x * (np.random.default_rng().random() > 1e-9)), "a new Python or NumPy"),
        (Apply(lambda _, x: x * torch.rand(4, generator=torch.Generator())), r"(default |rand\.)generator"),
        (Apply(lambda _, x: x if torch.rand(()) > 1e-9 else -x), "a random number from aten.rand"),
        (Apply(lambda self, x: x * torch.rand(4, generator=self.own), own=torch.Generator()), "generator"),
    ],
)
def test_a_forward_pass_that_no_trace_can_repeat_is_rejected_with_the_cause(layer, cause):
    with pytest.raises(ModelError, match=cause):
        split(around(layer), X)


def test_another_threads_random_token_is_no_draw_of_the_model():
    def beside_a_writer(_, x):
        writer = threading.Thread(target=secrets.token_hex)  # As the best round's thread names its folder.
        writer.start()
        writer.join()
        return x

    module = around(Apply(beside_a_writer))
    expected = module(X).detach()
    torch.testing.assert_close(split(module, X)(X), expected)


def test_a_cache_that_the_first_pass_fills_is_no_obstacle(traces):
    def cached(self, x):
        if self.table is None:
            self.table = torch.arange(4.0)
        self.table = self.table.to(x.device)
        return x + self.table

    assert_plain_step(split(around(Apply(cached, table=None)), X))
    assert not traces


class Averaging(nn.Sequential):
    """Assigns a new tensor to its buffer, whose old value the backward pass needs."""

    def __init__(self, *layers):
        super().__init__(*layers)
        self.register_buffer("mean", torch.ones(4, dtype=torch.float64))

    def forward(self, x):
        x = self[0](x) * self.mean
        self.mean = self.mean / 2 + x.detach().mean(0)
        return self[1](x - self.mean)


def test_buffers_that_are_assigned_are_updated_or_named():
    module = Averaging(Averaging(*around()), around())
    plain = deepcopy(module)
    model = split(module, X, checkpointing="always")
    model.accumulate(X, 3, lambda outputs, _: outputs.square().sum())
    for part in X.chunk(3):
        plain(part).square().sum().backward()
    torch.testing.assert_close(
        (gradients(module), module.state_dict()), (gradients(plain), plain.state_dict())
    )
    queue = Apply(lambda self, x: setattr(self, "seen", torch.cat([self.seen, x.detach()])) or x)
    queue.register_buffer("seen", X)
    with pytest.raises(ModelError, match=r"loses the update of the buffer 1\.seen"):
        split(around(queue), X)


def test_a_loss_that_is_left_on_a_layer_is_pointed_out():
    def penalised(self, x):
        self.penalty = x.square().mean()
        return x

    with pytest.warns(RuntimeWarning, match=r"stores a tensor in 1\.penalty"):
        split(around(Apply(penalised)), X)


class Round(torch.autograd.Function):
    @staticmethod
    def forward(_, x):
        return x.round()

    @staticmethod
    def backward(_, gradient):
        return gradient


def test_what_a_change_turns_on_is_checked_too():
    layer = Apply(lambda _, x: x)
    model = split(around(layer), X)
    layer.function = lambda _, x: x * random.random()
    with pytest.raises(ModelError, match="Python's random module"):
        assert_plain_step(model)
    layer.function = lambda _, x: Round.apply(x)
    with pytest.raises(ModelError, match=r"the gradients of 0\.\w+ would differ"):
        assert_plain_step(model)
    model.place()
    with pytest.raises(ModelError, match="now uses the autograd function Round"):
        assert_plain_step(model)


def test_the_ranks_of_a_party_follow_a_change_together_or_all_stop():
    def rank(party):
        module = around(nn.Linear(4, 4), nn.BatchNorm1d(4).eval())
        with capture.TRACING:
            plain = deepcopy(module).train()
            for part in X.chunk(2):
                plain(part).square().sum().backward()
        model = split(module, X, cuts=["1"], party=party, deferred_batchnorm=False)
        model.place()
        module.train()
        model.accumulate(X, 2, lambda outputs, _: outputs.square().sum())
        model.gather()
        torch.testing.assert_close(dict(module.named_buffers()), dict(plain.named_buffers()))
        for name in filter(model.holds, gradients(module)):
            torch.testing.assert_close(gradients(module)[name], gradients(plain)[name])
        module[2].train(party.rank == 0)
        with pytest.raises(ModelError, match="in the same way on every rank"):
            model.backward(X, X, functional.mse_loss)

    run_ranks(2, rank)


@pytest.mark.parametrize("how", ["whole", "parts", "factory"])
def test_a_compiled_model_is_split_like_the_module_inside(how):
    def compiler(*_):
        raise AssertionError("the stages run no compiled code")

    def make():
        module = around(
            nn.Tanh(), nn.Linear(4, 4), Apply(torch.compile(lambda _, x: x.sin(), backend=compiler))
        )
        module[0].compile(backend=compiler)
        module[2] = torch.compile(module[2], backend=compiler)
        return module if how == "parts" else torch.compile(module, backend=compiler)

    model = split(make if how == "factory" else make(), X, cuts=["2"], samples=["input"])
    assert model.state_dict().keys() == make().state_dict().keys()
    plain = around(nn.Tanh(), nn.Linear(4, 4), Apply(lambda _, x: x.sin()))
    functional.mse_loss(plain(X), X).backward()
    model.backward(X, X, functional.mse_loss)
    torch.testing.assert_close([p.grad for p in model.parameters()], [p.grad for p in plain.parameters()])


def test_frozen_weights_count_when_parameters_are_balanced():
    module = nn.Sequential(*(nn.Linear(4, 4).requires_grad_(number > 3) for number in range(6))).double()
    stages = split(module, X, balance="parameters").plan.stages
    assert [sum(cost.parameters for cost in layers) for layers in stages] == [60, 60]


def test_an_installed_layer_follows_its_packages_settings_and_may_count_its_calls(tmp_path, monkeypatch):
    (package := tmp_path / "site-packages/installed_layers").mkdir(parents=True)
    (package / "settings.py").write_text("SHIFT = 0.0")
    (package / "__init__.py").write_text(
        "import torch\nfrom . import settings\nSCALE, CALLS = 1.0, []\n"
        "class Layer(torch.nn.Module):\n"
        "    def forward(self, x):\n        CALLS.append(1)\n        return x * SCALE + settings.SHIFT\n"
    )
    monkeypatch.syspath_prepend(package.parent)
    import installed_layers

    model = split(around(installed_layers.Layer()), X)
    installed_layers.SCALE = 5.0
    assert_plain_step(model)
    installed_layers.settings.SHIFT = 2.0
    assert_plain_step(model)
