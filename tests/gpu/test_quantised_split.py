"""A split moves a quantised weight together with its scales, wherever its library keeps them."""

import gc
from copy import deepcopy
from types import SimpleNamespace

import pytest
import standin
import torch
from laws import batch_runs
from torch import nn

import hpc_fl
from hpc_fl.errors import ModelError
from hpc_fl.models.deferred import build_deferred

pytestmark = pytest.mark.gpus(2)

WIDTH = 64
DEPTH = 4
UNTRACED = {"stages": 2, "trace": False}
GPU = torch.device("cuda", 0)


def quantise(values):
    scales = values.abs().amax(1, keepdim=True) / 127
    return (values / scales).round().to(torch.int8), scales


class Packed(nn.Parameter):
    """Like a 4-bit weight of bitsandbytes, it is quantised by its first `to`, and later moves its scales."""

    def __new__(cls, data, state=None):
        self = torch.Tensor._make_subclass(cls, data, False)
        self.state = state
        return self

    def to(self, *arguments, **options):
        moved = self.data.to(*arguments, **options)
        if self.state is None:
            self.data, scales = quantise(moved)
            self.state = SimpleNamespace(scales=(scales,))  # Only this class knows what the tuple holds.
            return self
        self.state.scales = (self.state.scales[0].to(moved.device),)
        return Packed(moved, self.state)

    def __deepcopy__(self, memo):
        return Packed(self.data.clone(), deepcopy(self.state))


class PackedLinear(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.weight = Packed(torch.randn(width, width) / width**0.5)

    def forward(self, x):
        return x @ (self.weight.data * self.weight.state.scales[0]).T


class Rows(nn.Parameter):
    """Like an 8-bit weight of bitsandbytes, it has an alias of its data, and `to` leaves both behind."""

    def __new__(cls, integers, scales=None):
        self = torch.Tensor._make_subclass(cls, integers, False)
        self.integers = integers
        self.scales = scales
        return self

    def to(self, *arguments, **options):
        return Rows(self.data.to(*arguments, **options))


class RowsLinear(nn.Module):
    """Takes over its weight's attributes in the first call."""

    def __init__(self, width):
        super().__init__()
        self.weight = Rows(*quantise(torch.randn(width, width).cuda() / width**0.5))
        self.state = SimpleNamespace()

    def forward(self, x):
        if self.weight.integers is not None:
            self.state.integers = self.weight.integers
            self.state.scales = self.weight.scales
            self.weight.integers = self.weight.scales = None
        self.weight.data = self.state.integers
        return x @ (self.state.integers * self.state.scales).T


class Adapted(nn.Module):
    def __init__(self, base, width):
        super().__init__()
        self.base = base(width)
        self.adapter = nn.Sequential(nn.Linear(width, 2), nn.Linear(2, width))

    def forward(self, x):
        return torch.tanh(self.base(x) + self.adapter(x))


def network(base, width=WIDTH):
    return nn.Sequential(
        nn.Linear(5, width), *(Adapted(base, width) for _ in range(DEPTH)), nn.Linear(width, 3)
    )


X, Y = batch_runs.points(8, 0)


def train(folder, model, parallel, rounds=2, **options):
    settings = {
        "rounds": rounds,
        "parties": 2,
        "partition": "shuffle",
        "device": "cuda",
        "parallel": parallel,
    }
    config = hpc_fl.make_config(settings | {"training": {"executor": "loop"}, "telemetry": batch_runs.QUIET})
    dataset = hpc_fl.from_arrays("points", X.numpy(), Y.numpy(), X.numpy(), Y.numpy())
    return hpc_fl.train(config, model=model, dataset=dataset, run_dir=folder, **options)


def local(model, batches, context):
    optimizer = torch.optim.SGD(model.to(context.device).parameters(), lr=0.1)
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


@pytest.mark.every_case
@pytest.mark.parametrize("base", [PackedLinear, RowsLinear])
@pytest.mark.parametrize("way", ["untraced", "local", "resumed"])
def test_the_run_and_its_model_are_those_of_one_gpu(tmp_path, base, way):
    def model():
        return network(base)

    options = {"local": local} if way == "local" else {}
    whole = train(tmp_path / "whole", model, {}, **options)
    if way == "resumed":
        train(tmp_path / "split", model, UNTRACED, rounds=1)
        options = {"resume": True}
    split = train(tmp_path / "split", model, UNTRACED, **options)
    assert split.loss == pytest.approx(whole.loss)
    assert type(split.model[DEPTH].base.weight) is type(whole.model[DEPTH].base.weight)
    torch.testing.assert_close(split.model(X), whole.model(X.cuda()).cpu())


@pytest.mark.standin
@pytest.mark.parametrize("base", [PackedLinear, RowsLinear])
def test_only_the_scales_of_a_deferred_model_are_on_the_gpu(base):
    gc.collect()
    before = torch.cuda.memory_allocated(GPU)
    module, _ = build_deferred(lambda: network(base), GPU)
    gc.collect()
    assert torch.cuda.memory_allocated(GPU) - before < WIDTH * WIDTH
    assert deepcopy(module)(X.cuda()).isfinite().all()


def test_a_loader_that_survives_errors_is_not_recorded_any_further():
    """transformers notes that a weight could not be quantised, and allocates an unquantised one."""
    failures = []

    def load():
        layer = nn.Module()
        layer.weight = Packed(torch.empty(WIDTH, WIDTH, device="meta"))
        try:
            layer.weight = Packed(torch.randn(WIDTH, WIDTH))
        except RuntimeError as error:
            failures.append(error)
        return layer

    _, reason = build_deferred(load, GPU)
    assert not failures
    assert "Packed" in reason


@pytest.mark.standin
def test_a_function_that_fills_its_gpu_gets_advice_that_works():
    width = 128

    def model(device):
        return nn.Sequential(
            nn.Linear(5, width),
            *(PackedLinear(width).to("cpu").to(device) for _ in range(64)),
            nn.Linear(width, 3),
        )

    gc.collect()
    with standin.capacity(60 * width * width), torch.no_grad():
        with pytest.raises(ModelError, match="Build it on the CPU"):
            build_deferred(lambda: model(GPU), GPU)
        gc.collect()
        assert build_deferred(lambda: model("cpu"), GPU)[0](X.cuda()).isfinite().all()


class Masked(nn.Linear):
    mask = None

    def forward(self, x):
        if self.mask is None:
            self.mask = torch.ones(self.out_features, device=x.device)
        return super().forward(x) * self.mask


def test_a_tensor_that_a_layer_has_cached_comes_to_the_cpu_with_the_result(tmp_path):
    result = train(tmp_path / "run", lambda: nn.Sequential(Masked(5, 8), Masked(8, 3)), UNTRACED)
    assert nn.functional.cross_entropy(result.model(X), Y).item() == pytest.approx(result.loss)
