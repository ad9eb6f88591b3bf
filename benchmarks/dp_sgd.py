"""``benchmarks.dp_sgd``: the accuracy and the speed of Poisson DP-SGD, compared with Opacus.

For accuracy, both sides train a linear model on the digits with one party and calibrate their noise with
their default accountant. Each side picks its best setting from one grid, and is then measured on other seeds.
"""

from __future__ import annotations

import tempfile
import warnings
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import cache, partial
from importlib import import_module
from itertools import product
from math import ceil, sqrt
from statistics import fmean, pstdev
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812 - torch's own idiom

from benchmarks import BenchmarkOptions
from hpc_fl import data, models
from hpc_fl.bench.record import Record, interleave, timed
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.config import make_config
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.track import track
from hpc_fl.engine.session import train
from hpc_fl.errors import ConfigError
from hpc_fl.privacy.dp_sgd import DpSgd, PrivateExecutor
from hpc_fl.privacy.mechanism import GaussianMechanism
from hpc_fl.privacy.record import Event, PrivacyRecord
from hpc_fl.training.batching.batches import LocalSteps
from hpc_fl.training.executor import LocalBuffers, LocalWork
from hpc_fl.training.objectives.losses import LOSSES
from hpc_fl.training.optim import OptimizerSpec

DELTA: Final = 1e-5
MARGIN: Final = 1.0
"""The target: the mean accuracy is at most this many points below that of Opacus."""
MODELS: Final[dict[str, Callable[[tuple[int, ...], int], nn.Module]]] = {
    "linear": models.logistic,
    "mlp": models.mlp,
    "cnn": partial(models.cnn, channels=(16, 32)),
}
_TIMED_BATCH: Final = 64
_TIMED_STEPS: Final = 20


@dataclass(frozen=True)
class Hyperparameters:
    """The hyperparameters of a run. The clipping norm is 1."""

    epochs: int
    batches: int
    lr: float

    def __str__(self) -> str:
        return f"{self.epochs} epochs of {self.batches} batches, lr {self.lr:g}"


Trainer = Callable[[data.Dataset, float, Hyperparameters, int], float]
"""Returns the test accuracy in per cent, given the data, epsilon, a setting and a seed."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of the accuracy at each epsilon, then those of each model's step."""
    opts = BenchmarkOptions("dp_sgd", options)
    cases = opts.names("case", dict.fromkeys(("accuracy", "step")))
    names = opts.names("model", MODELS)
    epsilons = _positive(opts, "epsilon")
    grid = [
        Hyperparameters(*setting)
        for setting in product(opts.numbers("epochs"), opts.numbers("batches"), _positive(opts, "lr"))
    ]
    tuning = opts.number("tuning")
    seeds = opts.number("seeds")
    times = opts.number("times")

    _opacus()  # Fail early if Opacus is not installed.
    digits = data.digits()
    with warnings.catch_warnings():  # Opacus warns about its random source and about its own hooks.
        warnings.simplefilter("ignore", UserWarning)
        for epsilon in track({f"epsilon {value:g}": value for value in epsilons if "accuracy" in cases}):
            yield [_accuracy(digits, epsilon, grid, range(tuning), range(tuning, tuning + seeds))]
        for name in track({name: name for name in names if "step" in cases}):
            yield _step(digits, name, times)


def _positive(opts: BenchmarkOptions, key: str) -> list[float]:
    try:
        values = [float(word) for word in opts[key].split(",")]
    except ValueError:
        values = [0.0]  # Fails the check below.
    if not all(value > 0 for value in values):
        raise ConfigError(f"{key}: got {opts[key]!r}, expected positive numbers")
    return values


def _opacus() -> Any:
    try:
        return import_module("opacus")
    except ImportError as error:
        raise ConfigError(
            f"The benchmark dp_sgd compares with Opacus: pip install opacus ({error})"
        ) from error


def _tensors(source: data.Source) -> tuple[Tensor, Tensor]:
    x, y = source.rows(np.arange(len(source)))
    return torch.from_numpy(x), torch.from_numpy(y)


def _accuracy(
    digits: data.Dataset, epsilon: float, grid: Sequence[Hyperparameters], tuning: range, seeds: range
) -> Record:
    def measure(trainer: Trainer) -> tuple[float, str]:
        # Choose the setting on the tuning seeds, and measure it on others, so that luck does not count.
        best = max(
            grid, key=lambda candidate: fmean(trainer(digits, epsilon, candidate, seed) for seed in tuning)
        )
        results = [trainer(digits, epsilon, best, seed) for seed in seeds]
        return fmean(results), f"{best}; standard error {pstdev(results) / sqrt(len(results)):.2f}"

    accuracy, our_setting = measure(_train_ours)
    opacus_accuracy, opacus_setting = measure(_train_opacus)
    return Record.of(
        f"digits, linear, epsilon {epsilon:g} ({our_setting})",
        accuracy,
        f"Opacus ({opacus_setting})",
        opacus_accuracy,
        # A record's target is a ratio to its baseline.
        (opacus_accuracy - MARGIN) / opacus_accuracy,
        holds=accuracy >= opacus_accuracy - MARGIN,
        unit="%",
        better="higher",
        n=len(digits.train),
        threads=torch.get_num_threads(),
    )


