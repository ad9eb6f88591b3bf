"""Decides whether a run replays its local steps as CUDA graphs, and in how many lanes.

Nothing is timed. Graphs give the loop's results, and cost a known number of steps: so the rule counts steps.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
from torch import Tensor, nn
from torch.nn.modules import module as all_modules

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import SPEED
from hpc_fl.comm.measurement_cache import max_over_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.section import Custom
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.slots import named_tensors
from hpc_fl.data.source import Int64Array
from hpc_fl.data.stores.parties import PartyStore, Request
from hpc_fl.engine.assemble.data.data_privacy import is_private
from hpc_fl.engine.assemble.training.group_memory import GroupMemory
from hpc_fl.errors import ModelError
from hpc_fl.models.activations import step_memory
from hpc_fl.models.compiled import is_compiled
from hpc_fl.models.trials.undo import trial
from hpc_fl.training.executor import LocalWork, step_count
from hpc_fl.training.executors.graphs import GraphExecutor, GraphPlan, check_replay
from hpc_fl.training.executors.replay import MOST_GRAPHS, NotReplayableError, form_of, why_failed
from hpc_fl.training.objectives.losses import CustomLoss
from hpc_fl.training.objectives.objective import mean_loss, reads_batches

MOST_LANES: Final = 8
_STEPS_OF_A_RUN: Final = 300
"""The fewest steps of a rank for which ``auto`` tries graphs. A trial that fails costs about ten steps."""
_STEPS_OF_A_LANE: Final = 30
"""The fewest steps that repay another copy of the model."""
_STEPS_OF_A_GRAPH: Final = 5
"""The fewest replays that repay a capture and its comparison."""
_LARGEST_STEP: Final = 2 << 30
"""The bytes of a model, or of a step's activations and gradients, beyond which the loop keeps a GPU busy."""
_COMPARED_BATCHES: Final = 4
_MODULE_HOOKS: Final = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")


class GraphVerdict(NamedTuple):
    """The plan, or None if the loop must train, and what the header says about either."""

    plan: GraphPlan | None = None
    remark: str = ""


@dataclass(frozen=True)
class GraphRun:
    """What the decision depends on.

    Attributes:
        config: The configuration.
        model: The model, which is the same afterwards.
        store: The samples of the hosted parties.
        work: The local work of a round.
        sizes: The number of samples of every party.
        cohort: The number of parties that train on one rank in one round.
        memory: Tells how many lanes fit.
        own_callbacks: Whether the user has given this rank a callback.
    """

    config: Config
    model: FlatModel
    store: PartyStore
    work: LocalWork
    sizes: Int64Array
    cohort: int
    memory: GroupMemory
    own_callbacks: bool

    @property
    def is_named(self) -> bool:
        """Whether the configuration asks for graphs, and does not leave the choice to ``auto``."""
        return self.config.training.executor == GraphExecutor.name


def decide_on_graphs(run: GraphRun, transport: Transport, *, resumed: bool) -> GraphVerdict:
    """Return a plan on all ranks, or on none. Every rank must call this.

    Raises:
        ModelError: If a new run names ``graphs``, and a rank cannot replay its steps.
    """
    try:
        verdict = _verdict_here(run)
    except Exception as error:  # The trials run the user's model.
        verdict = GraphVerdict(remark=f"CUDA graphs cannot be used, because {why_failed(error)}")
    if max_over_ranks(declare(transport, SPEED), float(verdict.plan is None)) and verdict.plan is not None:
        verdict = GraphVerdict(remark="CUDA graphs cannot be used on another rank")
    if verdict.plan is None and run.is_named and not resumed:
        raise ModelError(f"training.executor: got 'graphs', but {verdict.remark}. Use loop or auto.")
    return verdict


def _verdict_here(run: GraphRun) -> GraphVerdict:
    """Return this rank's verdict, or raise NotReplayableError. ``auto`` is silent where nothing is lost."""
    model = run.model
    if model.device.type != "cuda" and not run.is_named:
        return GraphVerdict()
    steps_by_size = _steps_by_batch_size(run)
    model_bytes = sum(tensor.nbytes for tensor in named_tensors(model.module).values())
    if (steps_by_size.total() < _STEPS_OF_A_RUN or model_bytes > _LARGEST_STEP) and not run.is_named:
        return GraphVerdict()
    if obstacle := next(_obstacles(run), None):
        raise NotReplayableError(obstacle)
    if not run.is_named and (own_code := next(_own_code(run), None)):
        return GraphVerdict(
            remark="CUDA graphs could be faster, but would freeze what Python reads in a step. If "
            f"{own_code} does not change that, set training.executor=graphs"
        )
    if not run.store.counts.any():  # There is nothing to try. A lane checks each capture in any case.
        return GraphVerdict(GraphPlan(1, frozenset(steps_by_size)))
    return _tried_verdict(run, steps_by_size)


