"""Every per-step optimiser, and the Horovod interface, trains and resumes on a GPU and matches the CPU."""

import inspect
from pathlib import Path

import pytest
import torch
from horovod_job import CASES as HOROVOD_CASES
from horovod_job import DEVICES, STEPS, backward, make_module, through_file
from jobs import mpirun

from hpc_fl import optimizers
from hpc_fl.collectives import reduction
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.compression import OneBit, RandomK, TopK
from hpc_fl.errors import ModelError
from hpc_fl.flat import FlatModel
from hpc_fl.optimizers.local import PerStep
from hpc_fl.strategies import GradientTracking
from hpc_fl.topology import ring

OPTIONS = {
    "OneBitAdam": [{"warmup": 2}],
    "OneBitLamb": [{"warmup": 2}],
    "ZeroOneAdam": [{"kappa": 1, "freeze": 3, "doubling": 1, "longest": 3}],
    "SynchronousOptimizer": [{}, {"codec": TopK(ratio=0.2)}, {"codec": RandomK(ratio=0.2)}],
    "DecentralisedOptimizer": [{"strategy": GradientTracking()}, {"codec": OneBit()}],
    "DiLoCo": [
        {"every": 3},
        {"every": 2, "fragments": 2, "delay": 1, "codec": OneBit()},
        {"every": 2, "codec": TopK(ratio=0.2), "local": True},
    ],
}
CASES = [
    pytest.param(kind, options, id=f"{name}-{number}")
    for name, kind in inspect.getmembers(optimizers, inspect.isclass)
    if not issubclass(kind, torch.optim.Optimizer) and kind is not optimizers.Moments
    for number, options in enumerate(OPTIONS.get(name, [{}]))
]


def build(kind, options, module, transport):
    """Return the local SGD optimiser, and ``kind`` built from the arguments that its signature names."""
    model = FlatModel(module)
    local = torch.optim.SGD(model.parameters, lr=0.05, momentum=0.5)
    factories = {
        "optimizer": lambda: local,
        "comm": lambda: transport,
        "topology": lambda: ring(transport.size),
        "dense": lambda: reduction(transport),
        "compressed": lambda: reduction(transport, OneBit()),
    }
    arguments = {
        name: make() for name, make in factories.items() if name in inspect.signature(kind).parameters
    }
    return local, kind(model, **arguments, **options)


def train(kind, options, devices, transport):
    """Train on each device in turn, with new objects loaded from a checkpoint, and return the weights."""
    saved, steps = None, STEPS // len(devices)
    for leg, device in enumerate(devices):
        module = make_module().to(device)
        if saved is not None and kind is optimizers.AsynchronousOptimizer:
            module.load_state_dict(saved[0])  # Its only state is the consensus model that it starts from.
        local, optimizer = build(kind, options, module, transport)
        stateful = [module, local] if kind is optimizers.AsynchronousOptimizer else [module, local, optimizer]
        if saved is not None:
            for part, state in zip(stateful, saved, strict=True):
                part.load_state_dict(state)
        for step in range(leg * steps, (leg + 1) * steps):
            local.zero_grad()
            backward(module, step, transport.rank)
            if not issubclass(kind, PerStep):
                local.step()
            optimizer.step()
        if kind is optimizers.AsynchronousOptimizer:
            optimizer.finish()
            optimizer.model.load(optimizer.consensus())
        saved = through_file([part.state_dict() for part in stateful])
        if hasattr(optimizer, "close"):
            optimizer.close()
    return saved[0]


@pytest.mark.parametrize(("kind", "options"), CASES)
def test_optimizer_resumed_across_devices_matches_cpu(kind, options):
    actual = run_ranks(2, lambda transport: train(kind, options, DEVICES, transport), timeout=300)
    trained = make_module()
    trained.load_state_dict(actual[0])
    assert backward(trained, 0, 0) < backward(make_module(), 0, 0)
    if kind is not optimizers.AsynchronousOptimizer:
        expected = run_ranks(2, lambda transport: train(kind, options, ["cpu"], transport), timeout=300)
        torch.testing.assert_close(actual, expected, atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize(("kind", "options"), CASES)
def test_optimizer_rejects_a_model_on_several_devices(kind, options):
    module = make_module()
    module[0].cuda()
    with pytest.raises(ModelError, match=f"{kind.__name__}: the model is on several devices"):
        build(kind, options, module, solo())


@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
def test_horovod_interface_matches_cpu_under_mpirun():
    code, output = mpirun(2, Path(__file__).with_name("horovod_job.py"), seconds=400)
    assert code == 0, output
    assert output.count(" passed") == 2 * (len(HOROVOD_CASES) + 1), output
