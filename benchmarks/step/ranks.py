"""The per-rank side of ``benchmarks.step``: timed optimiser steps, and training runs for accuracy."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from statistics import mean, median
from typing import Any, Final, NamedTuple, Self, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.step.ddp_hooks import DDP, WRAPPERS
from hpc_fl import horovod as hvd
from hpc_fl.bench.collectives.cases import HOROVOD, gloo_group
from hpc_fl.comm import runtime
from hpc_fl.comm.transport import Transport
from hpc_fl.data import digits
from hpc_fl.horovod.compressors import Compressor, Encoding
from hpc_fl.models import cnn, mlp, resnet18, transformer

Batch: TypeAlias = tuple[Tensor, Tensor]
Step: TypeAlias = Callable[[], tuple[float, float]]
"""Takes one step, and returns its loss and the seconds that it took after the last gradient was ready."""
Make: TypeAlias = Callable[[nn.Module, Batch], Step]
_STEPS: Final = 2
"""The number of consecutive timed steps of a subject, after one untimed step."""
_SMALL: Final = 1 << 10
_CALLS: Final = 1000


def _images() -> tuple[nn.Module, Batch]:
    return resnet18((3, 32, 32), 10, norm="group"), (torch.randn(8, 3, 32, 32), torch.randint(10, (8,)))


def _vectors() -> tuple[nn.Module, Batch]:
    return mlp((2048,), 2048, hidden=(4096,)), (torch.randn(16, 2048), torch.randint(2048, (16,)))


def _own_vectors() -> tuple[nn.Module, Batch]:
    """Return the MLP with another batch on each rank, so that the ranks select different elements."""
    model, (x, y) = _vectors()
    torch.manual_seed(1 + hvd.rank())
    return model, (torch.randn_like(x), torch.randint_like(y, 2048))


def _words(rows: int = 4) -> tuple[nn.Module, Batch]:
    model = transformer((64,), 1000, vocabulary=1000, width=320, depth=8, heads=8)
    return model, (torch.randint(1000, (rows, 64)), torch.randint(1000, (rows, 64)))


MODELS: Final[dict[str, Callable[[], tuple[nn.Module, Batch]]]] = {
    "resnet18": _images,
    "mlp": _vectors,
    "mlp with a batch per rank": _own_vectors,
    "transformer": _words,
    "transformer of 1024 words": partial(_words, 16),
}
"""Factories of (model, synthetic batch). The models have 11, 16.8 and 10 million parameters."""


def _step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: Batch) -> Step:
    last = [0.0]  # The time of the first layer's gradient, which is computed last.

    def note(_: Tensor) -> None:
        last[0] = time.perf_counter()

    next(model.parameters()).register_post_accumulate_grad_hook(note)  # type: ignore[no-untyped-call]

    def step() -> tuple[float, float]:
        optimizer.zero_grad()
        scores: Tensor = model(batch[0]).flatten(0, -2)
        loss = nn.functional.cross_entropy(scores, batch[1].flatten())
        torch.autograd.backward(loss)
        optimizer.step()
        return loss.item(), time.perf_counter() - last[0]

    return step


def _sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.05)


def _alone(model: nn.Module, batch: Batch) -> Step:
    return _step(model, _sgd(model), batch)


def _ours(compression: type[Compressor] | Encoding = hvd.Compression.none, *, overlap: bool = True) -> Make:
    def make(model: nn.Module, batch: Batch) -> Step:
        optimizer = hvd.DistributedOptimizer(_sgd(model), compression=compression, overlap=overlap)
        return _step(model, optimizer, batch)

    return make


def _horovod(model: nn.Module, batch: Batch) -> Step:
    import horovod.torch as real_hvd

    return _step(model, real_hvd.DistributedOptimizer(_sgd(model), model.named_parameters()), batch)


def _ddp(wrap: Callable[[nn.Module], nn.Module]) -> Make:
    def make(model: nn.Module, batch: Batch) -> Step:
        return _step(wrap(model), _sgd(model), batch)

    return make


class StepTiming(NamedTuple):
    """A subject's median step time and final loss."""

    seconds: float
    loss: float = math.nan
    after: float = math.nan
    """Seconds of a step after its last gradient."""
    differing: float = math.nan
    """The number of weights that differ from DDP's at the end, if DDP is among the subjects."""

    @classmethod
    def of(cls, timed: Sequence[tuple[float, ...]]) -> Self:
        """Summarise the (seconds, loss, seconds after the last gradient) of several steps."""
        seconds, losses, after = zip(*timed, strict=True)
        return cls(median(seconds), losses[-1], median(after))


SUBJECTS: Final[dict[str, Make]] = {
    "no exchange": _alone,
    "dense": _ours(),
    "dense afterwards": _ours(overlap=False),
    "onebit": _ours(hvd.Compression.onebit()),
    "topk 1%": _ours(hvd.Compression.topk(0.01)),
    HOROVOD: _horovod,
    **{name: _ddp(wrap) for name, wrap in WRAPPERS.items()},
}


