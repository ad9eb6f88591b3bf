"""An exchange by each scheme, run by the product's own code on threads or against simulated peers."""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.processes import TIME_LIMIT
from hpc_fl.bench.scaling.peers import simulated_peers
from hpc_fl.bench.scaling.trace import Trace, recording
from hpc_fl.collectives import reduction
from hpc_fl.collectives.dense.twolevel import TwoLevel
from hpc_fl.collectives.rows import FEW_RANKS
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, Identity, OneBit, TopK
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import ConfigError
from hpc_fl.gossip import DenseMixer
from hpc_fl.gossip.topology import Schedule, ring

PER_NODE: Final = 8
GOSSIP: Final = "gossip"
ON_THREADS: Final = "ranks as threads"


class Scheme(NamedTuple):
    """A codec, and the levels in which it is exchanged."""

    codec: Codec
    levels: int = 1


SCHEMES: Final = {
    "dense": Scheme(Identity()),
    "onebit": Scheme(OneBit(), 2),
    "topk": Scheme(TopK(ratio=0.01), 2),
    GOSSIP: Scheme(Identity()),
}
"""``dense`` is the allreduce ``twolevel``, and ``gossip`` mixes float32 over a ring."""


def rank_counts(opts: BenchmarkOptions) -> list[int]:
    """Return the option ``ranks``, which must give every rank an equal part of the buffer."""
    counts = opts.numbers("ranks", 4)
    if odd := [count for count in counts if count & (count - 1)]:
        raise ConfigError(f"ranks: got {odd[0]}, expected powers of two")
    return sorted(counts)


def method_of(name: str, ranks: int) -> str:
    """Return how a scheme is run. On few nodes, top-k gives the ranks unequal parts of the buffer."""
    return (
        ON_THREADS if name == "topk" and ranks <= FEW_RANKS * PER_NODE else "one rank against simulated peers"
    )


def record_exchange(name: str, ranks: int, n: int) -> Trace:
    """Return the calls of rank 0's second exchange of ``n`` elements."""
    trace = Trace(ranks, min(ranks, PER_NODE))
    nodes = [rank // trace.per_node for rank in range(ranks)]

    def work(transport: Transport) -> None:
        generator = torch.Generator().manual_seed(transport.rank)
        with _open(name, transport if transport.rank else recording(transport, trace), nodes) as exchange:
            exchange(x := torch.randn(n, generator=generator))
            again = partial(exchange, x.normal_(generator=generator))
            if transport.rank:
                again()
            else:
                trace.record(again)

    if method_of(name, ranks) == ON_THREADS:
        run_ranks(ranks, work, TIME_LIMIT, hosts=nodes)
    else:
        work(simulated_peers(ranks, trace.per_node))
    return trace


@contextmanager
def _open(name: str, transport: Transport, nodes: list[int]) -> Iterator[Callable[[Tensor], object]]:
    codec, levels = SCHEMES[name]
    if name == GOSSIP:
        matrix = Schedule(ring(transport.size)).matrix(0)
        with closing(
            DenseMixer(transport, Ledger(), tuple([rank] for rank in range(transport.size)))
        ) as mixer:
            yield lambda x: mixer.mix(x[None], matrix, 0)
        return
    options: dict[str, Any] = {"dense": partial(TwoLevel, nodes=nodes)} if type(codec) is Identity else {}
    with closing(reduction(transport, codec, levels=levels, **options)) as reducer:
        yield reducer.allreduce
