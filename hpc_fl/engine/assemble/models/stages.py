"""Split a party's model over devices and ranks by a trace, and run its batches through the pipeline."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import fields, replace
from functools import partial
from hashlib import sha256
from typing import Final

import numpy as np
import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from hpc_fl.comm.control import allgather_bytes, allgather_json
from hpc_fl.comm.gate import gate_of
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import Arguments, logits_of
from hpc_fl.core.slots import as_bytes, cast_input, input_dtype
from hpc_fl.data import Dataset
from hpc_fl.data.batch import Batch
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.engine.assemble.data.parties import Parties
from hpc_fl.engine.assemble.models.fit import allocation_failure, materialized
from hpc_fl.engine.assemble.models.model import BuiltModule, flatten_whole, initial_values
from hpc_fl.engine.assemble.models.own_loss_check import CallableModel, OwnLossCheck, own_class_weights
from hpc_fl.errors import ConfigError, DataError, MicrobatchError, ModelError, TraceError
from hpc_fl.parallel import Split
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.residents import retried_without_residents
from hpc_fl.parallel.traced.batch_sizes import trace_for_batch
from hpc_fl.parallel.traced.microbatches import idle_notice, with_default_microbatches
from hpc_fl.parallel.traced.plan import Plan
from hpc_fl.parallel.traced.planner import make_plan
from hpc_fl.parallel.workers import Workers
from hpc_fl.privacy.packages import can_compare
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.executors.loop import Backward
from hpc_fl.training.objectives.losses import CustomLoss, Loss, batch_loss, batch_weight
from hpc_fl.training.objectives.objective import OwnLoss, loss_shares, mean_loss

_MOST_UNSHARDED: Final = 0.2
"""Beyond this share, the first of two devices stores more than 0.6 of the model."""


def divide_ranks(config: Config, world: Transport) -> tuple[Transport, Transport | None]:
    """Split the ranks for pipeline parallelism across ranks. Every rank must call this.

    Returns:
        The ranks that hold the same stages as this one, and the ranks of its party, or None if it is alone.
    """
    size = config.parallel.party_ranks
    if size == 1:
        return world, None
    if getattr(world, "apart", False):
        raise ConfigError(
            f"parallel.party_ranks: got {size}, but each site of a lead is one rank, and a party's "
            "activations must not leave its site. Set it to 1, and split the model with parallel.stages."
        )
    require_party_size(config, world.size)
    # Consecutive ranks form a party. ``split`` takes the group's colour, and then the key that orders it.
    party, place = divmod(world.rank, size)
    return world.split(place, party), world.split(party, place)


def require_party_size(config: Config, ranks: int) -> None:
    """Raise ConfigError unless ``ranks`` is a multiple of ``parallel.party_ranks``."""
    if ranks % (size := config.parallel.party_ranks):
        raise ConfigError(
            f"parallel.party_ranks: {ranks} ranks cannot be divided into parties of {size}: start a "
            f"multiple of {size}"
        )


def is_distributed(config: Config, workers: Workers | None) -> bool:
    """Return whether the model's tensors are stored on more than one device or rank."""
    devices = set() if workers is None else {device for group in workers.groups for device in group}
    return config.parallel.party_ranks > 1 or len(devices) > 1


def options_with_partial_norms(config: Config) -> list[str]:
    """Return the chosen options that use an update's norm, of which each rank of a party sees only a part."""
    exchange = config.exchange
    by_element = exchange.aggregator.name in ("mean", "median", "trimmed_mean")
    chosen = {
        f"exchange.aggregator={exchange.aggregator.name}": not by_element,
        f"cohort={config.cohort.name}": config.cohort.name in ("norm", "lazy", "ornstein_uhlenbeck"),
        "exchange.gossip.radius": exchange.gossip.radius is not None,
    }
    return [option for option, is_chosen in chosen.items() if is_chosen and config.parallel.party_ranks > 1]


def unsharded_warning(plan: Plan) -> str | None:
    """Return a warning if tensor parallelism over several devices leaves much of the model undivided."""
    if len(set(plan.groups[0])) == 1 or plan.unsharded_share <= _MOST_UNSHARDED:
        return None
    return (
        f"warning: parallel.shards leaves {plan.unsharded_share:.0%} of the weights on the first device, "
        "because it divides only the linear layers, embeddings and experts. Use parallel.stages to "
        "spread other layers."
    )


