"""The time and memory that a million simulated parties cost when each round samples only a thousand.

Four processes with torch and a thousand parties already need over 1 GB, so the target is for the excess.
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
from hpc_fl.core.telemetry.track import track
from hpc_fl.engine.session import Session

_RANKS: Final = 4
_SECONDS: Final = 0.1
_GIGABYTES: Final = 1.0


def run(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Compare a run with many parties with a run that has only as many parties as the cohort."""
    parties = opts.number("parties")
    cohort = opts.number("cohort")
    rounds = opts.number("rounds")
    results: dict[int, dict[str, Any]] = {}
    for count in track({f"{count:,} parties": count for count in (cohort, parties)}):
        results[count] = run_worker(measure, count, cohort, rounds, where=_RANKS)

    many = results[parties]
    few = results[cohort]
    title = f"{parties:,} parties, cohort of {cohort:,}"
    fields = {"n": many["n"], "ranks": _RANKS}
    extra_gb = (many["memory"] - few["memory"]) / 1e9
    yield [
        Record.at_most(f"{title}: sampling and bookkeeping of a round", many["own"], _SECONDS, "s", **fields),
        Record.at_most(f"{title}: memory of all ranks for the others", extra_gb, _GIGABYTES, "GB", **fields),
    ]
    for what, unit in (("memory", "GB"), ("round", "s"), ("start", "s")):
        scale = 1e9 if unit == "GB" else 1.0
        value = many[what] / scale
        baseline = few[what] / scale
        yield [
            Record.of(f"{title}: {what}", value, f"{cohort:,} parties", baseline, None, unit=unit, **fields)
        ]


def config_for(parties: int, cohort: int) -> dict[str, Any]:
    """Return settings in which each party draws 60 of 100,000 samples (188 GB if a million were stored)."""
    return synthetic_run(
        parties, 100_000, 784, test_samples=1000, executor="vmap", lr=0.03, model="logistic",
        partition={"name": "sample", "size": 60},
        cohort={"name": "uniform", "size": cohort},
    )  # fmt: skip


def measure(parties: int, cohort: int, rounds: int) -> dict[str, Any]:
    """Run ``rounds`` rounds, and return their time and memory. Every rank must call this.

    Returns:
        The slowest rank's ``start`` time, median ``round`` time, and median time outside training and
        exchange (``own``); the joint peak ``memory`` of all ranks, with a checkpoint; and the model size
        ``n``.
    """
    began = time.perf_counter()
    with worker() as (transport, folder):
        session = Session(make_config(config_for(parties, cohort)), transport, run_dir=folder / "run")
        federation = session.federation
        spans = session.context.spans
        federation.begin()
        start = time.perf_counter() - began

        taken = []
        for _ in range(rounds):
            transport.barrier()
            before = time.perf_counter()
            done = federation.train_round()
            phases = spans.take()
            federation.report(*done, None)
            whole = time.perf_counter() - before
            # The round's time, and the part of it that lies outside all timed phases.
            taken.append((whole, whole - sum(phases.values())))
        slowest = np.array([start, *(median(column) for column in zip(*taken, strict=True))])
        transport.allreduce(slowest, "max")

        federation.last = federation.round + 1
        session.run()  # one more round, with evaluation and the checkpoint
        memory = np.array([peak_share()])
        transport.allreduce(memory)
    seconds = dict(zip(("start", "round", "own"), slowest.tolist(), strict=True))
    return {**seconds, "memory": int(memory[0]), "n": federation.model.n}
