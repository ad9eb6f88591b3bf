"""Restoring a low-rank reduction from the state of other matrices."""

from contextlib import closing

import torch

from hpc_fl.collectives import reduction
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import LowRank


def test_factors_of_other_matrices_are_reset_with_a_warning(caplog):
    def mean(transport, state):
        x = torch.arange(256.0).sin() + transport.rank
        with closing(reduction(transport, LowRank(rank=1, shapes=((16, 16),)))) as collective:
            collective.restore(state)
            collective.allreduce(x)
        return x

    for found, fresh in run_ranks(2, lambda t: (mean(t, {"factors": torch.ones(8)}), mean(t, {}))):
        assert torch.equal(found, fresh)
    assert "have 8 elements instead of 16" in caplog.text