def place_stages(
    config: Config,
    built: BuiltModule,
    parties: Parties,
    workers: Workers,
    plan: Plan,
    *,
    world: Transport,
    party: Transport | None,
) -> tuple[FlatModel, Split]:
    """Load this rank's layers on their devices, and flatten them. Every rank must call this.

    Raises:
        ModelError: If the module does not fit.
        ConfigError: If the model has fewer trainable tensors than a party has ranks.
    """
    module = built.module
    plan.require_fit(module, 0 if party is None else party.rank, world)
    stages = Split(module, plan, workers, party)
    if not is_distributed(config, workers):
        return flatten_whole(config, materialized(built), world), stages

    trained = [name for name, parameter in module.named_parameters() if parameter.requires_grad]
    if len(trained) < config.parallel.party_ranks:
        raise ConfigError(
            f"parallel.party_ranks: each of a party's {config.parallel.party_ranks} ranks needs a trainable "
            f"tensor, but the model has only {len(trained)}. Use fewer ranks, or parallel.stages."
        )
    # Every rank must own a trainable tensor, so a rank without one takes over one of another rank's.
    lent = stages.pipeline.ownership.lend_to_idle_ranks(trained)
    for stage in stages.pipeline.stages:
        stage.shared |= lent
    if party is not None:
        require_same_rows(parties, party)
    stages.place(initial_values(module, world))
    return built.flatten(config, None if party is None else stages), stages


def data_on(parties: Parties, device: torch.device) -> Parties:
    """Return ``parties`` with their samples on ``device``."""
    if parties.store.device == device:
        return parties
    store = parties.store.to(device)
    judged = store if parties.judged is parties.store else parties.judged.to(device)
    return replace(parties, store=store, judged=judged)


def traced_plan(
    config: Config,
    built: BuiltModule,
    example: Arguments,
    options: PipelineOptions,
    workers: Workers,
    free: Sequence[float],
) -> Plan:
    """Trace the module, and choose this rank's cuts for the ``free`` bytes. No other rank takes part."""
    module = built.module.train()
    if config.parallel.microbatches is None and options.stages > 1:
        options = with_default_microbatches(options, module, example)
    with _graph_advice(example, options):
        return retried_without_residents(
            module, partial(make_plan, module, example, options, workers, free=free)
        )


def trace_single_sample(
    config: Config, built: BuiltModule, parties: Parties, plan: Plan, example: Arguments
) -> None:
    """Make the trace for a micro-batch of one sample now, if the parties' sizes lead to one.

    A step would make it too. But while one thread traces, torch's optimisers round differently in all others,
    so ranks that are threads would lose their bits.
    """
    sizes = parties.sizes[parties.sizes > 0]
    batch_size = batch_size_of(config, parties)
    last_batches = (sizes - 1) % batch_size + 1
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


def example_batch(config: Config, built: BuiltModule, parties: Parties) -> Arguments:
    """Return the module's arguments for a batch of the size that a party trains on, on its device."""
    count = max(batch_size_of(config, parties), config.parallel.microbatches or PipelineOptions.microbatches)
    first = next(built.module.parameters())
    # Copies, because a trace would treat labels that are the inputs' own tensor as the same argument.
    batch = example_of(parties.dataset.train, count, first.device).map(torch.clone)
    return built.trial.call.arguments(batch.inputs, batch.targets, input_dtype(built.module))


def batch_size_of(config: Config, parties: Parties) -> int:
    """Return the configured batch size, or the largest party's samples for full batches."""
    return config.training.batch_size or int(parties.sizes.max())


def pipeline_notice(config: Config, parties: Parties, stages: Split) -> str | None:
    """Return what to change if the stages will often wait for each other, and otherwise None."""
    options = stages.plan.options
    samples = min(batch_size_of(config, parties), int(parties.sizes.max()))
    if options.schedule == "zero_bubble":  # It fills the waits with weight gradients.
        return None
    return idle_notice(stages.module, samples, options.microbatches, options.stages, len(options.devices))


