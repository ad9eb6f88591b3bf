"""The correction of a fused Adam, whose step counts are on the GPU."""

import pytest
import standin
import torch

from hpc_fl.optimizers.delay_compensation import DelayCompensation

pytestmark = pytest.mark.standin


def test_the_correction_equals_the_cpus_and_waits_for_nothing():
    results = []
    for device in ("cpu", "cuda"):
        weights = torch.nn.Parameter(torch.zeros(50, device=device))
        optimizer, correction = torch.optim.AdamW([weights], 0.1, fused=True), DelayCompensation(3.0)
        for step in range(3):
            weights.grad = torch.randn(50, generator=torch.Generator().manual_seed(step)).to(device)
            optimizer.step()
            correction.due = True
            with standin.record() as activity:
                correction(optimizer)
            assert not activity.syncs
        results.append(weights.detach().cpu())
    torch.testing.assert_close(*results)
