"""The case ``simulate``: the field's standard simulations, against the loop, CUDA graphs and pfl-research.

All contenders train the same cohorts. A round's time is the median without the first round, which warms up,
and without the last, in which ``train`` evaluates.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from statistics import median
from typing import Final

import numpy as np
import torch

import hpc_fl
from benchmarks import BenchmarkOptions
from benchmarks.gpu import device, graphs
from benchmarks.gpu.records import compare, failure, median_of
from benchmarks.gpu.tasks import TASKS, Data, load
from benchmarks.gpu.workers import Result, Run, measure_all, seeded_runs
from hpc_fl.bench.record import Record, format_value
from hpc_fl.core.telemetry.track import say
from hpc_fl.training.determinism import deterministic_cudnn

_EXECUTORS: Final = dict.fromkeys(("auto", "loop", "vmap"))
_GRAPHS: Final = "graphs10"
_PFL: Final = "pfl"
_GRAPHS_TARGET: Final = 1.25
_LOOP_TARGET: Final = 1.03
_ONE_PFL_TARGETS: Final = {"cifar": 1 / 10, "femnist": 1 / 10, "resnet": 1 / 4, "lstm": 1 / 4, "bert": 1 / 4}
_BEST_PFL_TARGET: Final = 1 / 3
_TEST_SAMPLES: Final = 200


def prepare(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Check the options, and return an iterator that makes the runs, with a worker for each process count."""
    names = opts.names("tasks", TASKS)
    executors = opts.names("executors", _EXECUTORS)
    peers = list(opts.names("peers", dict.fromkeys((_GRAPHS, _PFL))))
    if _PFL in peers and find_spec("pfl") is None:
        say("pfl-research cannot be imported, so its runs are skipped. To add them: pip install pfl")
        peers.remove(_PFL)
    if _GRAPHS in peers and not device.IS_GPU:
        peers.remove(_GRAPHS)

    runs: dict[int, list[Run]] = defaultdict(list)  # by the number of processes
    for name, run in product(names, seeded_runs(opts, default_rounds=9)):
        runs[1] += [run._replace(job=name, kind=executor) for executor in executors]
        if TASKS[name].settings:
            continue
        if _PFL in peers:
            for processes in opts.numbers("processes"):
                runs[processes].append(run._replace(job=name, kind=f"{_PFL} x {processes}"))
        if _GRAPHS in peers:
            runs[1].append(run._replace(job=name, kind=_GRAPHS))
    return _measure(runs, executors[0] if executors else "", opts.number("timeout"))


def _measure(runs: Mapping[int, Sequence[Run]], subject: str, timeout: int) -> Iterator[list[Record]]:
    results: dict[str, dict[str, list[Result]]] = defaultdict(lambda: defaultdict(list))  # by task and kind
    for processes, of_worker in sorted(runs.items()):
        last_runs = {run.job: run for run in of_worker}
        for run, result in measure_all(measure, of_worker, processes, timeout):
            if result is None:
                yield [failure(run.label)]
            else:
                results[run.job][run.kind].append(result)
                print(f"{run.label}: {_describe(result)}", flush=True)
            if processes == 1 and run is last_runs[run.job]:
                yield list(against_one_process(run.job, subject, results[run.job]))
    for name, by_kind in results.items():
        yield list(against_best_pfl(name, subject, by_kind))


def _describe(result: Result) -> str:
    times = [f"{key} {format_value(result[key], 's')}" for key in ("round", "start", "end", "whole run")]
    rounds = " ".join(f"{1e3 * seconds:.1f}" for seconds in result["rounds"])
    text = f"{', '.join(times)}, GPU memory {result['GPU memory']:.3g} GB; rounds {rounds} ms"
    if "executor" in result:
        text += f"; model {result['model']}, executor {result['executor']}"
    return text


def against_one_process(name: str, subject: str, results: Mapping[str, Sequence[Result]]) -> Iterator[Record]:
    """Compare the executor ``subject`` with the other kinds of run, given a task's results by kind."""
    ours = results.get(subject)
    if not ours:
        return
    executors = sorted({result["executor"].partition(" ")[0] for result in ours})
    case = f"{name}, {subject} (ran {' and '.join(executors)})"
    seconds = median(result["round"] for result in ours)
    targets = {_GRAPHS: _GRAPHS_TARGET, f"{_PFL} x 1": _ONE_PFL_TARGETS.get(name)}
    others = [kind for kind in results if kind != subject]
    for kind in others or [""]:
        yield compare(
            f"{case}, round", seconds, kind, median_of(results.get(kind, []), "round"), targets.get(kind)
        )

    loop = results.get("loop")
    if loop and subject != "loop":
        whole_run = median(result["whole run"] for result in ours)
        yield compare(f"{case}, whole run", whole_run, "loop", median_of(loop, "whole run"), _LOOP_TARGET)
        loop_models = {result["seed"]: result["model"] for result in loop}
        identical = sum(result["model"] == loop_models.get(result["seed"]) for result in ours)
        # This has no target, because two runs of the loop may differ too, and vmap rounds differently.
        yield compare(f"{case}, bitwise identical to the loop", identical, "all", len(ours), unit="runs")


