"""The optimisers on two nodes of two ranks each."""

import pytest
import torch
from laws.sparse_laws import buffer
from torch import nn

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.compression import Chunks, OneBit, TopK
from hpc_fl.core.flat import FlatModel
from hpc_fl.errors import ConfigError
from hpc_fl.optimizers import DiLoCo, SynchronousOptimizer

N = 4000


def diloco(transport, **options):
    module = nn.ParameterList([torch.zeros(N // 2), torch.zeros(N // 2)])
    outer = DiLoCo(module, transport, every=2, fragments=2, **options)

    def step(number):
        for parameter, change in zip(module, buffer(transport.rank, N, number).chunk(2), strict=True):
            parameter.data += change
        outer.step()

    return module, outer, step


def synchronous(transport, **options):
    model = FlatModel(nn.ParameterList([torch.zeros(N)]))
    optimizer = SynchronousOptimizer(model, torch.optim.SGD(model.parameters, lr=1.0), transport, **options)

    def step(number):
        (model.parameters[0] * buffer(transport.rank, N, number)).sum().backward()
        optimizer.step()

    return model.module, optimizer, step


@pytest.mark.parametrize(
    "options", [{"codec": OneBit()}, {"codec": TopK(ratio=0.1), "scheme": "regions"}], ids=str
)
@pytest.mark.parametrize("make", [diloco, synchronous])
def test_two_levels_are_the_default_send_less_and_resume_exactly(make, options):
    def work(transport):
        (module, first, step), (twin, second, twin_step) = (make(transport, **options) for _ in range(2))
        _, flat, flat_step = make(transport, levels=1, **options)
        for number in range(4):
            step(number)
            flat_step(number)
        assert first.ledger.total < 0.7 * flat.ledger.total
        twin.load_state_dict(module.state_dict())
        second.load_state_dict(first.state_dict())
        for number in range(4, 8):
            step(number)
            twin_step(number)
        torch.testing.assert_close(twin.state_dict(), module.state_dict(), rtol=0, atol=0)

    run_ranks(4, work, hosts="aabb")


def test_diloco_with_local_changes_rejects_two_levels():
    with pytest.raises(ConfigError, match="levels=2"):
        diloco(solo(), codec=Chunks(), local=True, levels=2)
