"""Distillation of models with dropout and BatchNorm."""

import torch
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.session import Session

SETTINGS = {
    "device": "cpu",
    "rounds": 1,
    "parties": 2,
    "partition": "shuffle",
    "data": {"name": "synthetic", "samples": 16, "shape": [4], "classes": 2, "test_samples": 4},
    "model": "logistic",
    "training": {"epochs": 1, "batch_size": 4, "executor": "loop"},
    "telemetry": {"progress": False, "tensorboard": False, "report": False},
}


def with_dropout():
    return nn.Sequential(nn.Linear(4, 8), nn.Dropout(), nn.Linear(8, 2))


def with_batch_norm():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))


def students(factory, ranks, folder, resume=False):
    config = hpc_fl.make_config(SETTINGS | {"student": {"model": f"{__name__}:{factory}", "steps": 20}})

    def work(transport):
        session = Session(config, transport, run_dir=folder, resume=resume)
        result = session.run()
        session.close()
        return dict(result.student.named_parameters())

    return run_ranks(ranks, work)


def test_student_with_dropout_is_identical_after_a_resume(tmp_path):
    first, again = (students("with_dropout", 1, tmp_path / "run", resume) for resume in (False, True))
    torch.testing.assert_close(again, first, rtol=0, atol=0)


def test_batch_norm_student_accepts_a_rank_with_one_sample_of_a_batch(tmp_path):
    torch.testing.assert_close(*students("with_batch_norm", 2, tmp_path / "run"), rtol=0, atol=0)