def pipeline_options(config: Config, workers: Workers) -> PipelineOptions:
    """Return the settings of the ``parallel`` section, for the devices of a party."""
    section = config.parallel
    devices = workers.devices * config.parallel.party_ranks
    # Pass on every setting of the ``parallel`` section that has an option of the same name.
    names = {field.name for field in fields(PipelineOptions)} & type(section).model_fields.keys()
    given = {name: getattr(section, name) for name in names - {"stages", "devices"}}
    # A single stage never waits for another.
    given["microbatches"] = 1 if section.total == 1 else section.microbatches or PipelineOptions.microbatches
    return PipelineOptions(section.total, devices, **given)


def require_separable_loss(config: Config, model: CallableModel, loss: Loss, dataset: Dataset) -> None:
    """Refuse a loss that plainly compares samples. The steps judge any other on their batches, and warn.

    Args:
        config: The run's configuration. Nothing is checked without pipeline micro-batches.
        model: The model, which is tried on two samples in evaluation mode.
        loss: The training loss.
        dataset: The data.

    Raises:
        MicrobatchError: If a sample's loss depends on the other samples of its batch.
    """
    if config.parallel.total == 1 or config.parallel.microbatches == 1 or config.excludes_trace:
        return
    is_own_loss = isinstance(loss, OwnLoss)
    is_separable = _is_own_mean(model, dataset) if is_own_loss else _scores_each_sample(model, loss, dataset)
    if not is_separable:
        source = "the model" if is_own_loss else "training.loss"
        raise MicrobatchError(
            f"parallel.microbatches: {source} compares the samples of a "
            "batch with each other or is no plain mean over them, so micro-batches would give another "
            "gradient: set it to 1, or set parallel.trace: false"
        )


def _is_own_mean(model: CallableModel, dataset: Dataset) -> bool:
    if model.call.additive:
        return True
    return own_class_weights(model, example_of(dataset.train, 2, model.device)) is not None


@torch.no_grad()
def _scores_each_sample(model: CallableModel, loss: Loss, dataset: Dataset) -> bool:
    """Return whether a sample's loss is independent of the other samples' outputs, judged on two samples."""
    batch = example_of(dataset.train, 2, model.device)
    training = model.module.training
    assert batch.targets is not None, "only a model's own loss needs no targets"
    model.module.eval()
    logits, targets = model.call.align(logits_of(model.run(batch.inputs, batch.targets)), batch.targets)
    model.module.train(training)

    together = loss.per_sample(logits, targets)
    alone = torch.cat(list(map(loss.per_sample, logits.chunk(2), targets.chunk(2))))
    if torch.allclose(together, alone, rtol=1e-3, atol=1e-4, equal_nan=True):
        return True
    if not torch.allclose(together, loss.per_sample(logits, targets), equal_nan=True):
        return True  # A random loss shows nothing here.
    # A weighted mean divides by the weights of all targets, but ignores the other samples' outputs.
    repeated = loss.per_sample(logits[:1].expand_as(logits).contiguous(), targets)
    return torch.allclose(together[0], repeated[0], rtol=1e-3, atol=1e-4, equal_nan=True)


def pipeline_backward(
    model: FlatModel, stages: Split, work: LocalWork, *, batched: bool = False, by_size: bool = False
) -> Backward:
    """Return the function that runs a batch forward and backward through the pipeline stages.

    With ``batched``, it takes a list of batches instead of (x, y). With ``by_size``, the micro-batches of a
    user's loss are weighted by their sizes, as in runs of earlier releases.
    """
    loss = work.loss
    is_divided = stages.plan.options.microbatches > 1
    # The leading arguments of each backward function. ``smallest`` is the fewest rows of a micro-batch.
    given = model, stages, loss, work.steps.smallest
    if is_divided and isinstance(loss, CustomLoss) and not by_size:
        return partial(_backward_custom_batches if batched else _backward_custom, *given)
    check = OwnLossCheck(model, stages, loss) if is_divided and isinstance(loss, OwnLoss) else None
    return partial(_backward_batches, *given, check) if batched else partial(_backward, *given)


