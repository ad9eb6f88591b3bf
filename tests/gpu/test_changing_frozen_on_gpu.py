"""A change of a frozen parameter shows on a GPU, although the watch copies without blocking."""

import pytest
from torch import nn

from hpc_fl.core.flat import FlatModel
from hpc_fl.models.state.frozen_writes import FrozenWatch


@pytest.mark.usefixtures("sanitized")
def test_the_watch_reports_only_a_write():
    module = nn.Linear(2048, 1536, device="cuda")
    reported = []
    module.weight.requires_grad = False
    watch = FrozenWatch(FlatModel(module), reported.append)
    for factor, expected in ((1.0, []), (0.5, [["weight"]])):
        with watch(0):
            module.weight.data.mul_(factor)
        assert reported == expected
