"""The search for the collectives that a Lightning module can reach."""

from functools import partial, reduce
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import distributed as dist
from torch import nn
from torch.distributed import all_gather as collect

from hpc_fl.integrations.own_collectives import Evenness, needs_of


class GatheringLoss(nn.Module):
    @torch.no_grad()
    def forward(self, x):
        return collect([], x)


def imports_own_code(x):
    from not_yet_imported import score

    return score(x)


def imports_torch(x):
    from torch.distributed import gather

    return gather(x)


@pytest.mark.parametrize(
    ("held", "needed"),
    [
        (nn.Sequential(GatheringLoss()), Evenness.ROWS),
        (lambda x: GatheringLoss()(x + 1), Evenness.ROWS),
        (lambda self, x: self.trainer.datamodule(x), Evenness.ROWS),
        ({"score": partial(imports_own_code)}, Evenness.ROWS),
        (imports_torch, Evenness.ROWS),
        (lambda x: dist.all_gather_object([], x), Evenness.BATCHES),
        (lambda x: torch.gather(x, 0, x), Evenness.NOTHING),
        (lambda x: reduce(max, x), Evenness.NOTHING),
        (lambda x: np.add.reduce(torch.broadcast_to(x, (2,))), Evenness.NOTHING),
        (lambda x: dist.reduce(x, 0), Evenness.BATCHES),
        (lambda x, held=dist: held.broadcast(x, 0), Evenness.BATCHES),
        (lambda self, x: self.trainer.strategy.reduce(x), Evenness.BATCHES),
        (nn.Linear(1, 1), Evenness.NOTHING),
    ],
)
def test_collectives_are_found_behind_objects_and_imports(held, needed):
    module = nn.Module()
    module.held = held
    trainer = SimpleNamespace(lightning_module=module, callbacks=[], datamodule=GatheringLoss())
    assert needs_of(trainer) == (needed, False)