def _microbatches(stages: Split, rows: int, smallest: int) -> int:
    return max(1, min(stages.plan.options.microbatches, rows // smallest))


def _backward_custom(
    model: FlatModel, stages: Split, loss: Loss, smallest: int, x: Tensor, y: Tensor
) -> Tensor:
    """Like :func:`_backward`, for a user's loss, in which a sample's weight may depend on the batch."""
    count = _microbatches(stages, len(y), smallest)
    sizes, calls = stages.plan.capture.divide((cast_input(model.module, x),), count)
    with model.casting():
        total = stages.backward_divided(
            calls, sizes, y, lambda outputs, targets: batch_loss(loss, logits_of(outputs).float(), targets)
        )
    return total if total.is_cpu else total.to(model.device)


def _backward_custom_batches(
    model: FlatModel, stages: Split, loss: Loss, smallest: int, batches: Sequence[Batch]
) -> Tensor:
    """Like :func:`_backward_custom`, for a batch of any form."""
    (batch,) = batches  # Several stages exclude training.accumulate.
    parts = batch.split(_microbatches(stages, batch.rows, smallest))
    calls = [model.arguments(part.inputs, part.targets) for part in parts]
    with model.casting():
        total = stages.backward_divided(
            calls, [part.rows for part in parts], batch.targets, partial(mean_loss, model.call, loss)
        )
    return total if total.is_cpu else total.to(model.device)


def _backward_batches(
    model: FlatModel,
    stages: Split,
    loss: Loss,
    smallest: int,
    check: OwnLossCheck | None,
    batches: Sequence[Batch],
) -> Tensor:
    """Like :func:`_backward`, for batches of any form and for a model's own loss."""
    parts = [part for batch in batches for part in batch.split(_microbatches(stages, batch.rows, smallest))]
    if check is not None and len(parts) > 1:
        check(batches[0], parts)
    shares = loss_shares(model.call, loss, parts) if check is None else check.shares(parts)
    counted = [(part, share) for part, share in zip(parts, shares, strict=True) if share]
    if not counted:
        return torch.zeros((), dtype=torch.float32, device=model.device)
    calls = [model.arguments(part.inputs, part.targets) for part, _ in counted]
    targets = [None if part.targets is None else part.targets.to(stages.loss_device) for part, _ in counted]
    with model.casting():
        total = stages.step(
            calls,
            lambda returned, number: (
                mean_loss(model.call, loss, returned, targets[number]) * counted[number][1]
            ),
        )
    return total if total.is_cpu else total.to(model.device)


def _backward(model: FlatModel, stages: Split, loss: Loss, smallest: int, x: Tensor, y: Tensor) -> Tensor:
    """Accumulate the gradients of a batch over its micro-batches, and return the loss of the whole batch."""
    count = _microbatches(stages, len(y), smallest)
    y = y.to(stages.loss_device)
    targets = torch.tensor_split(y, count)
    weight = batch_weight(loss, y)
    with model.casting():
        total = stages.accumulate(
            cast_input(model.module, x),
            count,
            lambda outputs, number: (
                loss.per_sample(logits_of(outputs).float(), targets[number]).sum() / weight
            ),
        )
    return total if total.is_cpu else total.to(model.device)  # a scalar on the host works with any device


def require_same_rows(parties: Parties, party: Transport) -> None:
    """Raise DataError if the ranks of one party have different data. All of them must call this."""
    store = parties.store
    if store.on_demand:
        example = store.example()
        tensors = [] if example is None else list(example.tensors())
    else:
        tensors = [store.x, store.y]
    numbers = [*store.party_ids, store.counts.sum()]
    are_equal = _close_sums if gate_of(party) is None else _equal_in_private
    if not are_equal(numbers, tensors, party):
        raise DataError(
            "the ranks of one party (parallel.party_ranks) have different data: give them the same"
        )


def _close_sums(numbers: Sequence[int], tensors: Sequence[Tensor], party: Transport) -> bool:
    checksums = np.array([*numbers, *(float(t.double().sum()) for t in tensors)], float)
    low, high = checksums.copy(), checksums
    party.allreduce(low, "min")
    party.allreduce(high, "max")
    return bool(np.allclose(low, high, rtol=1e-6, equal_nan=True))


def _equal_in_private(numbers: Sequence[int], tensors: Sequence[Tensor], party: Transport) -> bool:
    """Compare hashes of all rows, since ranks of different sites must not learn each other's sums."""
    digest = sha256(np.array(numbers, np.int64).data)
    for tensor in tensors:
        digest.update(as_bytes(tensor).cpu().numpy().data)
    if not all(allgather_json(party, can_compare())):
        return len(set(allgather_bytes(party, digest.digest()))) == 1
    from hpc_fl.privacy.equality import first_equal

    places = first_equal(party, [digest.digest()])
    return all(place == places[0] for place in places)
