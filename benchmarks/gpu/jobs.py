"""The case ``jobs``: language models of real size through ``train``, against a hand-written mpi4py loop."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from statistics import median
from typing import Final

from benchmarks import BenchmarkOptions
from benchmarks.gpu.language_models import MODELS, measure
from benchmarks.gpu.records import compare, failure, median_of
from benchmarks.gpu.workers import Result, Run, measure_all, seeded_runs
from hpc_fl.bench.record import Record
from hpc_fl.errors import ConfigError

_ROUND_TARGETS: Final = {
    "gpt2": {"dense": 1.03, "fourbit": 1.03},
    "llama1b": {"fourbit": 1.05},
    "lora7b": {"dense": 1.05},
}
_BYTES_TARGETS: Final = {("llama1b", "fourbit"): 28}
_UNITS: Final = {
    **dict.fromkeys(("round", "worst round", "start", "end"), "s"),
    **dict.fromkeys(("GPU memory", "host memory", "folder"), "GB"),
    "loss": "nats",
}


def prepare(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Check the options, and return an iterator that makes all runs under one mpirun."""
    models = opts.names("models", MODELS)
    kinds = opts.names("runs", dict.fromkeys(("loop", "dense", "fourbit")))
    ranks = opts.number("ranks")
    if "lora7b" in models and ranks > 4:
        raise ConfigError(f"ranks: got {ranks}, but lora7b has only 4 parties")
    steps = opts.numbers("steps")
    if len(steps) == 1:
        steps *= len(models)
    if len(steps) != len(models):
        raise ConfigError(f"steps: got {opts['steps']!r}, expected one number, or one for each of the models")

    runs: list[Run] = []
    for model, count in zip(models, steps, strict=True):
        for run in seeded_runs(opts, default_rounds=4):
            for kind in kinds or ("loop", *_ROUND_TARGETS[model]):
                runs.append(run._replace(job=model, kind=kind, steps=count))  # noqa: PERF401
    return _measure(runs, ranks, opts.number("timeout"))


def _measure(runs: Sequence[Run], ranks: int, timeout: int) -> Iterator[list[Record]]:
    last_runs = {run.job: run for run in runs}
    results: dict[str, list[Result]] = defaultdict(list)
    for run, result in measure_all(measure, runs, ranks, timeout):
        if result is None:
            yield [failure(run.label)]
        else:
            # The first round is the warm-up.
            result["round"] = median(result["rounds"][1:])
            result["worst round"] = max(result["rounds"][1:])
            results[run.kind].append(result)
            figures = ", ".join(f"{key} {result[key]:.4g} {unit}" for key, unit in _UNITS.items())
            rounds = " ".join(f"{seconds:.3f}" for seconds in result["rounds"])
            losses = " ".join(f"{loss:.3f}" for loss in result["losses"])
            print(f"{run.label}: {figures}; rounds {rounds}; losses {losses}", flush=True)
        if run is last_runs[run.job]:
            yield list(against_loop(run.job, results, ranks))
            results.clear()


def against_loop(model: str, results: Mapping[str, Sequence[Result]], ranks: int) -> Iterator[Record]:
    """Compare the medians of each kind of run with the hand-written loop's, given the results by kind."""
    loop = results.get("loop", [])
    for kind, by_seed in results.items():
        if kind == "loop":
            continue
        parameters = by_seed[0]["parameters"]
        size = {"ranks": ranks, "n": parameters}
        medians = {key: median(result[key] for result in by_seed) for key in _UNITS}
        for key, unit in _UNITS.items():
            target = _ROUND_TARGETS[model].get(kind) if key == "round" else None
            case = f"{model}, {kind}, {key}"
            yield compare(
                case, medians[key], "hand-written loop", median_of(loop, key), target, unit=unit, **size
            )

        activations = median_of(loop, "activations")
        allowed = _BYTES_TARGETS.get((model, kind))
        if activations and allowed:
            per_parameter = 1e9 * (medians["GPU memory"] - activations) / parameters
            case = f"{model}, {kind}, GPU memory per parameter without {activations:.3g} GB of activations"
            yield Record.at_most(case, per_parameter, allowed, "bytes", **size)
