"""Weak scaling from one rank to two: with twice the parties, a round should take as long, for every codec."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Any, Final

import torch

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.processes import run_worker, synthetic_run, worker
from hpc_fl.bench.record import Record, interleave
from hpc_fl.comm.measurement_cache import max_over_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.core.telemetry.track import track
from hpc_fl.engine.session import Session

CODECS: Final[dict[str, dict[str, Any]]] = {
    "identity": {},
    "bf16": {},
    "qsgd": {"width": 4},
    "onebit": {},
    "signsgd": {"scale": 1e-3},
    "topk": {"ratio": 0.01},
    "randomk": {"ratio": 0.01},
    "ternary": {"ratio": 0.01},
    "lowrank": {"rank": 4},
}
_EFFICIENCY_TARGET: Final = 0.95
_POLL_SECONDS: Final = 1e-3


def run(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Compare two-rank rounds with two ranks that train without an exchange, and those with a single rank.

    All run in one job, with one thread per rank.
    """
    codecs = opts.names("codecs", CODECS)
    samples = opts.number("samples")
    for _ in track({f"weak scaling, {len(codecs)} codecs": codecs}):
        results = run_worker(measure, samples, opts.number("turns"), codecs, where=2)
        fields = {"n": results["n"], "ranks": 2}
        independent, alone = results["alone"]
        yield [Record.of("two ranks without an exchange", independent, "one rank", alone, None, **fields)]
        for codec, (seconds, independent) in results["together"].items():
            name = f"{codec}: a round of 2 ranks"
            yield [Record.of(name, seconds, "no exchange", independent, 1 / _EFFICIENCY_TARGET, **fields)]


def config_for(ranks: int, samples: int, codec: str) -> dict[str, Any]:
    """Return settings with one party per rank and a CNN of 1.6 million parameters."""
    return synthetic_run(
        ranks, samples * ranks, 3, 32, 32, executor="loop",
        model={"name": "cnn", "channels": [32, 64], "hidden": 128},
        exchange={"codec": {"name": codec, **CODECS[codec]}},
        comm={"threads": 1},
    )  # fmt: skip


def measure(samples: int, turns: int, codecs: list[str]) -> dict[str, Any]:
    """Return (round, baseline) seconds for each codec, on the slower rank. Both ranks must call this."""
    with worker(threads=1) as (world, folder), closing(world.split(world.rank)) as solo:
        # ``solo`` is a transport of this rank only. Its session runs on one rank, or on both independently.
        solo_session = _session(solo, samples, codecs[0], folder / "alone")
        alone = _timed(world, solo_session, takes_part=world.rank == 0)
        independent = _timed(world, solo_session, takes_part=True)
        results = {}
        for codec in codecs:
            together = _timed(world, _session(world, samples, codec, folder / codec), takes_part=True)
            results[codec] = _paired_times(together, independent, turns)
        return {
            "alone": _paired_times(independent, alone, turns),
            "together": results,
            "n": solo_session.federation.model.n,
        }


def _paired_times(
    subject: Callable[[], float], baseline: Callable[[], float], turns: int
) -> tuple[float, float]:
    """Return the subject's median seconds, and the baseline's seconds implied by the median paired ratio.

    Each pair is timed back to back, because the machine's speed drifts.
    """
    pairs = [interleave(subject, baseline, times=1, warmup=int(turn == 0)) for turn in range(turns)]
    seconds = median(first for first, _ in pairs)
    return seconds, seconds / median(first / second for first, second in pairs)


def _session(transport: Transport, samples: int, codec: str, folder: Path) -> Session:
    session = Session(make_config(config_for(transport.size, samples, codec)), transport, run_dir=folder)
    session.federation.begin()
    return session


def _timed(world: Transport, session: Session, *, takes_part: bool) -> Callable[[], float]:
    """Return a function that times one round on the slowest participating rank, between two barriers."""

    def turn() -> float:
        _sleeping_barrier(world)
        start = time.perf_counter()
        if takes_part:
            session.federation.report(*session.federation.train_round(), None)
        seconds = time.perf_counter() - start if takes_part else 0.0
        _sleeping_barrier(world)
        return max_over_ranks(world, seconds)

    return turn


def _sleeping_barrier(world: Transport) -> None:
    """Wait at a barrier by sleeping, since a busy wait would slow down the ranks that still work."""
    request = world.iallreduce(torch.zeros(1))
    while not request.done():
        time.sleep(_POLL_SECONDS)
