"""Only the built-in loop fuses Adam and AdamW by default, and a fused step is right for every layout."""

import copy
import sys

import numpy as np
import pytest
import torch
from laws.batch_runs import mlp, points, train, weights
from torch import nn

import hpc_fl
from hpc_fl.training.function_state import pack_state, unpack_state
from hpc_fl.training.optim import OptimizerSpec


def fused_groups(name, parameters, **options):
    optimizer = OptimizerSpec(name, options).make_fused(parameters, 0.1)
    return [group["fused"] for group in optimizer.param_groups]


def parameter(dtype=torch.float32):
    return nn.Parameter(torch.ones(3, dtype=dtype), requires_grad=dtype is not torch.uint8)


def channels_last_convolution():
    torch.manual_seed(0)
    return nn.Conv2d(3, 5, 3).to(memory_format=torch.channels_last)


def take_steps(layer, optimizer, steps):
    for step in steps:
        x = torch.randn(2, 3, 4, 4, generator=torch.Generator().manual_seed(step))
        optimizer.zero_grad()
        layer(x).square().mean().backward()
        optimizer.step()


@pytest.mark.every_case
@pytest.mark.parametrize("name", ["Adam", "AdamW"])
def test_adam_is_fused_where_torch_supports_it_and_the_user_has_not_chosen(name):
    assert fused_groups(name, [parameter(), parameter(torch.bfloat16), parameter(torch.uint8)]) == [True]
    assert fused_groups(name, [parameter()], fused=False) == [None]
    assert fused_groups(name, [{"params": [parameter()], "fused": False}]) == [None]
    for options in ({"foreach": True}, {"foreach": False}, {"differentiable": True}):
        assert fused_groups(name, [parameter()], **options) == [None]
    groups = [
        {"params": [parameter()]},
        {"params": [parameter()], "foreach": True},
        {"params": [parameter(), parameter(torch.complex64)]},
    ]
    assert fused_groups(name, groups) == [True, None, None]
    assert fused_groups("Adagrad", [parameter()]) == [None]


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("name", "options"),
    [("AdamW", {}), ("Adam", {"amsgrad": True}), ("SGD", {"momentum": 0.9})],
)
def test_contiguous_state_continues_channels_last_weights(name, options):
    spec = OptimizerSpec(name, {"lr": 0.1, "fused": True} | options)
    expected = channels_last_convolution()
    take_steps(expected, spec.make(list(expected.parameters())), range(4))

    layer = channels_last_convolution()
    first = spec.make(list(layer.parameters()))
    take_steps(layer, first, range(2))
    saved = copy.deepcopy(first.state_dict())
    for state in saved["state"].values():
        state.update({key: value.contiguous() for key, value in state.items()})
    resumed = spec.make(list(layer.parameters()))
    resumed.load_state_dict(saved)
    take_steps(layer, resumed, range(2, 4))
    assert torch.equal(layer.weight, expected.weight)


@pytest.mark.every_case
@pytest.mark.parametrize("change", ["gradient", "transposed data", "data with gaps"])
def test_a_layout_that_the_users_code_assigns_gives_torchs_unfused_result(change):
    def trained(**options):
        torch.manual_seed(0)
        weight = nn.Parameter(torch.randn(4, 6))
        optimizer = OptimizerSpec("Adam", options).make_fused([weight], 0.1)
        for _ in range(3):
            weight.grad = torch.randn(6, 4).t() if change == "gradient" else torch.randn(4, 6)
            optimizer.step()
            if change == "transposed data":
                weight.data = weight.data.t().contiguous().t()
            elif change == "data with gaps":
                weight.data = weight.data.repeat(1, 2)[:, :6]
        return weight

    torch.testing.assert_close(trained(), trained(fused=False))


@pytest.mark.every_case
@pytest.mark.parametrize("by_keyword", [False, True])
def test_gradients_that_a_closure_assigns_give_torchs_unfused_result(by_keyword):
    def trained(**options):
        torch.manual_seed(0)
        weight = nn.Parameter(torch.randn(4, 6))
        optimizer = OptimizerSpec("Adam", {"lr": 0.1} | options).make([weight])

        def closure():
            weight.grad = torch.randn(6, 4).t()
            return 7.0

        for _ in range(3):
            loss = optimizer.step(closure=closure) if by_keyword else optimizer.step(closure)
            assert loss == 7.0
        return weight

    torch.testing.assert_close(trained(fused=True), trained(fused=False))


def test_autograd_notices_a_fused_step_between_the_forward_and_the_backward_pass():
    weight = parameter()
    optimizer = OptimizerSpec("Adam", {}).make_fused([weight], 0.1)
    loss = weight.square().sum()
    loss.backward(retain_graph=True)
    optimizer.step()
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


