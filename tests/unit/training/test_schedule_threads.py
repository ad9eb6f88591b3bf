"""The main thread and a background trainer ask one OptimizerSpec for their learning rates."""

import time
from concurrent.futures import ThreadPoolExecutor

import torch

from hpc_fl.training.optim import OptimizerSpec


def test_two_threads_that_replay_a_schedule_get_its_rates(monkeypatch):
    spec = OptimizerSpec("SGD", {"lr": 1.0}, "ExponentialLR", {"gamma": 0.5})
    step = torch.optim.lr_scheduler.ExponentialLR.step
    monkeypatch.setattr(
        torch.optim.lr_scheduler.ExponentialLR, "step", lambda self: (time.sleep(0.005), step(self))
    )
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(spec.learning_rate, [9, 9, 4])) == [0.5**9, 0.5**9, 0.5**4]