@contextmanager
def _running(name: str) -> Iterator[None]:
    """Keep Horovod initialised only for its own steps, because its thread polls every millisecond."""
    if name != HOROVOD:
        yield
        return
    import horovod.torch as real_hvd

    real_hvd.init()
    yield
    real_hvd.shutdown()


def measure(transport: Transport, kind: str, names: list[str], times: int) -> dict[str, StepTiming]:
    """Time the steps of the subjects ``names`` on model ``kind``, alternately. Every rank must call this."""
    steps: dict[str, Step] = {}
    models: dict[str, nn.Module] = {}
    results: dict[str, list[tuple[float, ...]]] = {name: [] for name in names}
    for name in names:
        torch.manual_seed(0)
        with _running(name):
            models[name], batch = MODELS[kind]()
            steps[name] = SUBJECTS[name](models[name], batch)
            for _ in range(3):  # warm-up
                steps[name]()

    for _ in range(times):
        for name, step in steps.items():
            with _running(name):
                step()  # Untimed, because another subject has just run.
                results[name] += [_timed(transport, step) for _ in range(_STEPS)]
    return {
        name: StepTiming.of(timings)._replace(differing=_differing(models[name], models.get(DDP)))
        for name, timings in results.items()
    }


def _differing(model: nn.Module, reference: nn.Module | None) -> float:
    if reference is None:
        return math.nan
    pairs = zip(model.parameters(), reference.parameters(), strict=True)
    return sum(int((param != expected).sum()) for param, expected in pairs)


def _timed(transport: Transport, step: Step) -> tuple[float, ...]:
    """Return a step's seconds and loss (maxima over ranks), and its seconds after the last gradient.

    The last value is the minimum over ranks, as the other ranks also wait for the slowest backward pass.
    """
    transport.barrier()
    start = time.perf_counter()
    loss, after = step()
    # The maximum of the negated values is their minimum, negated.
    slowest = np.array([time.perf_counter() - start, loss, -after])
    transport.allreduce(slowest, "max")
    return tuple(np.abs(slowest).tolist())


def latency(transport: Transport, names: list[str]) -> dict[str, StepTiming]:
    """Return each subject's median time of back-to-back 4 KB allreduces, as the OSU benchmarks measure it."""
    results = {}
    for name in names:
        with _running(name):
            module: Any = import_module("horovod.torch" if name == HOROVOD else "hpc_fl.horovod")
            x = torch.ones(_SMALL)
            calls = []
            for _ in range(_CALLS):
                start = time.perf_counter()
                module.allreduce(x, name="small")
                calls.append(time.perf_counter() - start)
            total = np.array([median(calls[_CALLS // 10 :])])  # The first tenth is the warm-up.
            transport.allreduce(total)
            results[name] = StepTiming(float(total[0]) / transport.size)
    return results


def measure_all(kind: str, names: list[str], times: int) -> dict[str, dict[str, float]]:
    """Run :func:`measure` or :func:`latency` in a worker, and return dicts. Every rank must call this."""
    hvd.init()
    transport = runtime.start()
    with gloo_group(transport):
        results = latency(transport, names) if kind == "latency" else measure(transport, kind, names, times)
    return {name: timing._asdict() for name, timing in results.items()}


_BATCH: Final = 32
COMPRESSIONS: Final[dict[str, dict[str, Any]]] = {
    "dense": {},
    "fp16": {"compression": hvd.Compression.fp16},
    "topk 1%": {"compression": hvd.Compression.topk(0.01)},
    "onebit": {"compression": hvd.Compression.onebit()},
    "lowrank 4": {"compression": hvd.Compression.lowrank(4)},
    "qsgd 4": {"compression": hvd.Compression.qsgd(4)},
    "gossip": {"topology": "exponential"},
}


def accuracy(options: dict[str, Any], steps: int, seed: int) -> float:
    """Train the digits CNN and return its test accuracy in per cent. Every rank must call this."""
    data = digits()
    x, y = _tensors(data.train.rows(np.arange(hvd.rank(), len(data.train), hvd.size())))
    torch.manual_seed(seed)
    model = cnn((1, 8, 8), 10)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    optimizer = hvd.DistributedOptimizer(optimizer, **options)

    # The ranks have built equal models, and now draw different batches.
    torch.manual_seed(1000 * seed + hvd.rank())
    for _ in range(steps):
        batch = torch.randint(len(x), (_BATCH,))
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(model(x[batch]), y[batch]))
        optimizer.step()
    if "topology" in options:
        optimizer.consensus()

    x, y = _tensors(data.test.rows(np.arange(len(data.test))))
    with torch.no_grad():
        right: Tensor = model.eval()(x).argmax(1) == y
        return 100 * float(right.float().mean())


def _tensors(rows: tuple[Any, Any]) -> tuple[Tensor, Tensor]:
    x, y = rows
    return torch.from_numpy(x), torch.from_numpy(y)


def accuracies(steps: int, seeds: list[int]) -> dict[str, float]:
    """Return each compression's test accuracy, averaged over the seeds. Every rank must call this."""
    hvd.init()
    return {
        name: mean(accuracy(options, steps, seed) for seed in seeds) for name, options in COMPRESSIONS.items()
    }
