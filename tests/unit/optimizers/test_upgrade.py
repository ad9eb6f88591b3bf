"""Each interface loads the oscillation guards of earlier releases, and keeps their damping."""

from contextlib import closing
from functools import partial

import pytest
import torch
from laws import ddp_ranks, horovod_ranks
from torch import nn

from hpc_fl import FlatModel
from hpc_fl import horovod as hvd
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import OneBit
from hpc_fl.exchange.oscillation import OscillationGuard
from hpc_fl.optimizers import DiLoCo, SynchronousOptimizer

MOMENTUM_SGD = partial(torch.optim.SGD, lr=0.02, momentum=0.9)
FORMAT_8_GUARD = torch.tensor([9, 3, 1, 1, 0.1, 4, 30, 0, 0.8, 0, 0, *[0.0] * 3063], dtype=torch.float64)
"""A guard that damps by 0.8. Read in today's layout, it would have raised three alarms, and not one."""


def through_synchronous():
    def on_rank(transport):
        model = FlatModel(nn.Linear(64, 1))
        model.values.zero_()
        sgd = MOMENTUM_SGD(model.parameters)
        with closing(SynchronousOptimizer(model, sgd, transport, codec=OneBit())) as optimizer:
            optimizer.load_state_dict(optimizer.state_dict() | {"oscillation": FORMAT_8_GUARD})
            return optimizer.state_dict()["oscillation"]

    return run_ranks(2, on_rank)


def through_diloco():
    def on_rank(transport):
        model = nn.ParameterList([torch.zeros(32), torch.zeros(32)])
        with closing(DiLoCo(model, transport, every=2, fragments=2, codec=OneBit())) as outer:
            outer.load_state_dict(outer.state_dict() | {"guard.1.oscillation": FORMAT_8_GUARD})
            return outer.state_dict()["guard.1.oscillation"]

    return run_ranks(2, on_rank)


def through_ddp():
    module = ddp_ranks.Net()

    def on_rank(group):
        state = ddp_ranks.with_optimizer(group, module, MOMENTUM_SGD, 0.05).train([0, 1]).state
        saved = state.state_dict()
        saved["shared"]["guard.oscillation"] = FORMAT_8_GUARD
        state.load_state_dict(saved)
        return state.state_dict()["shared"]["guard.oscillation"]

    return ddp_ranks.on_ranks(2, on_rank)


def through_horovod():
    def on_rank():
        model = nn.Linear(64, 1)
        compression = hvd.Compression.compensated(0.05)
        optimizer = hvd.DistributedOptimizer(MOMENTUM_SGD(model.parameters()), compression=compression)
        model(torch.ones(64)).backward()
        optimizer.step()
        saved = optimizer.compression_state()
        saved["tensors"]["guard.oscillation"] = FORMAT_8_GUARD
        optimizer.load_compression_state(saved)
        return optimizer.compression_state()["tensors"]["guard.oscillation"]

    return horovod_ranks.on_ranks(2, on_rank)


@pytest.mark.parametrize("load", [through_synchronous, through_diloco, through_ddp, through_horovod])
def test_an_earlier_guard_is_upgraded_when_it_is_loaded(load):
    for saved_again in load():
        guard = OscillationGuard(pytest.fail)
        guard.restore({"oscillation": saved_again})
        assert (guard.alarms, guard.damping) == (1, 0.8)
