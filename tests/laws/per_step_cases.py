"""Every per-step optimiser with a few options, for the tests that must cover all of them."""

import inspect

import pytest
import torch

from hpc_fl import optimizers
from hpc_fl.collectives import reduction
from hpc_fl.compression import OneBit, RandomK, TopK
from hpc_fl.core.flat import FlatModel
from hpc_fl.gossip.topology import ring
from hpc_fl.optimizers.local import PerStep
from hpc_fl.strategies import GradientTracking

OPTIONS = {
    "OneBitAdam": [{"warmup": 2}],
    "OneBitLamb": [{"warmup": 2}],
    "ZeroOneAdam": [{"kappa": 1, "freeze": 3, "doubling": 1, "longest": 3}],
    "SynchronousOptimizer": [{}, {"codec": TopK(ratio=0.2)}, {"codec": RandomK(ratio=0.2)}],
    "DecentralisedOptimizer": [{"strategy": GradientTracking()}, {"codec": OneBit()}],
    "ElasticDiLoCo": [{"every": 2, "fragments": 2, "delay": 1}],
    "DiLoCo": [
        {"every": 3},
        {"every": 2, "fragments": 2, "delay": 1, "codec": OneBit()},
        {"every": 2, "codec": TopK(ratio=0.2), "local": True},
    ],
}
CASES = [
    pytest.param(kind, options, id=f"{name}-{number}")
    for name, kind in inspect.getmembers(optimizers, inspect.isclass)
    if not issubclass(kind, torch.optim.Optimizer | BaseException) and kind is not optimizers.Moments
    if kind is not optimizers.FedAvg  # It has rounds instead of steps, and tests of its own.
    for number, options in enumerate(OPTIONS.get(name, [{}]))
]


def build(kind, options, module, comm, size=None):
    """Return the local SGD optimiser, and ``kind`` built from the arguments that its signature names."""
    model = FlatModel(module)
    local = torch.optim.SGD(model.parameters, lr=0.05, momentum=0.5)
    factories = {
        "optimizer": lambda: local,
        "comm": lambda: comm,
        "topology": lambda: ring(size or comm.size),
        "dense": lambda: reduction(comm),
        "compressed": lambda: reduction(comm, OneBit()),
    }
    arguments = {
        name: make() for name, make in factories.items() if name in inspect.signature(kind).parameters
    }
    return local, kind(model, **arguments, **options)


def take_step(local, optimizer):
    """Step on the gradients that the module holds, and clear them."""
    if not isinstance(optimizer, PerStep):
        local.step()
    optimizer.step()
    local.zero_grad()


def end(optimizer):
    """Finish and close an optimiser, as far as it has these methods."""
    for name in ("finish", "close"):
        if hasattr(optimizer, name):
            getattr(optimizer, name)()
