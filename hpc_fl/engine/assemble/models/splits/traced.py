"""Plan and place a split by a trace, whose stages run as a pipeline."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Final

import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import Arguments
from hpc_fl.core.slots import input_dtype, running_statistics
from hpc_fl.data import PartyStore
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.engine.assemble.models.fit import allocation_failure, materialized, single_layers_fit
from hpc_fl.engine.assemble.models.model import flatten_whole, initial_values
from hpc_fl.engine.assemble.models.splits.interface import SplitTask
from hpc_fl.engine.assemble.models.splits.party_ranks import options_with_partial_norms, require_same_rows
from hpc_fl.engine.plan.models.devices import is_distributed
from hpc_fl.errors import ConfigError, MicrobatchError, ModelError, TraceError
from hpc_fl.parallel import Split, display
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.residents import retried_without_residents
from hpc_fl.parallel.room import agreed_ends
from hpc_fl.parallel.traced.batch_sizes import trace_for_batch
from hpc_fl.parallel.traced.buffer_updates import buffer_warning
from hpc_fl.parallel.traced.microbatches import (
    idle_notice,
    with_default_microbatches,
    with_room_for_batchnorm,
)
from hpc_fl.parallel.traced.plan import Plan
from hpc_fl.parallel.traced.planner import make_plan
from hpc_fl.parallel.traced.profile import measure_layers
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.executors.loop import Backward
from hpc_fl.training.objectives.objective import reads_batches
from hpc_fl.training.pipeline.backward import pipeline_backward

if TYPE_CHECKING:
    from rich.table import Table


_MOST_UNSHARDED: Final = 0.2
"""Beyond this share, the first of two devices stores more than 0.6 of the model."""


@dataclass(frozen=True)
class PlannedTraced:
    """The :class:`PlannedSplit` of a pipeline."""

    task: SplitTask
    plan: Plan

    def warnings(self) -> Iterator[str]:
        plan = self.plan
        if len(set(plan.groups[0])) > 1 and plan.unsharded_share > _MOST_UNSHARDED:
            yield (
                f"warning: parallel.shards leaves {plan.unsharded_share:.0%} of the weights on the first "
                "device, because it divides only the linear layers, embeddings and experts. Use "
                "parallel.stages to spread other layers."
            )
        if plan.capture.advancing and plan.options.microbatches > 1:
            advice = (
                "Set parallel.trace: false, or if other settings need the trace, parallel.microbatches: 1."
            )
            yield f"warning: {buffer_warning(plan.capture.advancing, advice)}"

    def report(self) -> Iterator[str | Table]:
        plan = self.plan
        options = plan.options
        yield f"\n{options.stages} stages, {options.microbatches} micro-batches, {options.schedule}\n"
        yield display.table(plan)
        yield ""
        yield from display.layers(plan)
        yield ""
        yield display.TIMELINE_LEGEND
        yield from display.lines(display.planned(plan))
        yield ""
        yield display.advice(plan, self.unsplit_seconds())

    def unsplit_seconds(self) -> float:
        trace = self.plan.capture
        layers = [cost.layer for cost in self.plan.costs]
        example = example_batch(self.task)
        with single_layers_fit(self.task.workers.devices[0]):
            costs = measure_layers(trace, layers, self.task.built.module, example, trace.device)
        return sum(cost.forward + cost.backward for cost in costs)

    def require_fit(self, rank: int, world: Transport) -> None:
        self.plan.require_fit(self.task.built.module, rank, world)

    def place(self, world: Transport, party: Transport | None) -> tuple[FlatModel, TracedStages]:
        config = self.task.config
        built = self.task.built
        module = built.module
        self.require_fit(0 if party is None else party.rank, world)
        stages = TracedStages(self, party)
        if not is_distributed(config, self.task.workers):
            return flatten_whole(config, materialized(built), world), stages

        trained = [name for name, parameter in module.named_parameters() if parameter.requires_grad]
        ranks = config.parallel.party_ranks
        if len(trained) < ranks:
            raise ConfigError(
                f"parallel.party_ranks: each of a party's {ranks} ranks needs a trainable tensor, but the "
                f"model has only {len(trained)}. Use fewer ranks, or parallel.stages."
            )
        # Every rank must own a trainable tensor, so a rank without one takes over one of another rank's.
        lent = stages.pipeline.ownership.lend_to_idle_ranks(trained)
        for stage in stages.pipeline.stages:
            stage.shared |= lent
        if party is not None:
            require_same_rows(self.task.parties, party)
        stages.place(initial_values(module, world))
        return built.flatten(config, None if party is None else stages), stages


class TracedStages(Split):
    """The :class:`Stages` of a run that trains in a pipeline."""

    def __init__(self, planned: PlannedTraced, party: Transport | None) -> None:
        task = planned.task
        super().__init__(task.built.module, planned.plan, task.workers, party)
        self._config = task.config
        self._largest_batch = task.largest_batch
        self._warnings = tuple(planned.warnings())

    def settings(self) -> Mapping[str, object]:
        return {"trace": True, "microbatches": self.plan.options.microbatches}

    def describe(self) -> str:
        options = self.plan.options
        ending = "es" if options.microbatches > 1 else ""
        return f"{options.stages} traced stages, {options.microbatches} micro-batch{ending}"

    def notices(self, model: FlatModel) -> Iterator[str]:
        options = self.plan.options
        yield from self._warnings
        if options.schedule != "zero_bubble":  # That schedule fills the waits with weight gradients.
            notice = idle_notice(
                self.module, self._largest_batch, options.microbatches, options.stages, len(options.devices)
            )
            if notice:
                yield notice
        for option in options_with_partial_norms(self._config):
            yield (
                f"warning: with parallel.party_ranks, {option} acts on each rank's layers separately, so the "
                "result can differ from the unsplit model's. Use parallel.stages for whole-model norms."
            )
        statistics = running_statistics(model.module) - model.frozen().keys()
        if options.microbatches > 1 and statistics:
            yield (
                "BatchNorm normalises each micro-batch by itself. Lower parallel.microbatches for results "
                "that are closer to those of the unsplit model."
            )

    def around[**ArgumentsT, Returned](
        self, function: Callable[ArgumentsT, Returned]
    ) -> Callable[ArgumentsT, Returned]:
        return function

    def make_backward(self, model: FlatModel, store: PartyStore, work: LocalWork) -> Backward:
        return pipeline_backward(model, self, work, batched=reads_batches(model, store))

    def last_step(self) -> tuple[list[display.TimelineEntry], list[display.TimelineEntry]]:
        return display.planned(self.plan), display.measured(self)


def example_batch(task: SplitTask) -> Arguments:
    """Return the module's arguments for a batch of the size that a party trains on, on its device."""
    module = task.built.module
    count = max(task.batch_size, task.config.parallel.microbatches or PipelineOptions.microbatches)
    first = next(module.parameters())
    # Copies, because a trace would treat labels that are the inputs' own tensor as the same argument.
    batch = example_of(task.parties.dataset.train, count, first.device).map(torch.clone)
    return task.built.trial.call.arguments(batch.inputs, batch.targets, input_dtype(module))


