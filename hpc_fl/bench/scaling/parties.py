"""A million simulated parties of which a round sees a thousand: what the others cost, in time and memory.

Four processes with torch and a thousand parties take more than a gigabyte by themselves; what the bar is for
comes on top of that.
"""

import time
from collections.abc import Iterator
from statistics import median
from typing import Any, Final

import numpy as np

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.processes import peak_share, run_worker, synthetic_run, worker
from hpc_fl.bench.record import Record
from hpc_fl.config import make_config
from hpc_fl.session import Session
from hpc_fl.telemetry.track import track

_RANKS: Final = 4
_SECONDS: Final = 0.1
_GIGABYTES: Final = 1.0


def run(got: BenchmarkOptions) -> Iterator[list[Record]]:
    """Beside it a run that has only as many parties as a round sees."""
    parties, cohort, rounds = got.number("parties"), got.number("cohort"), got.number("rounds")
    found: dict[int, dict[str, Any]] = {}
    for count in track({f"{count:,} parties": count for count in (cohort, parties)}):
        found[count] = run_worker(measure, count, cohort, rounds, where=_RANKS)
    many, few = found[parties], found[cohort]
    title, facts = f"{parties:,} parties, cohort of {cohort:,}", {"n": many["n"], "ranks": _RANKS}
    unseen = (many["memory"] - few["memory"]) / 1e9
    yield [
        Record.at_most(f"{title}: sampling and bookkeeping of a round", many["own"], _SECONDS, "s", **facts),
        Record.at_most(f"{title}: memory of all ranks for the others", unseen, _GIGABYTES, "GB", **facts),
    ]
    for what, unit in (("memory", "GB"), ("round", "s"), ("start", "s")):
        one, other = (found[count][what] / (1e9 if unit == "GB" else 1.0) for count in (parties, cohort))
        yield [Record.of(f"{title}: {what}", one, f"{cohort:,} parties", other, None, unit=unit, **facts)]


def config_for(parties: int, cohort: int) -> dict[str, Any]:
    """Each party has 60 of 100,000 samples of 784 features: 188 GB if those of a million were kept."""
    return synthetic_run(
        parties, 100_000, 784, test_samples=1000, executor="vmap", lr=0.03, model="logistic",
        partition={"name": "sample", "size": 60},
        cohort={"name": "uniform", "size": cohort},
    )  # fmt: skip


def measure(parties: int, cohort: int, rounds: int) -> dict[str, Any]:
    """Medians over the rounds of the slowest rank: ``round`` seconds, of which ``own`` belong to no
    phase of the exchange or the training; ``memory``: the peak of all ranks together, a checkpoint included.
    """
    began = time.perf_counter()
    with worker() as (transport, folder):
        session = Session(make_config(config_for(parties, cohort)), transport, run_dir=folder / "run")
        federation, spans = session.federation, session.site.spans
        federation.begin()
        start, taken = time.perf_counter() - began, []
        for _ in range(rounds):
            transport.barrier()
            before = time.perf_counter()
            done = federation.step()
            phases = spans.take()
            federation.report(*done, None)
            whole = time.perf_counter() - before
            taken.append((whole, whole - sum(phases.values())))
        slowest = np.array([start, *(median(column) for column in zip(*taken, strict=True))])
        transport.allreduce(slowest, "max")
        federation.last = federation.round + 1
        session.run()  # one more round, with evaluation and the checkpoint
        memory = np.array([peak_share()])
        transport.allreduce(memory)
    names = dict(zip(("start", "round", "own"), slowest.tolist(), strict=True))
    return {**names, "memory": int(memory[0]), "n": federation.model.n}
