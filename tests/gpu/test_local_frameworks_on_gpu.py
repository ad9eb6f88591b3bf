"""A framework in a local training function uses its party's device, and no other GPU of the node."""

import pytest
import torch
from laws.framework_clients import CLIENTS, DEVICES, trained_weights


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cuda:1", "cpu"])
@pytest.mark.parametrize("framework", CLIENTS)
def test_a_framework_trains_on_the_partys_device(framework, device, tmp_path):
    from accelerate.state import AcceleratorState

    AcceleratorState._reset_state(reset_partial_state=True)
    right = trained_weights(tmp_path / "built-in", device=device)
    DEVICES.clear()
    found = trained_weights(tmp_path / "run", CLIENTS[framework], device=device)
    AcceleratorState._reset_state(reset_partial_state=True)
    assert {device} == DEVICES
    torch.testing.assert_close(found, right)