def local_traced_plan(
    task: SplitTask, example: Arguments, options: PipelineOptions, free: Sequence[float]
) -> Plan:
    """Trace the module, and choose this rank's cuts for the ``free`` bytes. No other rank takes part."""
    parallel = task.config.parallel
    if task.built.trial.call.differentiates and parallel.splits:
        raise TraceError("its forward pass differentiates through its own layers")

    module = task.built.module.train()
    if parallel.microbatches is None and options.stages > 1:
        options = with_default_microbatches(options, module, example)
    with _graph_advice(example, options):
        return retried_without_residents(
            module, partial(make_plan, module, example, options, task.workers, free=free)
        )


def agreed_traced_plan(task: SplitTask, plan: Plan, example: Arguments, groups: Sequence[Transport]) -> Plan:
    """Return this rank's ``plan`` with the cuts and micro-batches of all ranks, which must all call this."""
    parallel = task.config.parallel
    if parallel.splits:
        _trace_single_sample(task, plan, example)
    plan = replace(plan, ends=agreed_ends(plan.ends, groups))
    if parallel.microbatches is None and plan.options.stages > 1:
        return with_room_for_batchnorm(plan, task.built.module, example, groups)
    return plan


def _trace_single_sample(task: SplitTask, plan: Plan, example: Arguments) -> None:
    """Make the trace for a micro-batch of one sample now, if the parties' sizes lead to one.

    A step would make it too. But while one thread traces, torch's optimisers round differently in all others,
    so ranks that are threads would lose their bits.
    """
    built = task.built
    sizes = task.parties.sizes[task.parties.sizes > 0]
    last_batches = (sizes - 1) % task.batch_size + 1
    if built.trial.smallest_batch > 1 or last_batches.min() >= 2 * plan.options.microbatches:
        return
    with suppress(ModelError):  # The step that needs this trace reports the failure.
        _, samples = plan.capture.divide(example, max(plan.capture.lengths))
        trace_for_batch(plan.capture, built.module, samples[0], "all batch sizes")


@contextmanager
def _graph_advice(example: Arguments, options: PipelineOptions) -> Iterator[None]:
    """Name ``microbatches=1`` if planning fails on inputs that share no first dimension, as a graph's."""
    try:
        yield
    except MicrobatchError:
        raise
    except (ModelError, RuntimeError, IndexError) as error:
        if allocation_failure(error) is not None:
            raise
        inputs = [leaf for leaf in pytree.tree_leaves(example) if hasattr(leaf, "to")]
        rows = {len(leaf) for leaf in inputs if isinstance(leaf, Tensor) and leaf.dim()}
        if options.microbatches == 1 or (len(rows) == 1 and all(isinstance(leaf, Tensor) for leaf in inputs)):
            raise
        cause = error.cause if isinstance(error, TraceError) else str(error).removesuffix(".")
        advice = "A batch of graphs cannot be divided into micro-batches, and needs parallel.microbatches=1."
        raise TraceError(cause, advice) from error
