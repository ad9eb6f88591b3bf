"""Every per-step optimiser gives the same result on a ProcessGroup as on the in-process transport."""

import pytest
import torch
from laws.per_step_cases import CASES, build, end, take_step
from support.gloo_ranks import run_process_groups
from torch import nn

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.errors import CodecError, ModelError
from hpc_fl.optimizers import AsynchronousOptimizer, DiLoCo

RANKS = 3


def train(kind, options, comm, rank):
    """Pull each rank's parameters, which start at 0, towards a target of its own between 1 and 2."""
    module = nn.ParameterList([torch.zeros(5, 3), torch.zeros(7)])
    local, optimizer = build(kind, options, module, comm, RANKS)
    generator = torch.Generator().manual_seed(rank)
    targets = [1 + torch.rand(one.shape, generator=generator) for one in module]
    for _ in range(7):
        sum((one - target).square().sum() for one, target in zip(module, targets, strict=True)).backward()
        take_step(local, optimizer)
    end(optimizer)
    return optimizer.consensus() if kind is AsynchronousOptimizer else optimizer.model.values


@pytest.mark.parametrize(("kind", "options"), CASES)
def test_process_group_gives_the_result_of_the_in_process_transport(kind, options):
    found = run_process_groups(RANKS, lambda group: train(kind, options, group, group.rank()))
    if kind is AsynchronousOptimizer:  # its result depends on timing
        assert all(torch.equal(one, found[0]) for one in found)
        assert 0.5 < found[0].min() < found[0].max() < 2
    else:
        expected = run_ranks(RANKS, lambda transport: train(kind, options, transport, transport.rank))
        torch.testing.assert_close(found, expected, rtol=1e-6, atol=1e-6)


def test_diloco_rejects_an_optimiser_as_its_model_and_an_unknown_name_as_its_codec():
    module = nn.Linear(2, 2)
    with pytest.raises(ModelError, match="got SGD, expected a torch module"):
        DiLoCo(torch.optim.SGD(module.parameters()), solo())
    with pytest.raises(CodecError, match="twobit"):
        DiLoCo(module, solo(), codec="twobit")
