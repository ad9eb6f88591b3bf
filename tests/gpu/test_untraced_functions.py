"""What users' functions and kernels meet in a split without a trace: scalers, copies, modes and errors."""

import copy
import gc
import pickle
import warnings
import weakref
from functools import partial

import pytest
import torch
from laws import batch_runs
from torch import nn
from torch.nn.utils import parametrize
from untraced_models import FIRST, SECOND, WIDTH, Net, chain, samples, split_of, whole_and_split

import hpc_fl
from hpc_fl.core.flat import FlatModel
from hpc_fl.errors import ModelError

pytestmark = [pytest.mark.gpus(2), pytest.mark.every_case]


@pytest.fixture
def no_collector():
    gc.disable()
    yield
    gc.enable()


def places(model):
    return [param.device for param in model.parameters()]


@pytest.mark.parametrize("unscales", [False, True])
@pytest.mark.parametrize("optimizer_class", [torch.optim.AdamW, torch.optim.SGD])
def test_a_fused_step_that_overflows_on_both_gpus_is_skipped(optimizer_class, unscales):
    def train(model):
        optimizer = optimizer_class(model.parameters(), lr=0.01, fused=True)
        scaler = torch.amp.GradScaler()
        for factor in (torch.inf, 1.0, torch.inf, 1.0):
            optimizer.zero_grad()
            scaler.scale(factor * model(samples()).sum()).backward()
            if unscales:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
        steps = [state["step"].item() for state in optimizer.state.values() if "step" in state]
        return [param.detach().cpu() for param in model.parameters()], steps, scaler.get_scale()

    expected, found = whole_and_split(Net(chain), train)
    torch.testing.assert_close(found, expected)


def parametrized():
    return parametrize.register_parametrization(nn.Linear(WIDTH, WIDTH), "weight", nn.Tanh())


@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize(
    ("block", "duplicate"),
    [
        (partial(nn.Linear, WIDTH, WIDTH), copy.deepcopy),
        (partial(nn.Linear, WIDTH, WIDTH), lambda model: pickle.loads(pickle.dumps(model))),
        (parametrized, copy.deepcopy),
    ],
    ids=["deepcopy", "pickle", "parametrized"],
)
def test_a_copy_stays_in_its_stages_and_is_freed_at_once(block, duplicate):
    model = Net(chain, block)
    with split_of(model).running():
        twin = duplicate(duplicate(model))
        assert places(twin.to(FIRST)) == places(twin.cpu().cuda()) == places(model)
        assert set(places(twin.blocks[3].to(FIRST))) == {SECOND}
        torch.testing.assert_close(twin(samples()), model(samples()))
        twin.last = nn.Identity()
        assert places(twin.to(FIRST)) == places(model)[:-2]

        weights = list(map(weakref.ref, twin.parameters()))
        del twin
        assert not any(weight() is not None for weight in weights)


@pytest.mark.usefixtures("no_collector")
def test_the_copy_of_a_parametrized_layer_in_a_flat_buffer_is_freed_at_once():
    layer = parametrize.register_parametrization(nn.GRU(3, 3), "weight_hh_l0", nn.Identity())
    flat = FlatModel(layer.to(FIRST))
    twin = weakref.ref(copy.deepcopy(flat.module))
    assert twin() is None


def adding_in_place(net, x):
    for block in net.blocks:
        x += block(x)
    return x


class Counting(nn.Linear):
    def forward(self, x, total):
        total[:1] += x.mean()
        return super().forward(x)


def with_written_argument(net, x):
    total = x.new_zeros(WIDTH)
    for block in net.blocks:
        x = block(x, total)
    return x * total


@pytest.mark.parametrize(
    "make",
    [partial(Net, adding_in_place), partial(Net, with_written_argument, partial(Counting, WIDTH, WIDTH))],
    ids=["between the layers", "in a layer"],
)
def test_a_write_under_inference_mode_reaches_the_other_gpu(make):
    expected, found = whole_and_split(make().eval(), torch.inference_mode()(lambda model: model(samples())))
    torch.testing.assert_close(found, expected)


def test_a_kernel_between_the_layers_launches_on_the_gpu_of_its_data():
    launches = []

    def launch(x):
        """Allocate a result, and launch on the current GPU, as the wrapper of a Triton kernel does."""
        result = torch.empty_like(x)
        launches.append((torch.cuda.current_device(), x.device.index))
        return result.copy_(x)

    class Kernel(torch.autograd.Function):
        forward = backward = staticmethod(lambda _ctx, x: launch(x))

    def body(net, x):
        late = Kernel.apply(chain(net, x))
        return late + Kernel.apply(x) + Kernel.apply(x @ net.blocks[3][0].weight)

    model = Net(body)
    with split_of(model).running():
        outputs = model(samples())
        assert torch.cuda.current_device() == 0
        outputs.sum().backward()
        assert torch.cuda.current_device() == 0
    assert sorted(launches) == [(0, 0)] * 2 + [(1, 1)] * 4


def joined_by_foreach(net, x):
    return torch._foreach_add([chain(net, x)], [x])[0]


with warnings.catch_warnings(action="ignore"):  # TorchScript is deprecated.
    SCRIPTED_ADD = torch.jit.CompilationUnit("def add(left, right):\n    return left + right\n").add


def joined_by_script(net, x):
    return SCRIPTED_ADD(chain(net, x), x)


def joined_in_training(net, x):
    return joined_by_foreach(net, x) if net.training else chain(net, x)


def call(model, batches, _context):
    model(next(iter(batches))[0])
    return {"loss": 1.0}


@pytest.mark.parametrize(
    ("body", "functions"),
    [
        (joined_by_foreach, {}),
        (joined_by_script, {}),
        (joined_in_training, {}),
        (joined_in_training, {"local": call}),
        (joined_by_foreach, {"evaluate": call}),
    ],
    ids=["evaluation", "TorchScript", "training", "local", "evaluate"],
)
def test_an_error_about_two_gpus_points_to_the_limits(body, functions, tmp_path):
    x, y = batch_runs.points(16, 0)
    data = hpc_fl.from_arrays("points", x.numpy(), y.numpy(), x.numpy(), y.numpy())
    settings = {"rounds": 1, "parties": 1, "partition": "shuffle", "device": "cuda"}
    settings |= {"parallel": {"trace": False, "cuts": ["blocks.2"]}, "telemetry": batch_runs.QUIET}
    config = hpc_fl.make_config(settings)
    with pytest.raises(ModelError, match=r'same device.*"Limits" in docs/cluster/split.md') as caught:
        hpc_fl.train(config, model=partial(Net, body), dataset=data, run_dir=tmp_path, **functions)
    assert "samples" not in str(caught.value)


def test_a_tensor_left_on_the_cpu_is_not_blamed_on_the_split():
    split = split_of(Net(lambda net, x: chain(net, x) + torch.ones(WIDTH)))
    with pytest.raises(RuntimeError, match="cpu"):
        split(samples())
