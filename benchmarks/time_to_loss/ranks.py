"""The per-rank side of ``benchmarks.time_to_loss``: training runs and timed steps."""

import gc
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from statistics import median_low
from typing import Any, Final, get_args

import numpy as np
import torch
from torch import nn

from benchmarks.time_to_loss.experiment import Experiment, Timing
from benchmarks.time_to_loss.methods import CURVE_METHODS, METHODS, Trainer
from benchmarks.time_to_loss.protocol import TUNING_SEED, Curve, Point, Run, Setting, Split
from benchmarks.time_to_loss.workloads import WORKLOADS, Batches
from hpc_fl.bench.collectives.cases import gloo_group
from hpc_fl.bench.collectives.wire import wire_bytes
from hpc_fl.bench.processes import worker
from hpc_fl.comm.measurement_cache import max_over_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.core.arithmetic import ceil_div

TURNS: Final = 3
"""How often each method is timed on a link."""
_NOMINAL_FLOPS: Final = 50e9
_NOMINAL_BYTES_PER_SECOND: Final = 100e6 / 8
"""The tuning compares settings on this nominal host and link, so that its choice depends on no clock."""


class Training:
    """A run in progress on one rank. Every rank must call each method."""

    def __init__(
        self, transport: Transport, model: nn.Module, trainer: Trainer, step: Callable[[int], None]
    ) -> None:
        self._transport = transport
        self._model = model
        self._step = step
        self.trainer = trainer
        self.steps = 0
        self.parameters = sum(param.numel() for param in model.parameters())

    def advance(self, until: int) -> float:
        """Train up to step ``until``, and return the seconds that the slower rank took."""
        self._transport.barrier()
        start = time.perf_counter()
        for steps_done in range(self.steps, until):
            self._step(steps_done)
        self.steps = until
        return max_over_ranks(self._transport, time.perf_counter() - start)

    @torch.no_grad()
    def loss(self, batches: Batches) -> float:
        """Return the synchronised model's mean loss over the batches of all ranks."""
        totals = np.zeros(2)  # the sum of the losses, and the rows
        with self.trainer.synchronised():
            for batch in batches:
                totals += len(batch[0]) * np.array([float(self._model(*batch)), 1.0])
        self._transport.allreduce(totals)
        loss_sum, rows = totals
        return float(loss_sum / rows)


