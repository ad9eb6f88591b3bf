"""Plan and place a split without a trace, in which the run's usual executor trains the model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import torch

from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import FlatModel
from hpc_fl.data import PartyStore
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.engine.assemble.models.fit import materialized
from hpc_fl.engine.assemble.models.model import flatten_whole, initial_values
from hpc_fl.engine.assemble.models.splits.interface import SplitTask
from hpc_fl.engine.plan.models.devices import is_distributed
from hpc_fl.engine.trials.changing_frozen import with_changing_frozen
from hpc_fl.engine.trials.module import BuiltModule
from hpc_fl.models.deferred import deferred_tensors
from hpc_fl.models.state.undo import trial
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.room import agreed_ends, room_of_stages
from hpc_fl.parallel.untraced import UntracedPlan, UntracedSplit, make_untraced_plan
from hpc_fl.parallel.untraced.display import untraced_table
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.executors.loop import Backward, default_backward

if TYPE_CHECKING:
    from rich.table import Table


@dataclass(frozen=True)
class PlannedUntraced:
    """The :class:`PlannedSplit` without a trace.

    Attributes:
        task: What is split.
        plan: The layers of each stage.
        setting: The user's setting that rules out a trace, if there is one.
    """

    task: SplitTask
    plan: UntracedPlan
    setting: str | None = None

    def describe(self) -> str:
        """Return the number of stages, and why they have no trace or how to get one."""
        remark = self.setting or "parallel.trace: true selects a pipeline"
        return f"{self.plan.options.stages} stages without a trace, which take turns ({remark})"

    def warnings(self) -> Iterator[str]:
        schedule = self.plan.options.schedule
        if schedule != PipelineOptions.schedule:
            yield (
                f"warning: parallel.schedule: {schedule} has no effect, because a split without a trace has "
                "no micro-batches to order. Remove the setting."
            )

    def report(self) -> Iterator[str | Table]:
        yield f"\n{self.describe()}\n"
        yield untraced_table(self.plan)

    def require_fit(self, rank: int, world: Transport) -> None:
        self.plan.require_fit(self.task.built.module, world)

    def place(self, world: Transport, party: Transport | None) -> tuple[FlatModel, UntracedStages]:
        config = self.task.config
        built = self.task.built
        self.require_fit(0, world)
        stages = UntracedStages(self)
        if is_distributed(config, self.task.workers):
            stages.place(initial_values(built.module, world))
            with stages.running():  # This trial needs weights that are not deferred.
                built = with_changing_frozen(config, built, self.task.parties, world)
            flat = _with_own_frozen(built).flatten(config, stages)
            flat.input_device = self.plan.device_of(0)
        else:
            flat = flatten_whole(config, materialized(_with_own_frozen(built)), world)
        for restore in built.restore_kernels:
            restore()
        stages.pin(flat.device)
        return flat, stages


class UntracedStages(UntracedSplit):
    """The :class:`Stages` of a run without a trace."""

    def __init__(self, planned: PlannedUntraced) -> None:
        super().__init__(planned.task.built.module, planned.plan)
        self._description = planned.describe()
        self._warnings = tuple(planned.warnings())

    def settings(self) -> Mapping[str, object]:
        return {"trace": False, "microbatches": None}

    def describe(self) -> str:
        return self._description

    def notices(self, model: FlatModel) -> Iterator[str]:
        yield from self._warnings

    def make_backward(self, model: FlatModel, store: PartyStore, work: LocalWork) -> Backward:
        return self.around(default_backward(model, store, work))

    def last_step(self) -> None:
        return None


def untraced_plan(
    task: SplitTask, options: PipelineOptions, free: Sequence[float], groups: Sequence[Transport]
) -> UntracedPlan:
    """Choose the cuts for the ``free`` bytes. Every rank of ``groups`` must call this."""
    config = task.config
    built = task.built
    module = built.module

    def forward() -> object:
        device = options.devices[0]
        dtype = config.training.autocast
        casting = nullcontext() if dtype is None else torch.autocast(device.type, getattr(torch, dtype))
        samples = max(task.largest_batch, built.trial.smallest_batch)
        with trial(module), casting:
            batch = example_of(task.parties.dataset.train, samples, device)
            batch = batch.map(torch.clone)
            return built.trial.call(module.train(), batch.inputs, batch.targets)

    # Only the user's functions know the activations of a model that the run never calls.
    is_measured = config.calls_model and bool(deferred_tensors(module))
    plan = make_untraced_plan(
        module,
        options,
        room_of_stages(free, options.stages),
        forward if is_measured else None,
        accumulates=config.training.accumulate > 1,
    )
    return replace(plan, ends=agreed_ends(plan.ends, groups))


def _with_own_frozen(built: BuiltModule) -> BuiltModule:
    """Let each party keep the frozen parameters that ``forward`` changes, as in an unsplit run."""
    return replace(built, trial=replace(built.trial, changing=built.trial.changing | built.changing_frozen))
