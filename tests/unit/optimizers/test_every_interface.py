"""A method behaves the same through every interface, on the tasks that are hardest for compression."""

import inspect
import re
from dataclasses import replace
from functools import cache

import pytest
import torch
from laws.interfaces import GLOBAL, GOSSIP, INTERFACES, Task, linear, unequal_features
from support.dtypes import default_float64
from torch import nn

import hpc_fl
from hpc_fl import horovod, optimizers

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")


class Scaled(nn.Module):
    """A linear model whose outputs, and so its gradients, have very different sizes."""

    def __init__(self, sizes):
        super().__init__()
        self.linear = linear(4, len(sizes))
        self.sizes = sizes

    def forward(self, x):
        return self.sizes * self.linear(x)


class WithNan(nn.Module):
    """A linear model with a further parameter, whose gradient is always NaN."""

    def __init__(self):
        super().__init__()
        self.linear = linear(256)
        self.variance = nn.Parameter(torch.zeros(()))

    def forward(self, x):
        return self.linear(x) + 0 * self.variance.sqrt()


def small_gradients():
    draws = torch.Generator().manual_seed(0)
    sizes = 1000 ** torch.rand(128, generator=draws)
    x = torch.randn(512, 4, generator=draws)
    y = x @ torch.randn(4, 128, generator=draws).sign() / 2 + 0.1 * torch.randn(512, 128, generator=draws)
    return Task(Scaled(sizes), x, sizes * y, lr=0.03, rounds=50, optimizer="Adam", batch=32, ranks=2)


MOMENTUM = unequal_features(lr=0.3, momentum=0.9, rounds=120, batch=256, ranks=2)
SMALL_GRADIENTS = small_gradients()
SMALL_UPDATES = unequal_features(lr=0.1, rounds=30, steps=10, batch=32, ranks=3)
RECURRING_NAN = replace(MOMENTUM, model=WithNan(), momentum=0.0, rounds=20, batch=64)

OWN_OPTIMIZER = {"OneBitAdam", "OneBitLamb", "ZeroOneAdam"}
"""These replace the task's optimiser, so their baseline is their own run without a codec."""
NO_INTERFACE = {"Combined", "Federation", "LocalContext", "Moments", "ServerContext"}
"""A list of local optimisers, the loop inside ``train``, a base class, and two functions' arguments."""


@cache
def error(task, name, codec):
    return task.error(INTERFACES[name](task, codec))


def dense_error(task, name):
    return error(task, name if name in OWN_OPTIMIZER else "train", "dense")


def test_no_public_interface_is_missing():
    found = set()
    for package in (hpc_fl, hpc_fl.ddp, horovod, optimizers):
        for name in set(package.__all__) - NO_INTERFACE:
            one = getattr(package, name)
            steps = inspect.isclass(one) and (hasattr(one, "step") or hasattr(one, "round"))
            arguments = inspect.signature(one).parameters if steps or inspect.isfunction(one) else {}
            wraps = {"model", "optimizer"} & {*arguments} and {"codec", "compression", "config"} & {
                *arguments
            }
            if steps or wraps:
                topology = arguments.get("topology", arguments.get("config"))
                if topology is not None:
                    found.add(f"{name}, ring")
                if "topology" not in arguments or topology.default is None:
                    found.add(name)
    assert found == INTERFACES.keys()


@pytest.mark.parametrize(("codec", "factor"), [("onebit", 2), ("topk", 7)])
@pytest.mark.parametrize("name", GLOBAL)
def test_momentum_converges_although_error_feedback_delays_the_updates(name, codec, factor):
    assert error(MOMENTUM, name, codec) <= factor * dense_error(MOMENTUM, name) < 0.3


@pytest.mark.parametrize("name", INTERFACES)
def test_the_recommended_four_bits_train_small_gradients_under_adam(name):
    assert error(SMALL_GRADIENTS, name, "4 bits") <= 1.5 * dense_error(SMALL_GRADIENTS, name) < 0.3


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in GOSSIP if "Asynchronous" not in name])  # It has no codec.
def test_top_k_gossip_sends_small_updates_as_train_does(name):
    assert error(SMALL_UPDATES, name, "topk") <= 1.5 * error(SMALL_UPDATES, "train, ring", "topk") < 0.1


@pytest.mark.parametrize("name", INTERFACES)
def test_a_recurring_nan_does_not_stop_training_in_silence(name, recwarn, caplog):
    has_learnt = error(RECURRING_NAN, name, "4 bits") < 0.7
    assert has_learnt or re.search("finite|NaN", caplog.text + "".join(str(one.message) for one in recwarn))


@pytest.mark.parametrize("codec", ["dense", "onebit", "topk"])
@pytest.mark.parametrize("name", INTERFACES)
def test_torchs_default_dtype_changes_no_weight(name, codec):
    task = replace(MOMENTUM, rounds=8, batch=8, lr=0.01)
    if not name.endswith(("SynchronousOptimizer", "Optimizer, ring", "train, ring")):  # These need float32.
        task = replace(task, model=linear(256).double(), x=task.x.double(), y=task.y.double())
    right = INTERFACES[name](task, codec)[0].weight
    with default_float64():
        found = INTERFACES[name](task, codec)[0].weight
    assert found.any()
    assert torch.equal(found, right) or name.startswith("Asynchronous")  # Timing decides its result.