class Host:
    """One rank's model and data. Every rank must call each method."""

    def __init__(self, transport: Transport, experiment: Experiment) -> None:
        self._transport = transport
        self._experiment = experiment
        self._task = experiment.task
        self._workload = WORKLOADS[experiment.workload](experiment.task, experiment.sources)
        rank_share = slice(transport.rank, None, transport.size)
        self._evaluation = {split: self._workload.evaluation(split)[rank_share] for split in get_args(Split)}

    @contextmanager
    def _start(self, method: str, setting: Setting, seed: int, steps: int) -> Iterator[Training]:
        """Begin a run of at most ``steps`` steps from the initial weights."""
        gc.collect()  # Hooks tie the previous run's model and optimiser into cycles.
        workload = self._workload
        transport = self._transport
        model, optimizer = workload.build(seed, setting.lr)
        batches = workload.batches(transport.rank, transport.size, seed, steps)
        peaks = [group["lr"] for group in optimizer.param_groups]
        with METHODS[method].open(model, optimizer, setting.knobs) as trainer:

            def step(steps_done: int) -> None:
                for group, peak in zip(trainer.optimizer.param_groups, peaks, strict=True):
                    group["lr"] = peak * workload.schedule(steps_done)
                trainer.optimizer.zero_grad()
                # Timing a long period can take more steps than a short task has rows for.
                trainer.module(*batches[steps_done % len(batches)]).backward()
                trainer.step(workload.max_norm)

            yield Training(transport, model, trainer, step)

    def train(self, run: Run) -> Curve:
        """Carry out a run, and return its evaluations."""
        marks = self._task.evaluations(run.setting.period, run.limit)
        if run.split == "tuning":  # Early evaluations serve only the plot.
            marks = [mark for mark in marks if 2 * mark > self._task.steps]
        curve: list[Point] = []
        with self._start(CURVE_METHODS[run.setting.curve], run.setting, run.seed, marks[-1]) as training:
            for mark in marks:
                cost = self._nominal_seconds(training.trainer, mark)
                if curve and run.is_beaten_at(cost):
                    break
                training.advance(mark)
                curve.append(Point(mark, training.loss(self._evaluation[run.split]), cost))
                if run.stops_at(curve[-1]):
                    break
        return curve

    def _nominal_seconds(self, trainer: Trainer, steps: int) -> float:
        """Return the time of ``steps`` steps on the nominal host and link, computed from sizes alone."""
        layers = trainer.module.modules()
        weights = sum(layer.weight.numel() for layer in layers if isinstance(layer, nn.Linear))
        flops = 6 * weights * self._task.batch * self._task.tokens  # A forward and a backward pass
        sent = trainer.start_bytes + steps * trainer.step_bytes
        return steps * (flops / _NOMINAL_FLOPS + trainer.codec_seconds) + sent / _NOMINAL_BYTES_PER_SECOND

    def stored_or_trained(self, run: Run) -> Curve:
        """Return a run's stored curve, after training and storing it if there is none."""
        if (curve := self._experiment.curve(run)) is None:
            curve = self.train(run)
            if self._transport.rank == 0:
                self._experiment.curves.put(asdict(run), curve)
            self._transport.barrier()  # The other ranks must find the file at their next look-up.
        return curve

    def time(self, method: str, setting: Setting) -> Timing:
        """Time a method's first steps, and then whole periods."""
        least = METHODS[method].warmup, math.ceil(METHODS[method].timed * self._task.steps)
        # Round both numbers of steps up to whole periods between synchronisations.
        warmup, timed = (ceil_div(steps, setting.period) * setting.period for steps in least)
        with self._start(method, setting, TUNING_SEED, warmup + timed) as training:
            first = training.advance(warmup)
            before = wire_bytes()
            seconds = training.advance(warmup + timed)
            sent = max_over_ranks(self._transport, float(wire_bytes() - before))
        return Timing(warmup, first, seconds / timed, round(sent / timed), training.parameters)

    def confirm(self, method: str, setting: Setting, seed: int, steps: int) -> tuple[float, float]:
        """Train for ``steps`` steps without a break, and return the seconds and the held-out loss."""
        with self._start(method, setting, seed, steps) as training:
            return training.advance(steps), training.loss(self._evaluation["held_out"])


@contextmanager
def _host(described: dict[str, Any]) -> Iterator[tuple[Host, Experiment, int]]:
    experiment = Experiment.from_dict(described)
    with worker(threads=1) as (transport, _), gloo_group(transport):
        yield Host(transport, experiment), experiment, transport.rank


def train_curve(described: dict[str, Any], name: str) -> None:
    """Store the missing runs of the curve ``name``, in a worker. Every rank must call this."""
    with _host(described) as (host, experiment, _):
        experiment.tune(name, host.stored_or_trained)


def time_in_turns(time_one: Callable[[str, Setting], Timing], keys: Sequence[dict[str, Any]]) -> list[Timing]:
    """Return each key's median timing. The methods take turns, so that a drift in speed affects them all."""
    turns = [[time_one(key["method"], Setting(**key["setting"])) for key in keys] for _ in range(TURNS)]
    # For each key, take the median of each field over the turns. median_low keeps integers whole.
    return [Timing(*map(median_low, zip(*timings, strict=True))) for timings in zip(*turns, strict=True)]


def measure(described: dict[str, Any], keys: list[dict[str, Any]]) -> None:
    """Store the keys' timings, or the whole run of a single key, on a virtual host (collective)."""
    with _host(described) as (host, experiment, rank):
        results: Sequence[object]
        if "steps" in keys[0]:
            [key] = keys
            results = [host.confirm(key["method"], Setting(**key["setting"]), key["seed"], key["steps"])]
        else:
            results = time_in_turns(host.time, keys)
        if rank == 0:
            for key, result in zip(keys, results, strict=True):
                experiment.times.put(key, result)
