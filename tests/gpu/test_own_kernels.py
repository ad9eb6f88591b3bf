"""Without a trace, the trials give a layer's own kernels weights that have memory."""

import ctypes
import gc

import pytest
import torch
from laws import batch_runs
from torch import nn

import hpc_fl
from hpc_fl.models.deferred import build_deferred, start_lending

pytestmark = [pytest.mark.standin, pytest.mark.gpus(2)]

WIDTH = 32
UNTRACED = {"stages": 2, "trace": False}
GPU = torch.device("cuda", 0)
X, Y = batch_runs.points(8, 0)


@pytest.fixture
def launch():
    """Return a kernel that scales by a weight. The test fails if its address ever holds other values."""
    verdicts = []

    def kernel(x, weight, address_of=torch.Tensor.data_ptr):  # By default as a C++ extension, past overrides.
        address = address_of(weight)
        expected = (weight + 0).detach().cpu().flatten().view(torch.uint8).numpy().tobytes()
        is_null = address == weight.storage_offset() * weight.itemsize
        verdicts.append(not is_null and ctypes.string_at(address, weight.nbytes) == expected)
        return x * weight.flatten().to(x.dtype)

    yield kernel
    assert verdicts
    assert all(verdicts)


def like_triton(tensor):
    return tensor.data_ptr()


def written(block, launch, x):
    weight = block.scale
    weight.data.clamp_(max=0.9)
    return launch(x, weight)


def transformed(block, launch, x):
    slope = torch.func.grad(lambda y: (y * block.scale).sum())(x.detach())
    return launch(x + slope.detach(), block.scale)


USES = {
    "own": lambda block, launch, x: launch(x, block.scale),
    "child": lambda block, launch, x: launch(x, block.linear.bias),
    "view": lambda block, launch, x: launch(x, block.linear.weight[3].unsqueeze(0)),
    "cast": lambda block, launch, x: launch(x, block.scale.double()),
    "iterated": lambda block, launch, x: launch(x, next(block.parameters()), like_triton),
    "written": written,
    "transformed": transformed,
}


class Block(nn.Module):
    def __init__(self, use, launch):
        super().__init__()
        self.scale = nn.Parameter(torch.rand(WIDTH) + 0.5)
        self.linear = nn.Linear(WIDTH, WIDTH)
        self.use = lambda x: use(self, launch, x)

    def forward(self, x):
        return self.use(self.linear(x)).tanh()


def train(folder, model, parallel, **changes):
    dataset = hpc_fl.from_arrays("points", X.numpy(), Y.numpy(), X.numpy(), Y.numpy())
    settings = {"rounds": 1, "parties": 1, "device": "cuda", "parallel": parallel}
    return batch_runs.train(folder, model, lambda _: dataset, **settings, **changes)


@pytest.mark.every_case
@pytest.mark.parametrize("use", USES)
def test_a_kernel_reads_the_weight_at_its_address(tmp_path, launch, use):
    def model():
        blocks = [Block(USES[use], launch) for _ in range(2)]
        return nn.Sequential(nn.Linear(5, WIDTH), *blocks, nn.Linear(WIDTH, 3))

    whole = train(tmp_path / "whole", model, {})
    split = train(tmp_path / "split", model, UNTRACED)
    torch.testing.assert_close(batch_runs.weights(split), batch_runs.weights(whole))
    for layer in split.model.modules():
        assert type(layer._parameters) is dict
        assert not layer._forward_pre_hooks


def test_a_kernel_of_the_backward_pass_reads_the_weight_too(launch):
    class Scale(torch.autograd.Function):
        @staticmethod
        def forward(context, x, weight):
            context.save_for_backward(weight)
            return launch(x, weight)

        @staticmethod
        def backward(context, gradient):
            return launch(gradient, *context.saved_tensors, like_triton), None

    module, _ = build_deferred(lambda: Block(lambda block, _, x: Scale.apply(x, block.scale), launch), GPU)
    start_lending(module, 4 * WIDTH * WIDTH)
    module(torch.ones(2, WIDTH, device=GPU)).sum().backward()


class Functional(nn.Sequential):
    """Takes the weights of all its layers itself."""

    def forward(self, x):
        for layer in self:
            x = nn.functional.linear(x, layer.weight)
        return x


@pytest.mark.parametrize(("container", "layers"), [(nn.Sequential, 1), (Functional, 2)])
@pytest.mark.parametrize("is_autocast", [False, True])
def test_a_pass_holds_only_the_weights_in_use_and_its_graph_none(container, layers, is_autocast):
    width = 256
    layer_bytes = 4 * width * width
    module, _ = build_deferred(lambda: container(*(nn.Linear(width, width) for _ in range(12))), GPU)
    start_lending(module, layer_bytes)
    gc.collect()
    before = torch.cuda.memory_allocated(GPU)
    torch.cuda.reset_peak_memory_stats(GPU)
    with torch.autocast("cuda", torch.bfloat16, is_autocast):
        output = module(torch.ones(1, width, device=GPU))
    assert output.requires_grad
    assert torch.cuda.memory_allocated(GPU) - before < 0.1 * layer_bytes
    assert (
        torch.cuda.max_memory_allocated(GPU) - before < (layers * (1 + is_autocast / 2) + 0.1) * layer_bytes
    )
