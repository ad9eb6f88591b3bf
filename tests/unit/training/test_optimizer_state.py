"""Parties keep the state of an optimiser that has less of it than parameters."""

import pytest
import torch
from laws.training_laws import params_of, run

from hpc_fl.comm.threads.transport import run_ranks

ADAFACTOR = {"steps": 2, "optimizer": {"name": "Adafactor", "lr": 0.05}}


def trained(folder, rounds, *, keep=True, ranks=1):
    settings = {"training": ADAFACTOR | {"keep_optimizer": keep}, "parallel": {"party_ranks": ranks}}
    sessions = run_ranks(
        ranks, lambda one: run(one, folder, resume=True, parties=2, rounds=rounds, **settings)
    )
    return torch.cat([params_of(session) for session in sessions])


@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 1)])
def test_adafactors_state_is_kept_and_resumed_under_another_split(before, after, tmp_path):
    trained(tmp_path / "run", 1, ranks=before)
    resumed = trained(tmp_path / "run", 2, ranks=after)
    torch.testing.assert_close(resumed, trained(tmp_path / "whole", 2))
    assert not torch.allclose(resumed, trained(tmp_path / "reset", 2, keep=False), atol=1e-4)