def _train_ours(digits: data.Dataset, epsilon: float, setting: Hyperparameters, seed: int) -> float:
    training = {
        "epochs": setting.epochs,
        "batch_size": ceil(len(digits.train) / setting.batches),
        "optimizer": {"lr": setting.lr},
        "dp": {"sampling": "poisson"},
    }
    config = make_config(
        {
            "seed": seed,
            "rounds": 1,
            "parties": 1,
            "partition": "shuffle",
            "model": "logistic",
            "training": training,
            "privacy": {"epsilon": epsilon, "delta": DELTA},
            "device": "cpu",
            "evaluate": {"parties": False},
            "telemetry": {"progress": False, "tensorboard": False, "report": False},
        }
    )
    with tempfile.TemporaryDirectory() as folder:
        (result,) = run_ranks(1, lambda rank: train(config, dataset=digits, transport=rank, run_dir=folder))
    return _percent_correct(result.model, digits)


def _train_opacus(digits: data.Dataset, epsilon: float, setting: Hyperparameters, seed: int) -> float:
    torch.manual_seed(seed)
    x, y = _tensors(digits.train)
    module = models.logistic(x.shape[1:], 10)
    steps = setting.epochs * setting.batches
    sample_rate = 1 / setting.batches
    multiplier = _opacus_multiplier(epsilon, sample_rate, steps)
    _opacus_loop(module, x, y, sample_rate, multiplier, setting.lr, steps)()
    return _percent_correct(module, digits)


@cache
def _opacus_multiplier(epsilon: float, rate: float, steps: int) -> float:
    """Calibrate as ``PrivacyEngine.make_private_with_epsilon`` does, with its default accountant."""
    calibrate = _opacus().accountants.utils.get_noise_multiplier
    budget = {"target_epsilon": epsilon, "target_delta": DELTA}
    return float(calibrate(**budget, sample_rate=rate, steps=steps, accountant="prv"))


def _opacus_loop(
    module: nn.Module, x: Tensor, y: Tensor, rate: float, multiplier: float, lr: float, steps: int
) -> Callable[[], None]:
    """Return a function that takes ``steps`` steps. It indexes tensors, which is faster than a DataLoader."""
    opacus = _opacus()
    wrapped = opacus.GradSampleModule(module)
    optimizer = opacus.optimizers.DPOptimizer(
        torch.optim.SGD(module.parameters(), lr),
        noise_multiplier=multiplier,
        max_grad_norm=1.0,
        expected_batch_size=round(rate * len(x)),
    )

    def take_steps() -> None:
        for _ in range(steps):
            rows = (torch.rand(len(x)) < rate).nonzero().flatten()  # Poisson sampling
            optimizer.zero_grad(set_to_none=True)
            F.cross_entropy(wrapped(x[rows]), y[rows]).backward()  # type: ignore[no-untyped-call]
            optimizer.step()

    return take_steps


@torch.no_grad()
def _percent_correct(module: nn.Module, digits: data.Dataset) -> float:
    x, y = _tensors(digits.test)
    return 100 * float((module.eval()(x).argmax(1) == y).float().mean())


def _step(digits: data.Dataset, name: str, times: int) -> list[Record]:
    """Time a step of both sides, and the drawing of its noise, which is subtracted for the target."""
    x, y = _tensors(digits.train)
    module = MODELS[name](x.shape[1:], 10)
    opacus_steps = _opacus_loop(
        deepcopy(module), x, y, rate=_TIMED_BATCH / len(x), multiplier=1.0, lr=0.1, steps=_TIMED_STEPS
    )

    # hpc_fl's side: one party that holds all the samples, with the same batch size and noise.
    model = FlatModel(module)
    record = PrivacyRecord()
    work = LocalWork(
        LocalSteps(_TIMED_BATCH, steps=_TIMED_STEPS), OptimizerSpec(), LOSSES["cross_entropy"], 0
    )
    store = data.PartyStore(x, y, [0], [len(x)])
    settings = DpSgd(1.0, 1.0, "poisson")
    executor = PrivateExecutor(model, store, work, LocalBuffers(model), settings, record)
    received = model.values.clone()
    mechanism = GaussianMechanism(1.0, Event("sample", 1.0), record)

    # The steps of both sides, and then the noise of both sides alone.
    subjects: list[Callable[[], object]] = [
        lambda: list(executor.train([0], received, 0)),
        opacus_steps,
        lambda: [mechanism.noise(model.n).numel() for _ in range(_TIMED_STEPS)],
        lambda: [torch.normal(0.0, 1.0, p.shape).numel() for p in model.parameters * _TIMED_STEPS],
    ]
    seconds = interleave(*(partial(timed, subject) for subject in subjects), times=times, warmup=2)
    our_step, opacus_step, our_noise, opacus_noise = (total / _TIMED_STEPS for total in seconds)

    fields = {"n": model.n, "threads": torch.get_num_threads()}
    case = f"{name}, batch {_TIMED_BATCH}"
    return [
        Record.of(
            f"{case}: step without noise",
            our_step - our_noise,
            "Opacus",
            opacus_step - opacus_noise,
            1,
            **fields,
        ),
        Record.of(f"{case}: noise", our_noise, "torch.normal, as in Opacus", opacus_noise, None, **fields),
        Record.of(f"{case}: whole step", our_step, "Opacus", opacus_step, None, **fields),
    ]