@pytest.mark.every_case
@pytest.mark.parametrize("executor", ["loop", "vmap"])
def test_a_run_takes_fused_steps_that_differ_only_in_rounding(executor, tmp_path, monkeypatch):
    data = hpc_fl.from_arrays("points", *(part.numpy() for part in (*points(30, 0), *points(9, 1))))

    def trained(name, **options):
        training = {"optimizer": {"name": "AdamW", "lr": 0.01} | options, "executor": executor}
        return weights(train(tmp_path / name, mlp, lambda _: data, training=training))

    unfused = trained("unfused", fused=False)
    fused = trained("fused", fused=True)
    monkeypatch.setattr(sys.modules["torch.optim.adam"], "_single_tensor_adam", None)
    default = trained("default")
    assert torch.equal(default, fused)
    torch.testing.assert_close(default, unfused)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("Adam", {"amsgrad": 1, "maximize": 0}),
        ("Adam", {"amsgrad": None, "maximize": np.True_}),
        ("AdamW", {"lr": np.array(0.1), "weight_decay": np.array(0.5)}),
        ("SGD", {"lr": np.array(0.1), "momentum": 0.9, "nesterov": 1}),
    ],
)
def test_a_fused_step_takes_the_values_that_the_plain_step_takes(name, options):
    def trained(fused):
        layer = channels_last_convolution()
        optimizer = OptimizerSpec(name, {"fused": fused}).make(list(layer.parameters()))
        optimizer.param_groups[0].update(options)
        take_steps(layer, optimizer, range(3))
        return layer.weight

    torch.testing.assert_close(trained(fused=True), trained(fused=False))


def train_on_points(folder, local=None, **options):
    data = hpc_fl.from_arrays("points", *(part.numpy() for part in (*points(30, 0), *points(9, 1))))
    telemetry = {"progress": False, "report": False, "tensorboard": False}
    training = {"optimizer": {"name": "AdamW", "lr": 0.01} | options}
    settings = {"rounds": 1, "parties": 2, "partition": "shuffle", "telemetry": telemetry}
    config = hpc_fl.make_config(settings | {"training": training})
    return hpc_fl.train(config, model=mlp, dataset=data, run_dir=folder, local=local).model.state_dict()


def test_the_built_in_loop_takes_1_for_true(tmp_path):
    expected = train_on_points(tmp_path / "true", amsgrad=True)
    torch.testing.assert_close(train_on_points(tmp_path / "one", amsgrad=1), expected, rtol=0, atol=0)


@pytest.mark.every_case
@pytest.mark.parametrize("options", [{}, {"fused": False}])
def test_a_local_function_gets_torchs_own_optimizer_without_hooks(options, tmp_path):
    optimizers = []

    def local(module, _batches, context):
        optimizers.append(context.optimizer(module.parameters()))

    train_on_points(tmp_path, local, **options)
    optimizer = optimizers[0]
    expected = torch.optim.AdamW(optimizer.param_groups[0]["params"], 0.01)
    assert type(optimizer) is torch.optim.AdamW
    assert vars(optimizer) == vars(expected)


def test_a_fused_state_from_an_earlier_release_continues_channels_last_weights():
    expected = channels_last_convolution()
    take_steps(expected, torch.optim.Adam(expected.parameters(), 0.1, fused=True), range(4))

    layer = channels_last_convolution()
    first = torch.optim.Adam(layer.parameters(), 0.1, fused=True)
    take_steps(layer, first, range(2))
    cpu = torch.device("cpu")
    state = unpack_state(pack_state({"saved": [first.state_dict()]}, [cpu]), [cpu])
    context = hpc_fl.LocalContext(1, 0, cpu, state, 0.1, OptimizerSpec("Adam", {}))
    resumed = context.optimizer(layer.parameters())
    resumed.load_state_dict(state["saved"][0])
    take_steps(layer, resumed, range(2, 4))
    assert torch.equal(layer.weight, expected.weight)


def keeps_its_optimizer(module, batches, context):
    module.to(memory_format=torch.channels_last)
    optimizer = context.optimizer(module.parameters())
    if "optimizer" in context.state:
        optimizer.load_state_dict(context.state["optimizer"])
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(x), y).backward()
        optimizer.step()
    context.state["optimizer"] = optimizer.state_dict()


@pytest.mark.every_case
@pytest.mark.parametrize("local", [None, keeps_its_optimizer])
def test_channels_last_weights_with_kept_state_resume_bitwise(local, tmp_path):
    x = torch.randn(24, 3, 3, 3, generator=torch.Generator().manual_seed(0)).numpy()
    y = x[:, :, 0, 0].argmax(1)
    data = hpc_fl.from_arrays("images", x[:18], y[:18], x[18:], y[18:])

    def trained(name, rounds, **options):
        optimizer = {"name": "AdamW", "lr": 0.01} | options
        training = {"optimizer": optimizer, "batch_size": 4, "keep_optimizer": local is None}
        telemetry = {"progress": False, "report": False, "tensorboard": False}
        settings = {"rounds": rounds, "parties": 2, "partition": "shuffle", "telemetry": telemetry}
        result = hpc_fl.train(
            hpc_fl.make_config(settings | {"training": training}),
            model=lambda: nn.Sequential(channels_last_convolution(), nn.Flatten()),
            dataset=data,
            run_dir=tmp_path / name,
            resume=True,
            local=local,
        )
        return torch.cat([weight.detach().reshape(-1) for weight in result.model.parameters()])

    whole = trained("whole", 3, fused=True)
    trained("parts", 1, fused=True)
    assert torch.equal(trained("parts", 3, fused=True), whole)
    torch.testing.assert_close(whole, trained("unfused", 3, fused=False))
