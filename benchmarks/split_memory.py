"""Peak memory of a model that is split over ranks or GPUs, compared with the unsplit run and with the plan.

Each measurement is a new process that trains a round, evaluates, checkpoints, resumes for a second round and
writes the final model. CPU figures are peak resident memory above the same process when it was idle, with
hpc_fl and torch imported and MPI started. GPU figures are the peak bytes of torch's allocator.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from functools import partial
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from hpc_fl.bench.processes import resident, run_worker, synthetic_run, worker
from hpc_fl.bench.record import Record
from hpc_fl.config import make_config
from hpc_fl.core.telemetry.track import say

if TYPE_CHECKING:
    from torch import nn

    from hpc_fl.data import Dataset

LAYERS: Final = 16
FEATURES: Final = 3072
"""The width for which the CPU targets are set. In a smaller model, the libraries outweigh the weights."""
_TOKENS: Final = 128
RANKS: Final = 4
RANK_TARGET: Final = 0.33
GPU_TARGET: Final = 0.6
PLAN_TARGET: Final = 15.0
"""The largest error of the plan, in per cent."""


class _Job(NamedTuple):
    """A model's number of parameters, and its run's settings as a function of the ``parallel`` section."""

    n: int
    settings: Callable[[dict[str, int]], dict[str, Any]]


def over_ranks(features: int) -> Iterator[list[Record]]:
    """Compare the largest of four CPU ranks with a single process."""
    target = RANK_TARGET if features >= FEATURES else None
    job = _stack_job(features, "cpu")
    yield _compare(job, {"party_ranks": RANKS}, (f"{RANKS} ranks", "one process"), target)


def over_gpus(features: int) -> Iterator[list[Record]]:
    """Compare the larger of two pipeline stages on two GPUs with a single GPU."""
    if gpu := _one_of_two_gpus("gpus"):
        yield _compare(
            _stack_job(features, "cuda"),
            {"stages": 2, "trace": True},
            (f"2 GPUs ({gpu})", "one GPU"),
            GPU_TARGET,
        )


def over_gpus_untraced(features: int) -> Iterator[list[Record]]:
    """Compare the larger of two GPUs, over which a transformer is split without a trace, with one GPU."""
    from hpc_fl.models import transformer

    if gpu := _one_of_two_gpus("untraced"):
        width = 4 * max(1, features // 24)  # A block has 4 heads.
        n = sum(
            param.numel() for param in transformer((_TOKENS,), width, width=width, depth=LAYERS).parameters()
        )
        titles = f"a transformer on 2 GPUs ({gpu}), without a trace", "one GPU"
        job = _Job(n, partial(transformer_settings, width))
        yield _compare(job, {"stages": 2, "trace": False}, titles, GPU_TARGET)


def _one_of_two_gpus(case: str) -> str | None:
    """Return the first GPU's name, or say that the case is not measured if there are fewer than two."""
    names: list[str] = run_worker(gpu_names)
    if len(names) >= 2:
        return names[0]
    say(f"bench memory: case={case} is not measured, because it needs two GPUs and torch finds {len(names)}")
    return None


def _stack_job(features: int, device: str) -> _Job:
    return _Job(LAYERS * features * (features + 1), partial(settings_for, features, device))


def _compare(
    job: _Job, parallel: dict[str, int], titles: tuple[str, str], target: float | None
) -> list[Record]:
    """Return the records of the split run's peak against the unsplit run's, and of the plan's errors.

    ``parallel`` is the split run's section of the configuration. ``titles`` names the split run and then the
    unsplit one.
    """
    n = job.n
    peaks = []
    errors = []
    for title, section in zip(titles, (parallel, {}), strict=True):
        settings = job.settings(section)
        ranks = section.get("party_ranks", 1)
        with TemporaryDirectory() as folder:
            measured = run_worker(measure, settings, folder, where=ranks)
        planned = run_worker(predict, settings)

        error = max(abs(plan / peak - 1) for plan, peak in zip(planned, measured, strict=True))
        case = f"error of hpc-fl plan, {title}: {max(planned) / 1e6:.0f} MB planned"
        fields = {"unit": "%", "n": n, "ranks": ranks}
        error_target = target and 1.0  # The plan's error has a target only if the peak has one.
        errors.append(Record.of(case, 100 * error, "allowed", PLAN_TARGET, error_target, **fields))
        peaks.append(max(measured) / 1e6)

    fields = {"unit": "MB", "n": n, "ranks": errors[0].ranks}
    return [
        Record.of(f"largest peak of {titles[0]}", peaks[0], titles[1], peaks[1], target, **fields),
        *errors,
    ]


def stack(features: int) -> nn.Module:
    """Return the benchmark's model."""
    from torch import nn

    return nn.Sequential(*(nn.Linear(features, features) for _ in range(LAYERS)))


def settings_for(features: int, device: str, parallel: dict[str, int]) -> dict[str, Any]:
    """Return the configuration: one party, two rounds of two steps of plain SGD, batch size 4."""
    model = {"name": f"{__name__}:stack", "args": {"features": features}}
    more: dict[str, Any] = {"rounds": 2, "model": model, "device": device, "parallel": parallel}
    return synthetic_run(1, 8, features, test_samples=8, batch_size=4, **more)


def transformer_settings(width: int, parallel: dict[str, int]) -> dict[str, Any]:
    """Return the configuration for a transformer like GPT-2: two rounds of two steps of AdamW."""
    settings = settings_for(width, "cuda", parallel)
    settings["model"] = {"name": "transformer", "width": width, "depth": LAYERS}
    settings["data"] = {"name": f"{__name__}:token_data", "args": {"vocabulary": width}}
    settings["training"]["optimizer"] = {"name": "AdamW", "lr": 1e-4}
    return settings


def token_data(vocabulary: int) -> Dataset:
    """Return 8 training and 8 test sequences of random tokens."""
    import numpy as np

    from hpc_fl.data import from_arrays

    x, y = np.random.default_rng(0).integers(vocabulary, size=(2, 16, _TOKENS))
    y[0, 0] = vocabulary - 1  # The largest target decides the number of classes.
    return from_arrays("tokens", x[:8], y[:8], x[8:], y[8:])


def gpu_names() -> list[str]:
    """Return the names of the visible GPUs."""
    import torch

    return [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())]


def measure(settings: dict[str, Any], folder: str) -> list[int]:
    """Run and resume ``settings``, and return the peak bytes of each rank, or of each GPU in use."""
    import torch

    from hpc_fl.comm.control import allgather_json
    from hpc_fl.engine.session import Session

    with worker(threads=1) as (transport, _):
        idle = resident()["VmRSS"]
        for rounds in (1, 2):
            config = make_config(settings | {"rounds": rounds})
            session = Session(config, transport, run_dir=f"{folder}/run", resume=rounds > 1)
            session.run()
            session.close()
            devices = session.context.model.devices
            # Free the first session, so that it does not add to the second one's peak.
            del session
            gc.collect()
        if config.device == "cpu":
            return allgather_json(transport, resident()["VmHWM"] - idle)
        return [torch.cuda.max_memory_allocated(device) for device in devices]


def predict(settings: dict[str, Any]) -> list[int]:
    """Return the peaks that ``hpc-fl plan`` prints, on the CPU without the idle process."""
    from hpc_fl.engine.advice.memory import MemoryPlan

    idle = resident()["VmRSS"]
    peaks = MemoryPlan(make_config(settings)).peaks
    return [peak.total - idle if peak.device.type == "cpu" else peak.total for peak in peaks]
