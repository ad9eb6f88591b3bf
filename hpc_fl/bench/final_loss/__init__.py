"""``hpc-fl bench final_loss``: the held-out loss of ``ddp.compress`` against plain DDP, at equal steps."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from statistics import fmean
from typing import Final

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.final_loss.ranks import Result, train_each
from hpc_fl.bench.final_loss.tasks import TASKS, Run
from hpc_fl.bench.processes import run_worker
from hpc_fl.bench.record import Record
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError
from hpc_fl.optimizers.delay_compensation import LEAST_RATIO

_DEFAULT_SAVING: Final = 20
TARGETS: Final = {_DEFAULT_SAVING: 1.015, 50: 1.03}
"""The largest mean loss relative to DDP's, by the factor by which the bytes shrink."""
_OTHER_RATE_TARGET: Final = 1.05
"""The largest loss of any seed relative to DDP's, with the default saving at another learning rate."""
SECONDS_PER_RUN: Final = 1800


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the loss and the bytes of each task, learning rate and saving."""
    opts = BenchmarkOptions("final_loss", options)
    seeds, savings, nodes = opts.numbers("seeds", 0), opts.numbers("saving"), opts.number("nodes")
    if not seeds:
        raise ConfigError("seeds: got none, expected numbers such as 0,1,2")
    if (most := max(savings, default=1)) * LEAST_RATIO > 1:
        raise ConfigError(f"saving: got {most}, expected at most {1 / LEAST_RATIO:g}")
    cases = {
        f"{task}, {percent}% of the learning rate": (task, percent)
        for task in opts.names("task", TASKS)
        for percent in opts.numbers("lr")
    }
    sources = {task: TASKS[task].locate(opts) for task, _ in cases.values()}
    for title, (task, percent) in track({title: (title, case) for title, case in cases.items()}):
        steps = opts.number("steps") if opts["steps"] else TASKS[task].steps
        ranks = TASKS[task].ranks if nodes == 1 else 2 * nodes
        chosen = [one for one in savings if percent == 100 or one == _DEFAULT_SAVING]
        runs = [
            Run(task, sources[task], steps, percent / 100, seed, one, nodes=nodes)
            for one in (None, *chosen)
            for seed in seeds
        ]
        found = run_worker(
            train_each,
            [asdict(one) for one in runs],
            where=ranks,
            timeout=SECONDS_PER_RUN * len(runs),
        )
        results: dict[int | None, list[Result]] = {}
        for one, fields in zip(runs, found, strict=True):
            results.setdefault(one.saving, []).append(Result(*fields))
        for saving in chosen:
            yield records(f"{title}, 1/{saving}", task, percent, saving, seeds, results, ranks)


def records(
    title: str,
    task: str,
    percent: int,
    saving: int,
    seeds: Sequence[int],
    results: Mapping[int | None, Sequence[Result]],
    ranks: int,
) -> list[Record]:
    """Return the records of each seed's loss, the mean loss and the bytes. None indexes DDP's results."""
    ours, dense = results[saving], results[None]
    each, mean = (None, TARGETS.get(saving)) if percent == 100 else (_OTHER_RATE_TARGET, None)
    if not TASKS[task].has_targets:
        each = mean = None
    losses = [(f"seed {seed}", a.loss, b.loss, each) for seed, a, b in zip(seeds, ours, dense, strict=True)]
    losses.append(("mean", fmean(one.loss for one in ours), fmean(one.loss for one in dense), mean))
    sent = max(one.sent for one in ours)
    return [
        *(
            Record.of(f"{title}: {name}", a, "DDP", b, target, unit="nats", ranks=ranks)
            for name, a, b, target in losses
        ),
        Record.of(f"{title}: bytes", sent, "DDP", ours[0].dense, 1 / saving, unit="B", ranks=ranks),
    ]
