"""The data benchmark's baseline does the same work as the run that it is compared with."""

import pytest
import torch
from torch.nn.utils import parameters_to_vector

from benchmarks import data
from hpc_fl.comm.threads.transport import solo


def test_the_plain_loop_reaches_the_weights_of_a_round(tmp_path, monkeypatch):
    monkeypatch.setattr(torch, "randint", lambda *_: torch.tensor([1, 2, 1]))  # the same crop on both sides
    session = data._session(solo(), tmp_path, 141, 0)
    plain = data._PlainLoop(session, data.Images(141), 0)
    start = session.federation.params.clone()
    plain.plan()
    plain.round()
    session.run()
    ours = session.federation.params
    assert (ours - start).abs().max() > 1e-4
    assert parameters_to_vector(plain._module.parameters()).tolist() == pytest.approx(ours.tolist(), abs=1e-6)
