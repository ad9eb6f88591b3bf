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
from hpc_fl.assemble.parts import make_decentralised, make_strategy, no_rows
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
from hpc_fl.strategies.streams import Fragment, Streams, cut
from hpc_fl.telemetry.units import format_bytes
from hpc_fl.training.cocoa import Cocoa
from hpc_fl.training.ensemble import EnsembleEvaluator
from hpc_fl.training.evaluate import ConsensusEvaluator, Evaluator
from hpc_fl.training.executor import LocalBuffers
from hpc_fl.training.losses import LOSSES
from hpc_fl.training.measure import Measure
from hpc_fl.training.whole_gradient import WholeGradients, standing

E = TypeVar("E", bound=Evaluator)


def make_rounds(site: RunContext) -> Rounds:
    """Build the rounds of the configured mode. Every rank must call this.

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


def _common_arguments(site: RunContext) -> dict[str, Any]:
    """Return the arguments of :class:`Rounds`."""
    return {
        "model": site.model,
        "hosted": site.parties.store.party_ids,
        "cohort": site.cohort,
        "executor": site.executor,
        "buffers": site.buffers,
        "spans": site.spans,
    }


def _global_model(site: RunContext, strategy: Strategy) -> GlobalModelRounds:
    config, model, parties = site.config, site.model, site.parties
    exchange = make_exchange(site.exchange_context(), strategy)
    scheduler, cohort, executor = make_scheduler(
        site.executors, site.cohort, site.executor, model, site.work, site.buffers
    )
    arguments = _common_arguments(site) | {"cohort": cohort, "executor": executor}
    if isinstance(exchange, PayloadExchange) and isinstance(exchange.encoders["update"], PersonalSparsifier):
        arguments["local_models"] = exchange.encoders["update"]
    if strategy.whole_gradient:
        work = standing(site.work)
        # Separate buffers, so that the extra pass does not change those of the parties.
        extra_pass = make_executor(site.executors, model, work, LocalBuffers(model))
        arguments["full_gradients"] = WholeGradients(extra_pass, work, parties.sizes)
    first, within = (
        (config.cohort.first, config.cohort.within) if config.mode is Mode.DEADLINE else (None, None)
    )
    measure = Measure(model, site.work.loss, site.transport, site.ledger)
    return GlobalModelRounds(
        samples=parties.sizes,
        work=site.work,
        deadline=RoundDeadline(site.transport, first=first, within=within, seed=config.seed),
        strategy=strategy,
        exchange=exchange,
        evaluator=_global_evaluator(site, strategy),
        scheduler=scheduler,
        selection=make_selection(config, strategy, parties, model, site.buffers, measure),
        callbacks=CallbackGroup(_model_callbacks(site, strategy)),
        # The dual methods scale by the cohort's share themselves.
        additive=isinstance(site.executor, Cocoa) or (scheduler.additive and not isinstance(strategy, Dual)),
        tokens=_tokens_per_sample(strategy, parties.dataset),
        **arguments,
    )


def _model_callbacks(site: RunContext, strategy: Strategy) -> Iterator[Callback]:
    """Yield the callbacks that act on the global model, in the order in which they act."""
    config, model = site.config, site.model
    if isinstance(strategy, Distil):
        yield make_distillation(
            strategy, model, site.work, site.parties, site.transport, site.ledger, site.spans
        )
    if config.training.prune is not None:
        yield make_pruning(config.training.prune, model, stale_starts=config.mode.trains_in_background)
    if isinstance(site.executor, Cocoa):
        yield DualityGap(site.executor)


def _gossip(site: RunContext) -> GossipRounds:
    assert site.schedule is not None
    strategy, context = make_decentralised(site.config), site.exchange_context()
    consensus = RobustConsensusEvaluator if is_robust(site.config) else ConsensusEvaluator
    return GossipRounds(
        samples=site.parties.sizes,
        work=site.work,
        strategy=strategy,
        exchange=make_gossip_exchange(context, strategy, site.schedule),
        evaluator=_evaluator(consensus, site, parties=site.config.parties),
        transforms=make_transforms(context, site.model.shared_segments),
        **_common_arguments(site),
    )


def _streaming(site: RunContext, strategy: DiLoCo) -> StreamingRounds:
    model, steps = site.model, site.work.steps.steps
    if model.n != model.shared:
        raise ConfigError(
            "strategy.fragments, strategy.delay: the model has averaged buffers (BatchNorm) or personal "
            "parameters, which belong to no fragment: use 1 and 0, or GroupNorm"
        )
    assert steps is not None
    fragments = [
        Fragment(slice(part[0].start, part[-1].stop), make_exchange(site.exchange_context(), strategy, part))
        for part in cut(model.shared_segments, strategy.fragments)
    ]
    local = site.config.exchange.error_feedback.local
    return StreamingRounds(
        transport=site.transport,
        samples=site.parties.sizes,
        work=site.work,
        streams=Streams(strategy, steps, model.values.clone(), fragments, local=local),
        evaluator=_evaluator(Evaluator, site),
        ledger=site.ledger,
        last=site.config.rounds,
        tokens=_tokens_per_sample(strategy, site.parties.dataset),
        **_common_arguments(site),
    )


def _tokens_per_sample(strategy: Strategy, dataset: data.Dataset) -> int:
    """Return the number of tokens in a sample if the strategy weights parties by tokens, and 1 otherwise."""
    if getattr(strategy, "weighting", None) != "tokens":
        return 1
    shape = no_rows(dataset)[1].shape[1:]
    if dataset.classes is None or not shape:
        raise ConfigError(
            f"strategy.weighting: got 'tokens', which {dataset.name} does not have; expected samples or equal"
        )
    return prod(shape)


def _evaluator(kind: type[E], site: RunContext, **options: Any) -> E:
    config, parties = site.config, site.parties
    loss = getattr(site.work.loss, "plain", site.work.loss)
    options |= {
        "spread": config.evaluate.parties and parties.judged.whole,
        "fits": config.training.batch_size or 1,
    }
    return kind(
        site.model, loss, parties.test, parties.judged, site.buffers, site.transport, site.ledger, **options
    )


def _global_evaluator(site: RunContext, strategy: Strategy) -> Evaluator:
    targets = targets_of(site.parties.recipe, site.work.loss)
    if not isinstance(strategy, Ensemble):
        return _evaluator(Evaluator, site, targets=targets)
    if site.parties.test is None:
        raise ConfigError(
            "strategy: ensemble is measured on held-out samples that all ranks have: set data.test"
        )
    if strategy.combine == "vote" and site.work.loss is not LOSSES["cross_entropy"]:
        raise ConfigError(
            "strategy.combine: got 'vote', which needs cross-entropy over classes; expected mean"
        )
    ranks, memory = site.world.local_size, os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    needed = 4 * site.model.n * site.config.parties * ranks
    if needed > memory:
        raise ConfigError(
            f"strategy: ensemble has {site.config.parties} models on each rank, {format_bytes(needed)} for "
            f"{ranks} ranks on a machine with {format_bytes(memory)}: take fewer parties, or strategy: distil"
        )
    placement = site.parties.placement
    return _evaluator(EnsembleEvaluator, site, placement=placement, combine=strategy.combine, targets=targets)
