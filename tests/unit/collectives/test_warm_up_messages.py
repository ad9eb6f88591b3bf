"""Every receiver has room for a warm-up's payloads, which are larger than those of the final ratio."""

import pytest
import torch

from hpc_fl.collectives import reduction
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import FP16, Chain, Ternary, TopK, WarmUp
from hpc_fl.core.telemetry import Ledger
from hpc_fl.exchange.activations import Activations
from hpc_fl.gossip.topology import Schedule, ring
from hpc_fl.gossip.training import TrainingMixers

TOP_K = TopK(ratio=0.001, schedule=WarmUp(4))
CODECS = {"topk": TOP_K, "ternary": Ternary(0.001, schedule=WarmUp(4)), "chain": Chain(TOP_K, FP16())}


def gossip(transport, codec, x):
    method = "lookahead" if isinstance(codec, TopK) else "squeeze"
    mixer = TrainingMixers(codec, method, step=0.5)(transport, Ledger(), ((0,), (1,)))
    mixer.agree(torch.zeros_like(x))
    mixer.mix(x[None], Schedule(ring(2)).matrix(0), 0)


def allreduce(transport, codec, x):
    reduction(transport, codec).allreduce(x, 1.0, 0)


def vertical(transport, codec, x):
    x.copy_(Activations(transport, Ledger(), 0, [1], codec).hand_back(x[None], 0)[0])


@pytest.mark.every_case
@pytest.mark.parametrize("exchange", [gossip, allreduce, vertical])
@pytest.mark.parametrize("codec", CODECS.values(), ids=CODECS)
def test_the_first_round_equals_that_of_its_fixed_ratio(exchange, codec):
    def rank(transport, codec):
        x = torch.randn(50_001, generator=torch.Generator().manual_seed(transport.rank))
        exchange(transport, codec, x)
        return x

    expected = run_ranks(2, lambda transport: rank(transport, codec.at(0, 0)))
    torch.testing.assert_close(run_ranks(2, lambda transport: rank(transport, codec)), expected)
