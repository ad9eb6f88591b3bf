"""Trainer and Accelerate in a job of one process, in which nothing is exchanged."""

import pytest

from frameworks import accelerate_cases, trainer_cases
from hpc_fl.integrations.accelerate import compress


def case_trainer_alone_warns_and_resumes_a_larger_job(folder):
    with pytest.warns(RuntimeWarning, match="a single process"):
        trainer, compression = trainer_cases.trained(folder, checkpoint="four/checkpoint-3")
    assert (trainer.state.global_step, compression.state) == (6, None)


def case_accelerate_alone_warns_and_trains(folder):
    compression = compress(accelerator := accelerate_cases.new_accelerator())
    with pytest.warns(RuntimeWarning, match="a single process"):
        model, optimizer = accelerate_cases.prepared(accelerator)
    accelerate_cases.train(accelerator, model, optimizer)
    accelerator.save_state(folder)
    accelerator.load_state(folder)
    assert (compression.state, compression.dense_bytes) == (None, 0)
