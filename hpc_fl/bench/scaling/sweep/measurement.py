"""The job that measures one point of a sweep."""

import json
import tempfile
import time
from contextlib import closing, nullcontext
from math import nan
from pathlib import Path
from statistics import median
from typing import Any, Final

import numpy as np
import torch

from hpc_fl.bench.processes import resident, run_worker
from hpc_fl.bench.record import hardware, timed
from hpc_fl.bench.scaling.sweep.workload import DOUBLINGS, NONE, Point
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.cluster.prediction.loads import RankLoads
from hpc_fl.cluster.prediction.probe import measure_links
from hpc_fl.cluster.prediction.round_clock import RoundClock, divide_round
from hpc_fl.collectives.intranode import host_names
from hpc_fl.comm import runtime
from hpc_fl.comm.measurement_cache import max_over_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config, dump_config, load_config
from hpc_fl.core.filesystem import user_folder
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.core.telemetry.spans import PHASES
from hpc_fl.engine.session import Session
from hpc_fl.engine.session.request import prepare_ranks
from hpc_fl.errors import ConfigError

_MOST_ROUNDS: Final = 200
"""The number of rounds after which an accuracy counts as not reached."""
_CONFIG: Final = "config.yaml"


def measure_point(point: Point, config: Config, rounds: int, accuracy: int, scratch: Path) -> dict[str, Any]:
    """Start a point's ranks, and return the results of :func:`measure`.

    The job's files are briefly kept in the folder ``scratch``, which every node must see.
    """
    is_virtual = point.link != NONE
    variables = {"OMP_NUM_THREADS": str(config.comm.threads)}  # NumPy's BLAS ignores torch's setting.
    # The user's cache has their downloads, but also timings of another network.
    if not is_virtual and (cache := user_folder("XDG_CACHE_HOME", ".cache")):
        variables["XDG_CACHE_HOME"] = str(cache)
    with (
        tempfile.TemporaryDirectory(prefix=".scaling-", dir=scratch.resolve()) as folder,
        NetLab(point.ranks, point.link) if is_virtual and point.ranks > 1 else nullcontext() as lab,
    ):
        Path(folder, _CONFIG).write_text(dump_config(config))
        where = lab or point.ranks
        return dict(
            run_worker(on_rank, folder, rounds, accuracy, where=where, timeout=None, variables=variables)
        )


def on_rank(folder: str, rounds: int, accuracy: int) -> dict[str, Any]:
    """Start the transport as ``train`` does, and :func:`measure` the configuration in ``folder``."""
    config = load_config(Path(folder, _CONFIG))
    transport = runtime.start(None, config.comm.timeout, config.comm.transport, config.comm.interface)
    with runtime.guard(transport):
        prepare_ranks(config, transport)
        results = measure(config, transport, Path(folder), rounds, accuracy)
    transport.close()
    return results


def measure(config: Config, transport: Transport, folder: Path, rounds: int, accuracy: int) -> dict[str, Any]:
    """Train for ``rounds`` rounds, the first of them untimed. Every rank must call this.

    Returns:
        On rank 0, the columns of the CSV file. ``seconds`` and its four parts are those of the median round,
        and ``bytes`` is the mean per rank. ``memory`` is a rank's extra bytes per parameter, and ``learned``
        the seconds to reach ``accuracy`` per cent. The prediction reads ``links``, and ``busiest``, which
        lists the busiest rank's share of a round's steps on these ranks, on twice as many, and so on.
        ``largest_party`` is that party's share of a round's samples.
    """
    config = config.model_copy(update={"rounds": max(config.rounds, rounds)})
    # Time the rounds. The clock wraps the transport, so it sees the time of communication.
    before = resident()["VmRSS"]
    clock = RoundClock()
    with closing(Session(config, clock.timed(transport), run_dir=folder / "run")) as session:
        model = session.context.model
        sizes = np.asarray(session.parties.sizes)
        n = int(model.share.together(torch.tensor([model.n])))  # the whole model's size, even if it is split
        device = model.devices[0].type
        timed_run = session.context.config.model_copy(update={"rounds": rounds})
        loads = RankLoads(timed_run, sizes, session.context.training_placement.obstacle)
        clock.watch(session.context.spans, model.devices)
        session.federation.begin()
        timings = [_time_round(session, transport, clock) for _ in range(rounds)][1:]
        memory = max_over_ranks(transport, resident()["VmHWM"] - before)

    hosts = len(set(host_names(transport)))
    links = measure_links(transport)
    learned = _seconds_to(accuracy, Session(config, transport, run_dir=folder / "again")) if accuracy else nan
    if transport.rank:
        return {}

    # Summarise on rank 0. The first record is that of the warm-up round.
    timings.sort(key=lambda parts: parts["seconds"])
    records = read_jsonl(folder / "run" / "metrics.jsonl")[1:]
    cohort_sizes = [sizes[record["cohort"]] for record in records if record["cohort"]]
    replicas = transport.size // config.parallel.party_ranks
    doubled = [loads.on(replicas << doubling) for doubling in range(DOUBLINGS + 1)]
    largest_party = 0.0
    if not config.training.steps:  # Only with epochs does a party's work depend on its size.
        largest_party = median(samples.max() / samples.sum() for samples in cohort_sizes)
    return {
        "hosts": hosts,
        "device": device,
        "hardware": hardware(),
        "n": n,
        **timings[(len(timings) - 1) // 2],  # One round's parts add up, unlike the medians of each.
        "quickest": timings[0]["seconds"],
        "slowest": timings[-1]["seconds"],
        "bytes": median(record["bytes_total"] for record in records) / transport.size,
        "memory": memory / n,
        "learned": learned,
        **{phase: median(record["seconds"][phase] for record in records) for phase in PHASES},
        "largest_party": largest_party,
        "busiest": json.dumps([load.busiest / load.total if load.total else 1.0 for load in doubled]),
        "links": links.model_dump_json(include={"places", "between", "within", "kernels"}),
    }


def _time_round(session: Session, transport: Transport, clock: RoundClock) -> dict[str, float]:
    """Run one round, and return its ``seconds`` and their parts. Every rank must call this."""
    transport.barrier()
    began = time.perf_counter()
    cohort, mixed = session.federation.train_round()
    # This rank's seconds for the whole round, for encoding, and in the transport.
    local_seconds = np.array([time.perf_counter() - began, *clock.read()])
    by_rank = np.zeros((transport.size, 3))
    if mixed.left_out:  # Their updates are neither encoded nor sent, so the round would look too fast.
        raise ConfigError(
            f"training diverged: {len(mixed.left_out)} of {len(cohort)} parties have updates that are not "
            "finite; lower training.optimizer.lr"
        )
    transport.allgather(local_seconds, by_rank)
    session.federation.report(cohort, mixed, None)
    parts = divide_round(by_rank)
    return {"seconds": sum(parts.values()), **parts}


def _seconds_to(accuracy: int, session: Session) -> float:
    """Return the training seconds until the test accuracy reaches ``accuracy`` per cent, or NaN."""
    spent = 0.0
    with closing(session):
        for _ in range(_MOST_ROUNDS):
            spent += timed(session.federation.train_round)
            if (reached := session.federation.rounds.evaluate().accuracy) is None:
                raise ConfigError("accuracy: has no effect on a task without an accuracy; remove it")
            if 100 * reached >= accuracy:
                return spent
    return nan
