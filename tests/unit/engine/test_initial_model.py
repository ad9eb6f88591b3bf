"""Every rank starts from rank 0's values, or the run ends."""

import pytest
import torch
from torch import nn

from hpc_fl.comm.threads.transport import InProcessTransport, run_ranks
from hpc_fl.config import make_config
from hpc_fl.engine.session import Session
from hpc_fl.errors import TransportError


class OfRank(nn.Sequential):
    def __init__(self, rank):
        super().__init__(nn.Linear(30, 101), nn.Linear(101, 2))
        for parameter in self.parameters():
            nn.init.constant_(parameter, 0.01 * (rank + 1))


@pytest.mark.parametrize("stages", [1, 2])
def test_a_model_that_arrives_in_part_ends_the_run_on_every_rank(stages, tmp_path, monkeypatch):
    broadcast = InProcessTransport.broadcast

    def cut_short(self, buf, root=0):
        """Like a library that loses the end of a long message."""
        is_damaged = self.rank == 2 and isinstance(buf, torch.Tensor) and buf.numel() > 10_000
        before = buf[-4:].clone() if is_damaged else None
        broadcast(self, buf, root)
        if is_damaged:
            buf[-4:] = before

    monkeypatch.setattr(InProcessTransport, "broadcast", cut_short)
    config = make_config(
        {"data": "breast_cancer", "parties": 3, "rounds": 1, "parallel": {"stages": stages, "trace": True}}
    )

    def rank(transport):
        with pytest.raises(TransportError, match="initial model arrived damaged on rank 2:"):
            Session(config, transport, model=lambda: OfRank(transport.rank), run_dir=tmp_path).run()

    run_ranks(3, rank)
