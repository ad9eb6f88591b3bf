"""Builds the rounds of a run's mode. This is where the run's context is taken apart for the builders."""

from __future__ import annotations

import os
from collections.abc import Iterator
from math import prod
from typing import Any, TypeVar

from hpc_fl import data
from hpc_fl.assemble.aggregation import is_robust
from hpc_fl.assemble.callbacks import make_distillation, make_pruning
from hpc_fl.assemble.context import RunContext
from hpc_fl.assemble.exchange import make_exchange
from hpc_fl.assemble.executor import make_executor
from hpc_fl.assemble.gossip import make_gossip_exchange
from hpc_fl.assemble.parts import empty_batch, make_decentralised, make_strategy
from hpc_fl.assemble.scheduler import make_scheduler
from hpc_fl.assemble.selection import make_selection
from hpc_fl.assemble.transforms import make_transforms
from hpc_fl.assemble.vertical import make_vertical
from hpc_fl.assemble.work import targets_of
from hpc_fl.config.modes import Mode
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import PayloadExchange
from hpc_fl.exchange.personal_sparsity import PersonalSparsifier
from hpc_fl.robust.consensus import RobustConsensusEvaluator
from hpc_fl.rounds import GlobalModelRounds, GossipRounds, RoundDeadline, Rounds, StreamingRounds
from hpc_fl.rounds.callbacks.base import Callback
from hpc_fl.rounds.callbacks.duality_gap import DualityGap
from hpc_fl.rounds.callbacks.group import CallbackGroup
from hpc_fl.strategies import DiLoCo, Distil, Ensemble, Strategy
from hpc_fl.strategies.dual import Dual
from hpc_fl.strategies.streams import Fragment, Streams, split_into_fragments
from hpc_fl.telemetry.units import format_bytes
from hpc_fl.training.cocoa import Cocoa
from hpc_fl.training.ensemble import EnsembleEvaluator
from hpc_fl.training.evaluate import ConsensusEvaluator, Evaluator
from hpc_fl.training.executor import LocalBuffers
from hpc_fl.training.losses import LOSSES
from hpc_fl.training.measure import Measure
from hpc_fl.training.whole_gradient import WholeGradients, frozen_epoch

E = TypeVar("E", bound=Evaluator)


def make_rounds(site: RunContext) -> Rounds:
    """Build the rounds of the configured mode. Every rank must call this.

    Args:
        site: The run's context on this rank, from :func:`make_context`.

    Returns:
        The rounds of a global model, or of a gossip, streaming or vertical run.

    Raises:
        ConfigError: If the configuration does not fit the model, the data or the ranks.
    """
    if site.config.mode is Mode.VERTICAL:
        return make_vertical(site, _common_arguments(site))
    if site.config.mode is Mode.GOSSIP:
        return _gossip(site)
    strategy = make_strategy(site.config)
    # A user's subclass of DiLoCo can stream too, which the configuration cannot know.
    if isinstance(strategy, DiLoCo) and (strategy.fragments > 1 or strategy.delay):
        return _streaming(site, strategy)
    return _global_model(site, strategy)


def _common_arguments(context: RunContext) -> dict[str, Any]:
    """Return the arguments of :class:`Rounds`."""
    return {
        "model": context.model,
        "hosted": context.parties.store.party_ids,
        "cohort": context.cohort,
        "executor": context.executor,
        "buffers": context.buffers,
        "spans": context.spans,
    }


def _global_model(context: RunContext, strategy: Strategy) -> GlobalModelRounds:
    config, model, parties = context.config, context.model, context.parties
    exchange = make_exchange(context.exchange_context(), strategy)
    scheduler, cohort, executor = make_scheduler(
        context.executors, context.cohort, context.executor, model, context.work, context.buffers
    )
    arguments = _common_arguments(context) | {"cohort": cohort, "executor": executor}
    if isinstance(exchange, PayloadExchange) and isinstance(exchange.encoders["update"], PersonalSparsifier):
        arguments["local_models"] = exchange.encoders["update"]
    if strategy.whole_gradient:
        work = frozen_epoch(context.work)
        # Separate buffers, so that the extra pass does not change those of the parties.
        extra_pass = make_executor(context.executors, model, work, LocalBuffers(model))
        arguments["full_gradients"] = WholeGradients(extra_pass, work, parties.sizes)
    first, within = (
        (config.cohort.first, config.cohort.within) if config.mode is Mode.DEADLINE else (None, None)
    )
    measure = Measure(model, context.work.loss, context.transport, context.ledger)
    return GlobalModelRounds(
        samples=parties.sizes,
        work=context.work,
        deadline=RoundDeadline(context.transport, first=first, within=within, seed=config.seed),
        strategy=strategy,
        exchange=exchange,
        evaluator=_global_evaluator(context, strategy),
        scheduler=scheduler,
        selection=make_selection(config, strategy, parties, model, context.buffers, measure),
        callbacks=CallbackGroup(_model_callbacks(context, strategy)),
        # The dual methods scale by the cohort's share themselves.
        additive=isinstance(context.executor, Cocoa)
        or (scheduler.additive and not isinstance(strategy, Dual)),
        tokens=_tokens_per_sample(strategy, parties.dataset),
        **arguments,
    )


