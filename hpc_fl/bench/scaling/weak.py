"""Weak scaling from one rank to two: twice the parties, and with every codec as long a round."""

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
from hpc_fl.comm.measured import slowest
from hpc_fl.comm.transport import Transport
from hpc_fl.config import make_config
from hpc_fl.session import Session
from hpc_fl.telemetry.track import track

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
_WANTED: Final = 0.95
_NAP: Final = 1e-3


def run(got: BenchmarkOptions) -> Iterator[list[Record]]:
    """The yardstick is two ranks that train at the same time without any exchange, which is what the machine
    allows; beside that, one that trains alone. All run in one job, with one thread a rank.
    """
    codecs, samples = got.names("codecs", CODECS), got.number("samples")
    for _ in track({f"weak scaling, {len(codecs)} codecs": codecs}):
        found = run_worker(measure, samples, got.number("turns"), codecs, where=2)
        facts = {"n": found["n"], "ranks": 2}
        apart, alone = found["alone"]
        yield [Record.of("two ranks that train apart", apart, "one rank", alone, None, **facts)]
        for codec, (seconds, apart) in found["together"].items():
            name = f"{codec}: a round of 2 ranks"
            yield [Record.of(name, seconds, "they train apart", apart, 1 / _WANTED, **facts)]


def config_for(ranks: int, samples: int, codec: str) -> dict[str, Any]:
    """A party on each rank, the CNN of ``bench round``: 1.6 million parameters."""
    return synthetic_run(
        ranks, samples * ranks, 3, 32, 32, executor="loop",
        model={"name": "cnn", "channels": [32, 64], "hidden": 128},
        exchange={"codec": {"name": codec, **CODECS[codec]}},
        comm={"threads": 1},
    )  # fmt: skip


def measure(samples: int, turns: int, codecs: list[str]) -> dict[str, Any]:
    """Seconds of a round beside those of its yardstick, as the slower rank saw them."""
    with worker(threads=1) as (world, folder), closing(world.split(world.rank)) as solo:
        own = _session(solo, samples, codecs[0], folder / "alone")
        alone, apart = (_timed(world, own, takes_part=takes_part) for takes_part in (world.rank == 0, True))
        found = {}
        for codec in codecs:
            together = _timed(world, _session(world, samples, codec, folder / codec), takes_part=True)
            found[codec] = _beside(together, apart, turns)
        return {
            "alone": _beside(apart, alone, turns),
            "together": found,
            "n": own.federation.model.n,
        }


def _beside(subject: Callable[[], float], yardstick: Callable[[], float], turns: int) -> tuple[float, float]:
    """The median of the subject's seconds, and what is to them as the median of the ratios says: those of a
    pair are measured one right after the other, as the machine's speed changes.
    """
    pairs = [interleave(subject, yardstick, times=1, warmup=int(turn == 0)) for turn in range(turns)]
    seconds = median(first for first, _ in pairs)
    return seconds, seconds / median(first / second for first, second in pairs)


def _session(transport: Transport, samples: int, codec: str, folder: Path) -> Session:
    session = Session(make_config(config_for(transport.size, samples, codec)), transport, run_dir=folder)
    session.federation.begin()
    return session


def _timed(world: Transport, session: Session, *, takes_part: bool) -> Callable[[], float]:
    """Seconds of a round, the longest of the ranks that take part; all begin and end together."""

    def turn() -> float:
        _meet(world)
        start = time.perf_counter()
        if takes_part:
            session.federation.report(*session.federation.step(), None)
        seconds = time.perf_counter() - start if takes_part else 0.0
        _meet(world)
        return slowest(world, seconds)

    return turn


def _meet(world: Transport) -> None:
    """A barrier whose ranks sleep while they wait: one that looks all the time would take the memory's
    and the core's speed from those that work.
    """
    request = world.iallreduce(torch.zeros(1))
    while not request.done():
        time.sleep(_NAP)
