"""Strategies under learning-rate schedules, including rounds at learning rate 0."""

import pytest
import torch
from laws.training_laws import params_of, run

from hpc_fl.comm.threads.transport import solo
from hpc_fl.core.telemetry import read_jsonl

TRAINING = {"steps": 2, "batch_size": 8, "executor": "loop"}
DECAY_TO_ZERO = {"name": "LinearLR", "start_factor": 1.0, "end_factor": 0.0, "total_iters": 2}


@pytest.mark.parametrize(
    ("strategy", "per", "changes"),
    [
        ("scaffold", "round", {}),
        ("scaffold", "step", {}),
        ("fednova", "step", {}),
        ({"name": "fedbuff", "buffer": 2, "compensate": 0.5}, "round", {"simulate": {"periods": [1, 2] * 3}}),
    ],
    ids=str,
)
def test_rounds_at_learning_rate_zero_keep_every_party(strategy, per, changes, tmp_path):
    training = TRAINING | {"schedule": DECAY_TO_ZERO | {"per": per}}
    session = run(solo(), tmp_path, strategy=strategy, training=training, **changes)
    assert not any(record.get("left_out") for record in read_jsonl(tmp_path / "metrics.jsonl"))
    assert params_of(session).isfinite().all()


def test_fedsgd_applies_the_schedule_to_its_own_learning_rate(tmp_path):
    """With one full batch a round, FedSGD is FedAvg at that rate. eta_min is not relative to the rate."""
    training = {"steps": 1, "batch_size": None, "executor": "loop"}
    scheduled = training | {"schedule": {"name": "CosineAnnealingLR", "T_max": 3, "eta_min": 0.05}}
    fedsgd = run(solo(), tmp_path / "fedsgd", strategy={"name": "fedsgd", "lr": 0.5}, training=scheduled)
    fedavg = run(solo(), tmp_path / "fedavg", training=scheduled | {"optimizer": {"lr": 0.5}})
    torch.testing.assert_close(params_of(fedsgd), params_of(fedavg))
