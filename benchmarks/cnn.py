"""``benchmarks.cnn``: the built-in CNN's local training, against the usual order and layout of layers."""

import tempfile
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from torch import nn

from benchmarks import BenchmarkOptions
from benchmarks.compression.tasks import QUIET
from hpc_fl.bench.record import Record, interleave
from hpc_fl.config import make_config
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.data import from_arrays
from hpc_fl.engine.session import train
from hpc_fl.models.cnn import FastCnn, cnn

_PARTIES: Final = 10
_TEST_SAMPLES: Final = 20


class Task(NamedTuple):
    """Random images of a data set's shape, with the samples of a party and its batch size."""

    shape: tuple[int, int, int]
    classes: int
    samples: int
    batch_size: int


TASKS: Final = {"femnist": Task((1, 28, 28), 62, 40, 20), "cifar": Task((3, 32, 32), 10, 20, 10)}
_TARGETS: Final = {"loop": 0.85, "vmap": 1.05, "split": 1.05}
"""The ratio that each way of training may have. Equal times differ by 5% between runs."""


def _built_in(task: Task) -> nn.Module:
    """Return the model that ``train`` builds for ``model: cnn``."""
    return FastCnn(*_usual(task).children())


def _usual(task: Task) -> nn.Module:
    """Return the same layers with the last ReLU before the pooling, and with the channels first."""
    return cnn(task.shape, task.classes, dropout=(0.25, 0.5))


def _round_seconds(build: Callable[[Task], nn.Module], task: Task, case: str) -> float:
    """Return the time of the local training in a run's second round."""
    rng = np.random.default_rng(0)
    x = rng.random((_PARTIES * task.samples, *task.shape), np.float32)
    y = rng.integers(task.classes, size=len(x))
    dataset = from_arrays("noise", x, y, x[:_TEST_SAMPLES], y[:_TEST_SAMPLES], classes=task.classes)

    settings: Mapping[str, Any] = {
        "rounds": 2,
        "parties": _PARTIES,
        "partition": "shuffle",
        "device": "cpu",
        "training": {"batch_size": task.batch_size, "executor": "vmap" if case == "vmap" else "loop"},
        "parallel": {"stages": 2, "trace": True} if case == "split" else {},
        "evaluate": {"every": 2, "parties": False},
    }
    with tempfile.TemporaryDirectory() as folder:
        run_dir = Path(folder, "run")
        config = make_config({**settings, **QUIET})
        train(config, model=partial(build, task), dataset=dataset, run_dir=run_dir)
        return float(read_jsonl(run_dir / "metrics.jsonl")[-1]["seconds"]["train"])


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield a record for each task and each way of training."""
    opts = BenchmarkOptions("cnn", options)
    for case in opts.names("case", _TARGETS):
        for name in opts.names("tasks", TASKS):
            subjects = [partial(_round_seconds, build, TASKS[name], case) for build in (_built_in, _usual)]
            built_in, usual = interleave(*subjects, times=opts.number("times"), warmup=0)
            yield [Record.of(f"cnn, {name}, {case}", built_in, "the usual layers", usual, _TARGETS[case])]
