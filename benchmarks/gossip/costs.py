"""The costs of a gossip round: the fused kernels, the estimate of the mean, and the placement."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import asdict
from functools import partial
from statistics import fmean
from typing import Any, Final

import torch

from hpc_fl import data
from hpc_fl.bench.processes import run_worker, worker
from hpc_fl.bench.record import Record, interleave, timed
from hpc_fl.bench.scaling.sweep.workload import NONE, Point, SweepWorkload
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.compression import Codec, OneBit, QTopK, TopK
from hpc_fl.compression.nearest_blocks import SIGN_BLOCK
from hpc_fl.compression.specs import GOSSIP_RATIO
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.core.telemetry.track import track
from hpc_fl.engine.session import Session
from hpc_fl.exchange.mean_estimate import MeanEstimate
from hpc_fl.gossip.lookahead import LookaheadMixer
from hpc_fl.gossip.topology import Schedule, ring

RESNET_18: Final = 11_200_000
_TOP_K_ELEMENTS: Final = 4_200_000
_RING: Final = 3
"""The fewest parties that give each two neighbours."""
_PLACED: Final = Point("strong", 2, 16, 1_000_000, "identity", "auto", "ring", NONE)


def kernel_records(n: int, times: int) -> Iterator[list[Record]]:
    """Yield the processor times of a party's exchange of n elements, and of the mean's estimate."""
    for _ in track({"kernels: one party's exchange": n}):
        yield [Record(**run_worker(measure_exchange, n, times))]
        yield [Record(**run_worker(measure_estimate, min(n, RESNET_18), times, where=2))]
        yield [Record(**fields) for fields in run_worker(measure_top_k, min(n, _TOP_K_ELEMENTS), times)]


def _processor_time(work: Callable[[], object], before: Callable[[], object] = lambda: None) -> float:
    before()
    start = time.process_time()
    work()
    return time.process_time() - start


def measure_exchange(n: int, times: int) -> dict[str, Any]:
    """Time a ring that one rank hosts, and return the record as a dict."""
    with worker(threads=1) as (transport, _):
        mixer = LookaheadMixer(transport, Ledger(), (range(_RING),), OneBit(block=SIGN_BLOCK))
        mixer.agree(torch.zeros(n))
        rows = torch.zeros(_RING, n)
        updates = torch.randn(_RING, n)
        matrix = Schedule(ring(_RING)).matrix(0)
        # ``rows`` holds a model for each party. An untimed update before each round gives them news to send.
        mix = partial(_processor_time, lambda: mixer.mix(rows, matrix, 0), lambda: rows.add_(updates))
        out = torch.empty(n)
        add = partial(_processor_time, lambda: torch.add(rows[0], updates[0], out=out))
        mixing, adding = interleave(mix, add, times=times)
        title = "processor time of a party's 1-bit exchange on a ring"
        return asdict(Record.of(title, mixing / _RING, "torch.add", adding, 3.2, n=n))


def measure_top_k(n: int, times: int) -> list[dict[str, Any]]:
    """Time both top-k codecs against 1-bit on a ring that one rank hosts, and return the records as dicts."""
    with worker(threads=1) as (transport, _):
        updates = torch.randn(_RING, n)
        matrix = Schedule(ring(_RING)).matrix(0)

        def timer(codec: Codec) -> Callable[[], float]:
            """Return a function that gives one party's processor time, averaged over three rounds."""
            mixer = LookaheadMixer(transport, Ledger(), (range(_RING),), codec, rotates=codec.selects)
            mixer.agree(torch.zeros(n))
            rows = torch.zeros(_RING, n)
            rounds = [partial(mixer.mix, rows, matrix, round_) for round_ in range(3)]  # The third rotates.
            return lambda: fmean(_processor_time(mix, lambda: rows.add_(updates)) for mix in rounds) / _RING

        codecs = OneBit(block=SIGN_BLOCK), TopK(ratio=GOSSIP_RATIO), QTopK()
        signs, plain, quantised = interleave(*map(timer, codecs), times=times)
    return [
        asdict(
            Record.of(f"processor time of a party's {name} exchange", seconds, "1-bit", signs, target, n=n)
        )
        for name, seconds, target in (("top-k 5%", plain, 2.2), ("qtopk", quantised, None))
    ]


def measure_estimate(n: int, times: int) -> dict[str, Any]:
    """Time the estimate and the mixing with one party on each rank. Every rank must call this."""
    with worker(threads=1) as (transport, _):
        ranks = transport.size
        mixer = LookaheadMixer(
            transport, Ledger(), tuple((rank,) for rank in range(ranks)), OneBit(block=SIGN_BLOCK)
        )
        mixer.agree(torch.zeros(n))
        rows = torch.zeros(1, n)
        update = torch.randn(n)
        matrix = Schedule(ring(ranks)).matrix(0)
        # Evaluation uses this compressed estimate of the parties' mean model, in place of a dense allreduce.
        estimate = MeanEstimate(transport, Ledger(), compressed=n, exact=slice(n, None))
        estimate.restart(torch.zeros(n), torch.zeros(n))
        term = torch.zeros(n)

        def prepare() -> None:
            rows.add_(update)
            transport.barrier()  # A rank that waits for another polls, which counts as processor time.

        def score() -> None:
            estimate.update(torch.mul(rows[0], 1 / ranks, out=term))
            estimate.distance(rows, ranks)

        subjects = (
            partial(_processor_time, work, prepare) for work in (score, lambda: mixer.mix(rows, matrix, 0))
        )
        estimating, mixing = interleave(*subjects, times=times)
        mixer.close()
        title = "processor time of the mean model's estimate"
        return asdict(Record.of(title, estimating, "1-bit mixing", mixing, 2.0, n=n, ranks=ranks))


def placement_records(rate: str, times: int) -> Iterator[list[Record]]:
    """Yield the time of the scaling sweep's dense ring on two virtual hosts, with and without blocks."""
    for _ in track({"placement: a dense ring": rate}):
        with NetLab(_PLACED.ranks, rate) as lab:
            yield [Record(**run_worker(measure_placement, times, where=lab))]


def measure_placement(times: int) -> dict[str, Any]:
    """Time rounds under the run's own placement and under one that only balances the load (collective)."""
    config = SweepWorkload.load("", {}).config(_PLACED)
    with worker(threads=1) as (transport, folder), ExitStack() as sessions:

        def rounds(name: str, placement: Any) -> Callable[[], float]:
            """Open a session with this placement of parties on ranks, and return a timer of its rounds."""
            session = sessions.enter_context(
                closing(Session(config, transport, run_dir=folder / name, placement=placement))
            )

            def one_round() -> float:
                transport.barrier()
                return timed(session.federation.train_round)

            return one_round

        balanced = data.place([1] * config.parties, transport.size)
        in_blocks, by_load = interleave(rounds("blocks", None), rounds("balanced", balanced), times=times)
        title = f"a round of a dense ring of {config.parties} parties"
        return asdict(
            Record.of(
                title,
                in_blocks,
                "placement by load alone",
                by_load,
                0.65,
                n=_PLACED.params,
                ranks=transport.size,
            )
        )