def against_best_pfl(name: str, subject: str, results: Mapping[str, Sequence[Result]]) -> Iterator[Record]:
    """Compare the executor ``subject`` with pfl-research's fastest number of processes, if both have run."""
    seconds = {kind: median(result["round"] for result in by_seed) for kind, by_seed in results.items()}
    in_pfl = [kind for kind in seconds if kind.startswith(_PFL)]
    if in_pfl and subject in seconds:
        best = min(in_pfl, key=seconds.__getitem__)
        baseline = f"{best}, the best of {len(in_pfl)}"
        yield compare(
            f"{name}, {subject}, round", seconds[subject], baseline, seconds[best], _BEST_PFL_TARGET
        )


def measure(run: Run, folder: Path) -> Result:
    """Make a run in this process, and return its figures."""
    data = load(run.job, run.tiny)
    if run.kind in _EXECUTORS:
        _warm_up(run.job, run.tiny, folder.parent)
    device.release_memory()
    torch.manual_seed(run.seed)
    result: Result = {"seed": run.seed}

    began = device.now()
    if run.kind in _EXECUTORS:
        model = _train(run, data, folder)
        ended = device.now()
        marks = device.marks_of(device.read_lines(folder / "metrics.jsonl"))
        events = device.read_lines(folder / "events.jsonl")
        header = next(event for event in events if event["event"] == "RunStarted")
        result |= {"executor": header["facts"]["executor"], "model": _digest(model)}
    else:
        marks = _train_baseline(run, data, folder)
        ended = device.now()
    result |= device.phases(began, marks, ended)
    # The pools of graphs count as reserved memory, and not as allocated.
    reserved = torch.cuda.max_memory_reserved() if device.IS_GPU else 0
    return result | {"round": median(result["rounds"][1:-1]), "GPU memory": reserved / 1e9}


@cache
def _warm_up(name: str, tiny: bool, parent: Path) -> None:
    """Train two parties for a round, so that the first timed run does not pay for imports and libraries."""
    data = load(name, tiny)
    samples = data.rows(1).stop
    task = data.task._replace(parties=2, cohort=2)
    two_parties = Data(task, data.x[:samples], data.y[:samples], data.sizes[:2])
    _train(Run(name, "loop", seed=0, rounds=1), two_parties, parent / f"warm-up-{name}")


def _train(run: Run, data: Data, folder: Path) -> torch.nn.Module:
    """Train through ``train`` without a callback, beside which ``auto`` takes only the loop."""
    task = data.task
    x, y = data.x.numpy(), data.y.numpy()
    owners = np.repeat(np.arange(task.parties), data.sizes)
    dataset = hpc_fl.from_arrays(run.job, x, y, x[:_TEST_SAMPLES], y[:_TEST_SAMPLES], groups=owners)
    config = {
        "name": run.job,
        "seed": run.seed,
        "rounds": run.rounds,
        "partition": "natural",
        "parties": task.parties,
        "training": {
            "epochs": 1,
            "batch_size": task.batch,
            "optimizer": {"name": "SGD", "lr": task.lr},
            "executor": run.kind,
        },
        "evaluate": {"every": run.rounds, "parties": False},
        "checkpoint": {"every": None},
        "telemetry": {"progress": False, "report": False},
    }
    if task.cohort < task.parties:
        config["cohort"] = {"name": "uniform", "size": task.cohort}
    complete = hpc_fl.make_config(config, [*task.settings, *run.settings])
    return hpc_fl.train(complete, model=task.make_model, dataset=dataset, run_dir=folder).model


def _train_baseline(run: Run, data: Data, folder: Path) -> list[float]:
    if run.kind == _GRAPHS:
        with deterministic_cudnn([torch.device(device.NAME)]):  # as in ``train``
            return graphs.train(run, data)
    from benchmarks.gpu import in_pfl

    return in_pfl.train(run, data, folder)


def _digest(model: torch.nn.Module) -> str:
    """Return a hash of the bits of a model's parameters and buffers."""
    digest = hashlib.sha256()
    for tensor in model.state_dict().values():
        digest.update(tensor.cpu().numpy().tobytes())
    return digest.hexdigest()[:12]
