"""The optimisers check a saved state before they load any of it."""

from copy import deepcopy

import pytest
import torch
from laws.horovod_ranks import on_ranks
from laws.per_step_cases import CASES, build, end, take_step
from torch import nn

import hpc_fl.horovod as hvd
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import OneBit, TopK
from hpc_fl.errors import CheckpointError
from hpc_fl.optimizers import DiLoCo
from hpc_fl.optimizers.local import PerStep


def damaged(tensors):
    """Yield copies with one entry that is not finite, and copies with a residual of another length."""
    for name, one in tensors.items():
        if one.is_floating_point() and one.numel():
            yield name, {**tensors, name: torch.full_like(one, torch.nan)}
        if name.endswith(("residual", "public", "pull")):
            yield name, {**tensors, name: one[1:]}


def fit(module, rank):
    sum((one - rank - 1).square().sum() for one in module).backward()


def parameters():
    return nn.ParameterList([torch.zeros(5, 3), torch.zeros(7)])


SAVING = [
    case for case in CASES if issubclass(case.values[0], PerStep) and hasattr(case.values[0], "state_dict")
]


@pytest.mark.parametrize(("kind", "options"), SAVING)
def test_a_per_step_optimiser_names_the_damaged_entry_and_stays_unchanged(kind, options):
    def work(transport):
        local, optimizer = build(kind, options, module := parameters(), transport, 2)
        for _ in range(7):
            earlier = optimizer.state_dict()
            fit(module, transport.rank)
            take_step(local, optimizer)
        before = optimizer.state_dict()
        for name, state in damaged(earlier):
            with pytest.raises(CheckpointError, match=f"damaged: {name}"):
                optimizer.load_state_dict(state)
        torch.testing.assert_close(optimizer.state_dict(), before, rtol=0, atol=0)
        end(optimizer)

    run_ranks(2, work)


@pytest.mark.parametrize("codec", [OneBit(), TopK(ratio=0.3)], ids=["onebit", "topk"])
def test_diloco_rejects_the_damaged_state_of_one_rank_on_all(codec):
    cases_of = {}

    def work(transport):
        module = parameters()
        inner = torch.optim.SGD(module.parameters(), 0.1)
        outer = DiLoCo(module, transport, every=2, fragments=2, delay=1, codec=codec)
        for _ in range(6):
            earlier = outer.state_dict()
            fit(module, transport.rank)
            inner.step()
            outer.step()
        before = outer.state_dict()
        cases = [*damaged(earlier), ("steps", earlier | {"steps": torch.tensor(-3)}), ("it is a list", [])]
        cases += [
            (".* missing", {key: one for key, one in earlier.items() if key != name})
            for name in ("momentum", "kept.1.update.residual")
        ]
        cases.append(("due", earlier | {"due": torch.ones(2)}))
        cases_of[transport.rank] = cases
        transport.barrier()
        for says, state in cases_of[0]:
            with pytest.raises(
                CheckpointError, match=f"damaged: {'another rank' if transport.rank else says}"
            ):
                outer.load_state_dict(earlier if transport.rank else state)
        torch.testing.assert_close(outer.state_dict(), before, rtol=0, atol=0)
        outer.close()

    run_ranks(2, work)


def test_the_horovod_interface_names_the_damaged_entry_and_stays_unchanged():
    def work():
        module = parameters()
        sgd = torch.optim.SGD(module.parameters(), 0.1)
        optimizer = hvd.DistributedOptimizer(sgd, compression=hvd.Compression.onebit())
        for _ in range(3):
            optimizer.zero_grad()
            fit(module, hvd.rank())
            optimizer.step()
        saved = optimizer.compression_state()
        cases = [(name, {"tensors": tensors}) for name, tensors in damaged(saved["tensors"])]
        cases += [
            ("missing", {"tensors": {}}),
            ("exchanges", {"exchanges": 1.5}),
            ("buckets", {"buckets": [[7]]}),
        ]
        for says, change in cases:
            with pytest.raises(CheckpointError, match=f"damaged: .*{says}"):
                optimizer.load_compression_state(deepcopy(saved) | change)
        torch.testing.assert_close(optimizer.compression_state()["tensors"], saved["tensors"], rtol=0, atol=0)

    on_ranks(2, work)