def _tried_verdict(run: GraphRun, steps_by_size: Counter[int]) -> GraphVerdict:
    """Plan the lanes, and try one on the rank's largest party."""
    model = run.model
    party = run.store.party_ids[int(run.store.counts.argmax())]
    step_bytes = _step_bytes(run, party)
    if step_bytes > _LARGEST_STEP and not run.is_named:
        return GraphVerdict()
    lanes = min(MOST_LANES, run.cohort, run.memory.lanes(step_bytes))
    if not lanes:
        raise NotReplayableError("a copy of the model and of its step does not fit the GPU's free memory")

    sizes = [size for size, _ in steps_by_size.most_common(MOST_GRAPHS)]
    if not run.is_named:
        lanes = max(1, min(lanes, steps_by_size[sizes[0]] // _STEPS_OF_A_LANE))
        sizes = [size for size in sizes if steps_by_size[size] >= lanes * _STEPS_OF_A_GRAPH]
        if sum(steps_by_size[size] for size in sizes) < _STEPS_OF_A_RUN:
            return GraphVerdict()
        _require_one_form(run, party)

    rounding = check_replay(model, run.store, run.work, party)
    remark = "one party at a time" if lanes == 1 else f"up to {lanes} parties at once"
    if rounding:
        remark += f"; its rounding differs from the loop's, because {rounding}"
    return GraphVerdict(GraphPlan(lanes, frozenset(sizes)), remark)


def _steps_by_batch_size(run: GraphRun) -> Counter[int]:
    """Return how many steps a rank is expected to take in the whole run, by the size of their batch."""
    local_steps = step_count(run.work)
    parties = np.flatnonzero(run.sizes)
    counts = run.sizes[parties]
    steps = local_steps.total(counts, parties.tolist())
    per_epoch = local_steps.per_epoch(counts)
    full_sizes = np.minimum(counts, local_steps.batch_size or counts)
    last_sizes = full_sizes if local_steps.drop_last else counts - (per_epoch - 1) * full_sizes
    epochs = steps // per_epoch

    sizes, places = np.unique(np.concatenate([full_sizes, last_sizes]), return_inverse=True)
    in_one_round_of_all = np.bincount(places, np.concatenate([steps - epochs, epochs]))
    expected = np.ceil(in_one_round_of_all * run.config.rounds * run.cohort / len(run.sizes))
    return +Counter(dict(zip(sizes.tolist(), map(int, expected), strict=True)))


def _obstacles(run: GraphRun) -> Iterator[str]:
    """Yield what excludes graphs, and shows without calling the model."""
    model = run.model
    if model.device.type != "cuda":
        yield "the model is not on a GPU"
    if is_private(run.config):
        yield "the checks of differential privacy must see each step"
    if run.work.variance_reduced or run.work.optimizer.searches:
        yield "a step takes several backward passes"
    if run.store.sequential:
        yield "the samples come from a stream"
    if is_compiled(model.module):
        yield "the model is compiled"
    if model.changing_frozen:
        yield f"a step changes the frozen parameter {model.changing_frozen[0]}"
    if any(param._backward_hooks or param._post_accumulate_grad_hooks for param in model.parameters):
        yield "a copy of the model would lack the hooks of its parameters"
    for layer in model.module.modules():
        if isinstance(layer, nn.RNNBase) and layer.dropout and layer.num_layers > 1:
            yield "cuDNN keeps one generator for the dropout of all recurrent layers"


def _own_code(run: GraphRun) -> Iterator[str]:
    """Yield the user's code that could change what a step reads, unseen by a replay."""
    if run.own_callbacks:
        yield "your callback"
    if isinstance(run.config.strategy, Custom):
        yield "your strategy"
    if isinstance(run.work.loss, CustomLoss):
        yield "your loss function"
    for hooks in _MODULE_HOOKS:
        layers = run.model.module.modules()
        if getattr(all_modules, f"_global{hooks}") or any(getattr(layer, hooks) for layer in layers):
            yield "a module's hook"


def _step_bytes(run: GraphRun, party: int) -> int:
    """Estimate the peak bytes of the activations and gradients of the party's full batch."""
    model = run.model
    samples = run.store.samples(party)

    def loss(count: int) -> Tensor:
        (batch,) = run.store.batches([Request(party, np.arange(count) % samples, 0)])
        if batch.has_objects:
            raise NotReplayableError("a batch holds other objects than tensors")
        return mean_loss(model.call, run.work.loss, model.run(batch.inputs, batch.targets), batch.targets)

    batch_size = min(run.work.steps.batch_size or samples, samples)
    values = model.values.clone()
    try:
        with trial(model.module, weights=False):
            return step_memory(model.module.train(), loss, max(2, batch_size // run.work.accumulate))
    finally:
        model.load(values)


def _require_one_form(run: GraphRun, party: int) -> None:
    """Raise NotReplayableError if a few batches of one size would each need a graph of their own."""
    if not reads_batches(run.model, run.store):
        return
    if run.work.accumulate > 1:
        raise NotReplayableError("the weights of a step's micro-batches depend on their labels")
    rows = np.arange(2 * _COMPARED_BATCHES) % run.store.samples(party)
    requests = [Request(party, part, seed) for seed, part in enumerate(np.split(rows, _COMPARED_BATCHES))]
    if len(set(map(form_of, run.store.batches(requests)))) > 1:
        raise NotReplayableError("the batches differ in their shapes. Pad all samples to one length")
