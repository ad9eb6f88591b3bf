"""The recognition of sharded tensors and modules."""

import sys
from types import ModuleType

from torch import nn

from hpc_fl.optimizers.dtensors import fsdp_units, is_dtensor


def test_nothing_is_sharded_while_another_thread_still_imports_the_packages(monkeypatch):
    layer = nn.Linear(2, 2)
    for name in ("torch.distributed.tensor", "torch.distributed.fsdp"):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
    assert not is_dtensor(layer.weight)
    assert fsdp_units(layer) == []
