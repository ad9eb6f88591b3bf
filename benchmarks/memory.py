"""``benchmarks.memory``: peak memory with many parties, and with a split model (see ``split_memory``).

The case ``parties`` measures a rank that hosts 1,000 parties, above a plain process that trains the same
model on the same samples. The unit is a model-sized buffer (80 MB). A plain process holds two of them, the
weights and the gradients. A rank also needs the global model and the message, however many parties it hosts.
"""

from collections.abc import Iterator
from statistics import median
from typing import Any, Final

from benchmarks import BenchmarkOptions
from benchmarks.split_memory import over_gpus, over_gpus_untraced, over_ranks
from hpc_fl.bench.processes import resident, run_worker, synthetic_run, worker
from hpc_fl.bench.record import Record
from hpc_fl.core.telemetry.track import track

TARGET: Final = 4.0
PARTIES: Final = 1000
"""Parties on each rank."""
_ROUNDS: Final = 2


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of the selected cases."""
    opts = BenchmarkOptions("memory", options)
    features = opts.number("features", least=10)
    # These are generators, so only the selected ones do any work.
    cases = {
        "parties": _many_parties(opts),
        "ranks": over_ranks(features),
        "gpus": over_gpus(features),
        "untraced": over_gpus_untraced(features),
    }
    for name in opts.names("case", cases):
        yield from cases[name]


def _many_parties(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    width = opts.number("width")
    times = opts.number("times")
    cases = {
        f"{executor} (ranks: {count})": (executor, count)
        for executor in opts["executor"].split(",")
        for count in opts.numbers("ranks")
    }
    plain_peak = 0.0
    for executor, count in track({"plain process": ("", 1), **cases}):
        if not executor:  # The plain process comes first, because it is the baseline.
            plain_peak = median(run_worker(plain, width) for _ in range(times))
            continue

        results = [run_worker(measure, executor, width, where=count) for _ in range(times)]
        extra_bytes = median(run["peak"] for run in results) - plain_peak
        first_run = results[0]
        if executor == "auto":
            title = f"FedAvg, {executor} ({first_run['executor']})"
        else:
            title = f"FedAvg, {executor}"
        fields = {"n": first_run["n"], "ranks": count, "threads": first_run["threads"]}
        buffer_bytes = 4 * first_run["n"]  # fp32
        yield [Record.at_most(title, extra_bytes / buffer_bytes, TARGET, "buffers", **fields)]


def config_for(width: int, ranks: int, executor: str) -> dict[str, Any]:
    """Return the settings: 10 samples per party, and 10 parties per rank in each round."""
    return synthetic_run(
        PARTIES * ranks, 10 * PARTIES * ranks, 784, executor=executor,
        model={"name": "mlp", "hidden": [width, width]},
        cohort={"name": "uniform", "size": 10 * ranks},
        evaluate={"parties": False},
    )  # fmt: skip


def measure(executor: str, width: int) -> dict[str, Any]:
    """Run two rounds with evaluation and a checkpoint, and return the largest peak memory of any rank."""
    import torch

    from hpc_fl.comm.measurement_cache import max_over_ranks
    from hpc_fl.config import make_config
    from hpc_fl.engine.session import Session

    with worker() as (transport, folder):
        config = make_config(config_for(width, transport.size, executor))
        session = Session(config, transport, run_dir=folder / "run")
        session.federation.last = _ROUNDS  # The configured rounds are many, so that executor=auto tunes.
        session.run()
        chosen = session.context.executor_choice.name
        n = session.federation.model.n
        return {
            "peak": max_over_ranks(transport, resident()["VmHWM"]),
            "n": n,
            "executor": chosen,
            "threads": torch.get_num_threads(),
        }


def plain(width: int) -> int:
    """Return the peak memory in bytes of ten plain SGD steps with the same model and samples."""
    import numpy as np
    import torch
    from torch.nn import functional as F  # noqa: N812

    from hpc_fl.config import make_config
    from hpc_fl.engine import assemble
    from hpc_fl.models import mlp

    train = assemble.make_dataset(make_config(config_for(width, 1, "loop"))).train
    x, y = (torch.from_numpy(array) for array in train.rows(np.arange(len(train))))
    module = mlp((784,), 10, hidden=(width, width))
    optimizer = torch.optim.SGD(module.parameters(), lr=0.01)
    for rows in torch.split(torch.arange(100), 10):
        optimizer.zero_grad()
        F.cross_entropy(module(x[rows]), y[rows]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    return resident()["VmHWM"]
