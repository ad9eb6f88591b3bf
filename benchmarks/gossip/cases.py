"""The neighbour exchanges that ``benchmarks.gossip`` times, with one party per rank, and their targets."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

import torch
from torch import Tensor

from hpc_fl.bench.collectives.cases import HOROVOD, LIMIT, SENDRECV, Call, Case
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import BF16, Codec, Identity, OneBit, TopK
from hpc_fl.compression.nearest_blocks import SIGN_BLOCK
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.gossip import (
    ChocoMixer,
    DenseMixer,
    DirectMixer,
    LookaheadMixer,
    Mixer,
    PairwiseAverager,
    gossip_bytes,
)
from hpc_fl.gossip.topology import Schedule, Topology, exponential, one_peer_exponential, ring

Graph = Callable[[int], Topology]


def _placement(ranks: int) -> tuple[tuple[int], ...]:
    return tuple((rank,) for rank in range(ranks))


def _mixing(
    graph: Graph, targets: Mapping[str, float], mixer: Callable[..., Mixer] = DenseMixer, *codec: Codec
) -> Case:
    """Build a case whose call runs one gossip round over ``graph``. ``targets`` maps baselines to ratios."""

    @contextmanager
    def opened(transport: Transport, ledger: Ledger, n: int) -> Iterator[Call]:
        schedule = Schedule(graph(transport.size))
        round_ = 0
        instance = mixer(transport, ledger, _placement(transport.size), *codec)
        instance.agree(torch.zeros(n))  # the initial model that all parties share
        rows: dict[int, Tensor] = {}  # Cache the views, as a real run reuses its rows.

        def mix(buffer: Tensor) -> None:
            nonlocal round_
            row = rows.get(buffer.data_ptr())
            if row is None:
                row = rows[buffer.data_ptr()] = buffer.view(1, -1)
            instance.mix(row, schedule.matrix(round_), round_)
            round_ += 1

        yield mix
        instance.close()

    formula = sent(graph, *codec)
    return Case(
        opened, targets, short=targets, formula=formula, has_residual=mixer in (ChocoMixer, LookaheadMixer)
    )


def sent(graph: Graph, codec: Codec = Identity()) -> Callable[[int, int], float]:  # noqa: B008 - it is frozen
    """Return a function of (n, ranks) that gives the bytes that the busiest rank sends in a gossip round."""

    def formula(n: int, ranks: int) -> float:
        matrix = Schedule(graph(ranks)).matrix(0)
        placement = _placement(ranks)
        row_bytes = codec.nbytes(n)
        return max(gossip_bytes(matrix, placement, rank, row_bytes) for rank in range(ranks))

    return formula


@contextmanager
def _asynchronous(transport: Transport, ledger: Ledger, n: int) -> Iterator[Call]:
    """Open a pairwise average that each even rank requests and its partner's background thread serves."""
    peer = transport.rank ^ 1  # Ranks 0 and 1 are a pair, 2 and 3, and so on.
    averager = PairwiseAverager(transport, ledger, torch.zeros(n), neighbours=(peer,))

    def average(_: Tensor) -> None:
        if transport.rank < peer:
            averager.average_with(peer)

    yield average
    averager.close()


LAB: Final[Mapping[str, Case]] = {
    "one-peer": _mixing(one_peer_exponential, {LIMIT: 1 / 0.90, HOROVOD: 1 / 1.4}),
    "ring": _mixing(ring, {LIMIT: 1 / 0.85}),
    "exponential": _mixing(exponential, {}),
    "ring bf16": _mixing(ring, {LIMIT: 1.25}, DirectMixer, BF16()),
    "choco topk 1%": _mixing(ring, {HOROVOD: 0.10}, ChocoMixer, TopK(ratio=0.01)),
    "choco sign": _mixing(ring, {HOROVOD: 0.125}, ChocoMixer, OneBit()),
    "lookahead topk 1%": _mixing(ring, {HOROVOD: 0.10}, LookaheadMixer, TopK(ratio=0.01)),
    "lookahead sign": _mixing(ring, {HOROVOD: 0.25}, LookaheadMixer, OneBit(block=SIGN_BLOCK)),
}
"""Exchanges that are timed on the virtual cluster."""

SHORT: Final[Mapping[str, Case]] = {
    "one-peer 4 KB": _mixing(one_peer_exponential, {SENDRECV: 2.0}),
    "asynchronous 4 KB": Case(_asynchronous, isolated=True),
}
"""Exchanges in shared memory whose time is all overhead.

Only the synchronous one has a target, because the asynchronous one must wake the peer's thread.
"""

CASES: Final[Mapping[str, Case]] = {**LAB, **SHORT}
