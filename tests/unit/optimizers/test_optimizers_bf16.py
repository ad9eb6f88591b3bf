"""The per-step optimisers on a bf16 model: float32 master weights, or a clear error."""

from copy import deepcopy

import pytest
import torch
from laws.optimizer_laws import MAKERS, feed, gradient
from laws.per_step_cases import CASES, build
from torch import nn

from hpc_fl.collectives import reduction
from hpc_fl.comm.threads.transport import solo
from hpc_fl.compression import OneBit
from hpc_fl.core.flat import FlatModel
from hpc_fl.errors import ConfigError
from hpc_fl.optimizers import DiLoCo
from hpc_fl.optimizers.local import LocalOptimizer

each_optimizer = pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)


def set_up(make, seed=0, dtype=torch.bfloat16):
    torch.manual_seed(seed)
    module = nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5)).bfloat16().to(dtype)
    return module, make(FlatModel(module), reduction(solo()), reduction(solo(), OneBit()), lr=1e-3)


def train(optimizer, steps):
    for step in steps:
        feed(optimizer.model, gradient(0, step, optimizer.model.trainable).bfloat16())
        optimizer.step()


@each_optimizer
def test_bf16_model_is_the_rounded_float32_model_also_when_resumed(make):
    (module, optimizer), (exact, reference) = set_up(make), set_up(make, dtype=torch.float32)
    train(reference, range(12))
    train(optimizer, range(5))
    resumed, second = set_up(make, seed=1)
    second.load_state_dict(optimizer.state_dict())
    resumed.load_state_dict(module.state_dict())
    train(second, range(5, 12))
    assert torch.equal(second.model.params, reference.model.params)
    torch.testing.assert_close(resumed.state_dict(), deepcopy(exact).bfloat16().state_dict(), rtol=0, atol=0)


@each_optimizer
def test_state_without_master_weights_continues_from_the_loaded_module(make):
    (module, optimizer), (resumed, second) = set_up(make), set_up(make, seed=1)
    train(optimizer, range(2))
    second.load_state_dict({k: v for k, v in optimizer.state_dict().items() if not k.startswith("master.")})
    resumed.load_state_dict(module.state_dict())
    train(second, [2])
    torch.testing.assert_close(resumed.state_dict(), module.state_dict(), rtol=0, atol=0.01)


@each_optimizer
def test_step_keeps_running_statistics_and_outer_steps(make):
    module, optimizer = set_up(make)
    outer = DiLoCo(optimizer.model, solo(), every=1, lr=100.0, momentum=0.0)
    module(torch.randn(8, 3).bfloat16()).square().sum().backward()
    statistics = module[1].running_mean.clone()
    optimizer.step()
    assert torch.equal(module[1].running_mean, statistics)
    outer.step()
    after_outer_step = deepcopy(module.state_dict())
    train(optimizer, [1])
    torch.testing.assert_close(module.state_dict(), after_outer_step, rtol=0, atol=0.01)


@pytest.mark.parametrize(
    ("kind", "options"), [one for one in CASES if issubclass(one.values[0], LocalOptimizer)]
)
def test_wrappers_of_a_torch_optimiser_reject_a_bf16_model(kind, options):
    with pytest.raises(ConfigError, match=r"half precision.*module\.float\(\)"):
        build(kind, options, nn.Linear(2, 2).bfloat16(), solo())
