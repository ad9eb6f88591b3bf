"""``benchmarks.methods``: what ``local=`` and ``server=`` cost, against a plain loop and Flower.

benchmarks/reports/methods.md describes the method.
"""

import json
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from statistics import median
from typing import Any, Final

from benchmarks import BenchmarkOptions
from benchmarks.methods.job import METHODS, Job, Measurement, measure_all
from benchmarks.netlab.workers import run_on_host
from benchmarks.simulators.launch import NO_TELEMETRY
from hpc_fl.bench.processes import run_program, run_worker
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.comm.launch.python import module_command
from hpc_fl.errors import ConfigError

ROUND_TARGETS: Final[Mapping[int, float]] = {1: 1.08, 2: 0.65}
"""The largest ratio of a round to the plain loop's, by the number of ranks."""
FLOWER_TARGET: Final = 0.4
"""The largest ratio of FedProto's round on two ranks to Flower's with two workers."""
FIXED_TARGET: Final = 1.17e-3
"""The most seconds that a party may cost outside the method's functions."""
MEMORY_TARGET: Final = 4.0
"""The largest growth of rank 0's peak memory, as a multiple of the bytes of one round's messages."""
_FIXED_PARTIES: Final = 50
_LARGE_PARTIES: Final = 8
_FEW_PARTIES: Final = 50
"""The rounds of fewer parties are short and noisy, so they get twice the turns."""
_VARIABLES: Final = {
    "OMP_NUM_THREADS": "1",
    "GOMP_SPINCOUNT": "300000",  # OpenMP's default, which importing hpc_fl would lower for the baselines
}


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of each chosen case."""
    opts = BenchmarkOptions("methods", options, None, flwr=f"{sys.prefix}/flwr")
    cases = opts.names("case", CASES)
    # Refuse a wrong option now, and not after minutes of other cases.
    opts.names("methods", METHODS)
    opts.names("ranks", dict.fromkeys(map(str, ROUND_TARGETS)))
    opts.numbers("parties", 2)
    for key in ("turns", "runs", "megabytes", "hidden"):
        opts.number(key)
    if "flower" in cases and not Path(_flower_python(opts)).exists():
        raise ConfigError(
            f"flwr: {_flower_python(opts)} is missing; run bash scripts/install_baseline.sh flwr, or pass "
            "case=round,fixed,memory,large"
        )
    for case in cases:
        yield from CASES[case](opts)


def _measure(jobs: Sequence[Job], ranks: int) -> list[Measurement]:
    """Run the jobs one after another, in one set of fresh processes."""
    if not jobs:
        return []
    answers = run_worker(measure_all, *map(asdict, jobs), where=ranks, variables=_VARIABLES)
    return [Measurement(**answer) for answer in answers]


def _turns(opts: BenchmarkOptions, parties: int) -> int:
    return opts.number("turns") * (2 if parties < _FEW_PARTIES else 1)


def _loop_threads(ranks: int) -> tuple[int, ...]:
    return tuple(range(1, ranks + 1))


def median_and_worst(
    case: str, values: Sequence[float], baseline: str, baselines: Sequence[float], target: float | None,
    **fields: Any,
) -> list[Record]:  # fmt: skip
    """Compare the values turn by turn, and return the records of the median ratio and of the worst.

    Only the median has the target. Of two middle turns, the worse one counts.
    """
    turns = sorted(zip(values, baselines, strict=True), key=lambda turn: turn[0] / turn[1])
    middle, middle_baseline = turns[len(turns) // 2]
    worst, worst_baseline = turns[-1]
    return [
        Record.of(case, middle, baseline, middle_baseline, target, **fields),
        Record.of(f"{case}, worst of {len(turns)}", worst, baseline, worst_baseline, None, **fields),
    ]


def against_loop(
    case: str, job: Job, measured: Measurement, ranks: int, target: float | None
) -> list[Record]:
    """Compare a job's rounds with the plain loop's, at the thread count whose median round is fastest."""
    by_threads = dict(zip(job.loop_threads, measured.loop_rounds, strict=True))
    threads = min(by_threads, key=lambda count: median(by_threads[count]))
    baseline = f"plain loop, {threads} thr."
    fields = {"n": measured.parameters, "ranks": ranks}
    return median_and_worst(case, measured.rounds, baseline, by_threads[threads], target, **fields)


def _rounds(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    methods = [name for name in opts.names("methods", METHODS) if METHODS[name].server is not None]
    for ranks in opts.numbers("ranks"):
        jobs = [
            Job(method, parties, _turns(opts, parties), loop_threads=_loop_threads(ranks))
            for parties in opts.numbers("parties")
            for method in methods
        ]
        for job, measured in zip(jobs, _measure(jobs, ranks), strict=True):
            case = f"{job.method}, {job.parties} parties: a round"
            yield against_loop(case, job, measured, ranks, ROUND_TARGETS[ranks])


def _against_flower(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    with NetLab(1) as lab:
        for parties in opts.numbers("parties"):
            job = Job("fedproto", parties, _turns(opts, parties))
            ours = []
            flowers = []
            for _ in range(opts.number("runs")):
                [measured] = _measure([job], ranks=2)
                ours.append(median(measured.rounds))
                answer = run_on_host(measure_flower, _flower_python(opts), asdict(job), lab=lab, host=1)
                flowers.append(median(answer["rounds"]))
            case = f"fedproto, {parties} parties: a round"
            fields = {"n": measured.parameters, "ranks": 2}
            yield median_and_worst(case, ours, "Flower, 2 workers", flowers, FLOWER_TARGET, **fields)


def _flower_python(opts: BenchmarkOptions) -> str:
    return f"{opts['flwr']}/bin/python"


def measure_flower(python: str, fields: dict[str, Any]) -> Any:
    """Run a job in Flower, with its telemetry off. Call this in a network namespace and a PID namespace."""
    # Only Flower's interpreter can import the module, so it is given by its name.
    worker = module_command(run_worker.__module__)[1:]
    program = [python, *worker, f"{__name__}.in_flwr", "measure", json.dumps([fields])]
    with tempfile.TemporaryDirectory() as home:
        return run_program(program, "Flower", variables=_VARIABLES | NO_TELEMETRY | {"FLWR_HOME": home})


def _fixed_costs(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    parties = min(_FIXED_PARTIES, max(opts.numbers("parties"), default=_FIXED_PARTIES))
    jobs = [Job(method, parties, opts.number("turns")) for method in opts.names("methods", METHODS)]
    for job, measured in zip(jobs, _measure(jobs, ranks=1), strict=True):
        costs = measured.fixed_costs(parties)
        case = f"{job.method}: the fixed cost of a party"
        yield median_and_worst(
            case, costs, "allowed", [FIXED_TARGET] * len(costs), 1.0, n=measured.parameters
        )


def _memory(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    from benchmarks.methods import memory  # Flower's actors import this package, but need no engine.

    megabytes = opts.number("megabytes")
    runs = opts.number("runs")
    growths = [run_worker(memory.measure, megabytes, where=2, variables=_VARIABLES) for _ in range(runs)]
    for rank, target in enumerate([MEMORY_TARGET, None]):
        values = [by_rank[rank] / 1e6 for by_rank in growths]
        case = f"the growth of rank {rank}'s peak memory"
        yield median_and_worst(case, values, "the messages", [megabytes] * runs, target, ranks=2, unit="MB")


def _large_model(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    parties = min(_LARGE_PARTIES, max(opts.numbers("parties"), default=_LARGE_PARTIES))
    large = Job("fedamp", parties, opts.number("turns"), hidden=opts.number("hidden"))
    for ranks in opts.numbers("ranks"):
        job = replace(large, loop_threads=_loop_threads(ranks))
        [measured] = _measure([job], ranks)
        records = against_loop("fedamp, large model: a round", job, measured, ranks, None)

        parts = {f"phase {phase}": seconds for phase, seconds in measured.phases.items() if any(seconds)}
        parts["rank 0 in the local function"] = measured.local
        parts["the server function"] = measured.server
        whole = median(measured.rounds)
        for part, seconds in parts.items():
            case = f"fedamp, large model: {part}"
            records.append(
                Record.of(case, median(seconds), "the round", whole, None, n=measured.parameters, ranks=ranks)
            )
        yield records


CASES: Final[Mapping[str, Callable[[BenchmarkOptions], Iterator[list[Record]]]]] = {
    "round": _rounds,
    "flower": _against_flower,
    "fixed": _fixed_costs,
    "memory": _memory,
    "large": _large_model,
}