def _model_callbacks(context: RunContext, strategy: Strategy) -> Iterator[Callback]:
    """Yield the callbacks that act on the global model, in the order in which they act."""
    config, model = context.config, context.model
    if isinstance(strategy, Distil):
        yield make_distillation(
            strategy, model, context.work, context.parties, context.transport, context.ledger, context.spans
        )
    if config.training.prune is not None:
        yield make_pruning(config.training.prune, model, stale_starts=config.mode.trains_in_background)
    if isinstance(context.executor, Cocoa):
        yield DualityGap(context.executor)


def _gossip(context: RunContext) -> GossipRounds:
    assert context.schedule is not None
    strategy, exchange_context = make_decentralised(context.config), context.exchange_context()
    consensus = RobustConsensusEvaluator if is_robust(context.config) else ConsensusEvaluator
    return GossipRounds(
        samples=context.parties.sizes,
        work=context.work,
        strategy=strategy,
        exchange=make_gossip_exchange(exchange_context, strategy, context.schedule),
        evaluator=_evaluator(consensus, context, parties=context.config.parties),
        transforms=make_transforms(exchange_context, context.model.shared_segments),
        **_common_arguments(context),
    )


def _streaming(context: RunContext, strategy: DiLoCo) -> StreamingRounds:
    model, steps = context.model, context.work.steps.steps
    if model.n != model.shared:
        raise ConfigError(
            "strategy.fragments, strategy.delay: the model has averaged buffers (BatchNorm) or personal "
            "parameters, which belong to no fragment: use 1 and 0, or GroupNorm"
        )
    assert steps is not None
    fragments = [
        Fragment(
            slice(part[0].start, part[-1].stop), make_exchange(context.exchange_context(), strategy, part)
        )
        for part in split_into_fragments(model.shared_segments, strategy.fragments)
    ]
    local = context.config.exchange.error_feedback.local
    return StreamingRounds(
        transport=context.transport,
        samples=context.parties.sizes,
        work=context.work,
        streams=Streams(strategy, steps, model.values.clone(), fragments, local=local),
        evaluator=_evaluator(Evaluator, context),
        ledger=context.ledger,
        last=context.config.rounds,
        tokens=_tokens_per_sample(strategy, context.parties.dataset),
        **_common_arguments(context),
    )


def _tokens_per_sample(strategy: Strategy, dataset: data.Dataset) -> int:
    """Return the number of tokens in a sample if the strategy weights parties by tokens, and 1 otherwise."""
    if getattr(strategy, "weighting", None) != "tokens":
        return 1
    shape = empty_batch(dataset)[1].shape[1:]
    if dataset.classes is None or not shape:
        raise ConfigError(
            f"strategy.weighting: got 'tokens', which {dataset.name} does not have; expected samples or equal"
        )
    return prod(shape)


def _evaluator(kind: type[E], context: RunContext, **options: Any) -> E:
    config, parties = context.config, context.parties
    loss = getattr(context.work.loss, "plain", context.work.loss)
    options |= {
        "spread": config.evaluate.parties and parties.judged.whole,
        "fits": config.training.batch_size or 1,
    }
    return kind(
        context.model,
        loss,
        parties.test,
        parties.judged,
        context.buffers,
        context.transport,
        context.ledger,
        **options,
    )


def _global_evaluator(context: RunContext, strategy: Strategy) -> Evaluator:
    targets = targets_of(context.parties.recipe, context.work.loss)
    if not isinstance(strategy, Ensemble):
        return _evaluator(Evaluator, context, targets=targets)
    if context.parties.test is None:
        raise ConfigError(
            "strategy: ensemble is measured on held-out samples that all ranks have: set data.test"
        )
    loss = getattr(context.work.loss, "plain", context.work.loss)
    if strategy.combine == "vote" and loss is not LOSSES["cross_entropy"]:
        raise ConfigError(
            "strategy.combine: got 'vote', which needs cross-entropy over classes; expected mean"
        )
    ranks, memory = context.world.local_size, os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    needed = 4 * context.model.n * context.config.parties * ranks
    if needed > memory:
        raise ConfigError(
            f"strategy: ensemble has {context.config.parties} models on each rank, {format_bytes(needed)} "
            f"for {ranks} ranks on a machine with {format_bytes(memory)}: take fewer parties, or strategy: "
            "distil"
        )
    placement = context.parties.placement
    return _evaluator(
        EnsembleEvaluator, context, placement=placement, combine=strategy.combine, targets=targets
    )
