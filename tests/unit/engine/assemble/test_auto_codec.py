"""``exchange.codec: auto`` takes fourbit on a slow network, and never a codec that the run refuses."""

import pytest
import torch
from laws.training_laws import params_of, run

from hpc_fl.collectives.cluster_model import ClusterModel, Kernel
from hpc_fl.collectives.cost import CANDIDATES
from hpc_fl.collectives.messages import Link
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression.four_bits import short_name
from hpc_fl.engine.advice.header import describe_run
from hpc_fl.engine.plan import auto_codec

SLOW = 1e3
FAST = 1e15


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that trains on two ranks, which measure the given bytes per second."""

    def train(name, bandwidth, *, rounds=2, resume=False, **exchange):
        kernels = {candidate.codec: Kernel(1e-9, 1e-9) for candidate in CANDIDATES}
        world = ClusterModel(2, Link(0.0, bandwidth), kernels)
        monkeypatch.setattr(auto_codec, "measure_world", lambda _: world)
        settings = {"exchange": exchange, "rounds": rounds, "model": {"name": "mlp", "hidden": [200]}}
        return run_ranks(2, lambda ranks: run(ranks, tmp_path / name, resume=resume, **settings))[0]

    return train


def test_on_a_slow_network_auto_is_the_run_of_fourbit(train):
    chosen = train("auto", SLOW, codec="auto")
    named = train("named", SLOW, codec="fourbit")
    assert chosen.context.config == named.context.config
    assert torch.equal(params_of(chosen), params_of(named))
    assert describe_run(chosen.context)["codec"].count("fourbit") == 1


@pytest.mark.parametrize(
    ("exchange", "codec"), [({}, "identity"), ({"warmup": 1}, "bf16"), ({"error_feedback": True}, "fourbit")]
)
def test_on_a_fast_network_auto_takes_the_first_codec_that_is_allowed(train, exchange, codec):
    session = train("run", FAST, codec="auto", **exchange)
    assert short_name(session.context.config.exchange.codec) == codec


def test_a_stored_run_keeps_one_bit(train):
    whole = train("whole", SLOW, codec="onebit")
    train("parts", SLOW, rounds=1, codec="onebit")
    resumed = train("parts", SLOW, resume=True, codec="auto")
    assert torch.equal(params_of(resumed), params_of(whole))
