"""Builds the rounds of a run's mode."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final, cast

import torch

from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import SELECTION_SCORES
from hpc_fl.config.accept import UNTRAINED_LAYERS, how_to_accept
from hpc_fl.config.modes import Mode
from hpc_fl.core.generators import seeded_numpy
from hpc_fl.core.rng import key
from hpc_fl.engine.addons import compression_addon
from hpc_fl.engine.addons.loader import IMPORTING
from hpc_fl.engine.assemble.callbacks import make_distillation, make_pruning
from hpc_fl.engine.assemble.context import ExchangeContext, RunContext, as_trial, first_not_none
from hpc_fl.engine.assemble.data.resume import allows_absent_sites
from hpc_fl.engine.assemble.exchanges.exchange import make_exchange
from hpc_fl.engine.assemble.party_weights import weighting_arguments
from hpc_fl.engine.assemble.scheduler import make_scheduler
from hpc_fl.engine.assemble.selection import make_selection
from hpc_fl.engine.assemble.training.evaluation import (
    evaluation_batch,
    make_evaluator,
    make_global_evaluator,
    make_metrics,
)
from hpc_fl.engine.assemble.training.executor import make_executor
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.callbacks.codec_noise import CodecNoise
from hpc_fl.engine.callbacks.duality_gap import DualityGap
from hpc_fl.engine.callbacks.evaluation_function import EvaluationRounds
from hpc_fl.engine.callbacks.freezing import FrozenLayers, UnfrozenLayers
from hpc_fl.engine.callbacks.group import CallbackGroup
from hpc_fl.engine.callbacks.messages import ServerMessages
from hpc_fl.engine.callbacks.state_restart import StateRestart
from hpc_fl.engine.plan.components import make_strategy
from hpc_fl.engine.plan.data.data_privacy import is_private
from hpc_fl.engine.plan.models import lean
from hpc_fl.engine.rounds import GlobalModelRounds, RoundDeadline, Rounds, StreamingRounds
from hpc_fl.engine.rounds.visits import Visits
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.exchange import Exchange
from hpc_fl.privacy.opened import OpenedSums
from hpc_fl.strategies import DiLoCo, Distil, Strategy
from hpc_fl.strategies.dual import Dual
from hpc_fl.strategies.streams import Fragment, Streams, split_into_fragments
from hpc_fl.training.context import Round, with_round
from hpc_fl.training.evaluation.evaluate import Evaluator
from hpc_fl.training.evaluation.measure import Measure
from hpc_fl.training.evaluation.user_metrics import Metric, UserMetrics
from hpc_fl.training.executor import LocalBuffers
from hpc_fl.training.executors.cocoa import Cocoa
from hpc_fl.training.executors.loop import LoopExecutor
from hpc_fl.training.executors.whole_gradient import WholeGradients, frozen_epoch
from hpc_fl.training.objectives.objective import reads_batches
from hpc_fl.training.seeding import Stream

_GUARDED_GROWTH: Final = 4.0
"""Starting ahead ends the oscillations that hardly grow, so the guard waits for a run that diverges."""


def make_rounds(context: RunContext, metrics: Mapping[str, Metric] | None = None) -> Rounds:
    """Build the rounds of the configured mode. Every rank must call this.

    Args:
        context: The run's context on this rank, from :func:`assemble_run`.
        metrics: Evaluation metrics by name, besides those of ``evaluate.metrics``.

    Returns:
        The rounds of a global model, or of a gossip, streaming or vertical run.

    Raises:
        ConfigError: If the configuration does not fit the model, the data or the ranks.
    """
    rounds = _of_mode(context, make_metrics(context, metrics))

    # Declare the state that parties will carry. The accountant must know it before the first round.
    context.parties.register_state(rounds.registry)
    if context.config.keeps_optimizer:
        rounds.registry.expect_party_state("optimizer")
    if context.config.training.local is not None:  # The function may keep state that no registry sees.
        rounds.registry.expect_party_state("function")
    if context.config.exchange.compresses and context.config.exchange.keeps is not False:
        rounds.registry.expect_party_state("exchange")

    # Add the callbacks that act inside a round.
    if context.server is not None:
        server = ServerMessages(context.server, context, rounds.params)
        rounds.callbacks = CallbackGroup([server, *rounds.callbacks.members])
    for feature in context.features:
        feature.extend_rounds(context, rounds)
    # This is the noise that the codec causes, and not that of differential privacy.
    has_noise = isinstance(rounds, GlobalModelRounds) and _measures_noise(context)
    if context.scorer is not None:  # With the user's evaluation function, that noise is not measured.
        counter = EvaluationRounds(context.scorer.function, skips_noise=has_noise)
        rounds.callbacks = CallbackGroup([*rounds.callbacks.members, counter])
    elif has_noise:
        assert isinstance(rounds, GlobalModelRounds)
        noise = CodecNoise(
            evaluator=rounds.evaluator,
            exact=rounds.exchange.exact_rows.ranges,
            warmup=context.config.exchange.warmup,
            rounds=context.config.rounds,
            warn=rounds.warnings.append,
            keeps_working_model=rounds.is_lean,
        )
        rounds.callbacks = CallbackGroup([*rounds.callbacks.members, noise])
    rounds.callbacks = CallbackGroup([*rounds.callbacks.members, *_freezing_callbacks(context, rounds)])
    return rounds


def _freezing_callbacks(context: RunContext, rounds: Rounds) -> list[Callback]:
    """Return the callbacks that follow the freezing and unfreezing of layers. Every rank must call this."""
    if context.config.mode is Mode.VERTICAL:  # Its parties step their own layers, and exchange none.
        return []

    def refuse(text: str) -> None:
        raise ModelError(f"{text} {how_to_accept(UNTRAINED_LAYERS, context.config.accept)}")

    report = rounds.warnings.append if UNTRAINED_LAYERS in context.executors.accepted else refuse
    unfrozen = UnfrozenLayers(context.model, context.buffers.unfrozen, report)
    # Sites do not tell each other what their callbacks do.
    if not isinstance(rounds, GlobalModelRounds) or context.config.data.local:
        return [unfrozen]
    # Whether a layer gets the noise must not depend on what the parties have done to it.
    if context.config.exchange.noise is not None:
        return [unfrozen]
    # Runs without a callback are spared a message in each round.
    if not allgather_integers(context.transport, int(context.own_callbacks)).any():
        return [unfrozen]
    return [unfrozen, FrozenLayers(context.model, context.transport)]


def _measures_noise(context: RunContext) -> bool:
    """Return whether a run with a global model measures the noise of rotated 1-bit."""
    config = context.config
    obstacles = (
        context.algorithm.is_codec_idle,
        is_private(config) or config.exchange.secure is not None or config.data.local,
        config.mode.trains_in_background,  # That thread draws from the generators meanwhile.
        context.party is not None,  # A rank that failed would leave the other ranks of its party waiting.
        context.model.shared != context.model.trainable,  # The global model lacks the personal parameters.
    )
    return config.evaluate.codec_noise and context.algorithm.codec.rotates and not any(obstacles)


def _of_mode(context: RunContext, measured: UserMetrics | None) -> Rounds:
    if context.config.mode is Mode.VERTICAL:
        with IMPORTING:
            from hpc_fl.engine.assemble.vertical import make_vertical
        return make_vertical(context, common_arguments(context, measured))
    if rounds := first_not_none(feature.make_rounds(context, measured) for feature in context.features):
        return rounds
    strategy = make_strategy(context.config)  # A new instance, on which the set-up has left no state.
    if context.algorithm.streams:
        return _streaming(context, cast(DiLoCo, strategy), measured)
    return _global_model(context, strategy, measured)


@contextmanager
def evaluator_trial(context: RunContext) -> Iterator[None]:
    """Surround the building of an evaluator, which scores the initial model and tries its metrics."""
    work = context.work
    numpy_seed = seeded_numpy(key(work.seed, Stream.EVALUATION), enabled=work.seeds_numpy)
    with as_trial(context.model, context.features), numpy_seed:
        yield


def common_arguments(context: RunContext, metrics: UserMetrics | None) -> dict[str, Any]:
    """Return the arguments of :class:`Rounds`."""
    return {
        "model": context.model,
        "hosted": context.parties.store.party_ids,
        "cohort": context.cohort,
        "executor": context.executor,
        "buffers": context.buffers,
        "spans": context.spans,
        "metrics": metrics,
        "rolls_back_on_host": lean.is_alone_on_gpu(context.model.device, len(context.parties.store)),
    }


def _global_model(context: RunContext, strategy: Strategy, metrics: UserMetrics | None) -> GlobalModelRounds:
    config = context.config
    model = context.model
    parties = context.parties

    # Build the exchange and the scheduler. A lean rank saves memory by sending from its working model.
    opened = context.make_opened_sums()
    can_send_model = context.training_placement.division is None and model.dtype == torch.float32
    is_lean = can_send_model and lean.is_lean(
        config, model.device, model.n, len(parties.store), context.transport.size, own_hooks=context.own_hooks
    )
    exchange = make_exchange(ExchangeContext(**vars(context), opened=opened, is_lean=is_lean))
    scheduler, cohort, executor = make_scheduler(
        context.executors, context.cohort, context.executor, model, context.work, context.buffers
    )

    # Collect the arguments that only some runs have.
    arguments: dict[str, Any] = common_arguments(context, metrics) | {"cohort": cohort, "executor": executor}
    arguments |= weighting_arguments(context, strategy)
    if config.exchange.own_elements and isinstance(exchange, compression_addon.PayloadExchange):
        encoder = exchange.encoders["update"]
        if isinstance(encoder, compression_addon.PersonalSparsifier):
            arguments["local_models"] = encoder
    if (division := context.training_placement.division) is not None:
        arguments["visits"] = Visits(division, model, context.buffers, context.transport)
    if context.algorithm.starts_ahead:
        arguments |= _step_ahead_arguments(context, exchange, is_lean=is_lean)
    if strategy.whole_gradient:  # The strategy needs each party's gradient over all its samples.
        if not config.calls_model:
            raise ConfigError(
                f"strategy: {config.strategy.name} with these options computes gradients itself, but a run "
                "with training.local and evaluate.function never calls the model. Use the strategy's "
                "defaults."
            )
        work = frozen_epoch(context.work)
        # Separate buffers, so that the extra pass does not change those of the parties.
        extra_buffers = LocalBuffers(model)
        extra_buffers.attributes = context.buffers.attributes  # Both passes change the one module.
        extra_pass = make_executor(replace(context.executors, function=None), model, work, extra_buffers)
        arguments["full_gradients"] = WholeGradients(extra_pass, work, parties.sizes)

    # In the other modes, the scheduler applies ``cohort.first`` and ``cohort.within``.
    has_deadline = config.mode is Mode.DEADLINE
    first = config.cohort.first if has_deadline else None
    within = config.cohort.within if has_deadline else None
    batch_size = evaluation_batch(context) if reads_batches(model, parties.store) else 1
    measure = Measure(
        model, context.work.loss, declare(context.transport, SELECTION_SCORES), context.ledger, batch_size
    )
    with evaluator_trial(context):
        evaluator = make_global_evaluator(context, strategy, metrics)
    return GlobalModelRounds(
        samples=parties.sizes,
        work=context.work,
        deadline=RoundDeadline(context.transport, first=first, within=within, seed=config.seed),
        strategy=strategy,
        exchange=exchange,
        evaluator=evaluator,
        own_test=evaluator.own_test,
        initial_scores=evaluator.initial,
        scheduler=scheduler,
        is_lean=is_lean,
        takes_weights=config.training.local is not None and context.buffers.mail.why_no_weight is None,
        selection=make_selection(
            config, strategy, parties, model, context.buffers, measure, arguments.get("amounts")
        ),
        callbacks=CallbackGroup(_model_callbacks(context, strategy, opened)),
        # The dual methods scale by the cohort's share themselves.
        additive=isinstance(context.executor, Cocoa)
        or (scheduler.additive and not isinstance(strategy, Dual)),
        **arguments,
    )


def _step_ahead_arguments(context: RunContext, exchange: Exchange, *, is_lean: bool) -> dict[str, Any]:
    """Return the arguments with which the rounds start ahead, and relax the exchange's guard (collective)."""
    in_place = is_lean and type(context.executor) is LoopExecutor
    if context.config.exchange.levels == 2:  # The ranks of a node must gather their residual equally often.
        in_place = bool(allgather_integers(exchange.transport, int(in_place)).all())
    assert isinstance(exchange, compression_addon.ReducedExchange)
    if exchange.guard is not None:
        exchange.guard.growth = _GUARDED_GROWTH
        exchange.guard.is_bounded = False
    return {
        "ahead_by": compression_addon.compressed_part(exchange.reductions["update"]),
        "shift": context.algorithm.shift,
        "starts_in_place": in_place,
    }


def _model_callbacks(context: RunContext, strategy: Strategy, opened: OpenedSums) -> Iterator[Callback]:
    """Yield the callbacks that act on the global model, in the order in which they act."""
    config = context.config
    model = context.model
    if strategy.sums_updates and allows_absent_sites(config):
        lossless = not config.exchange.compresses
        yield StateRestart(context.parties.sizes.tolist(), lossless, prints=context.transport.rank == 0)
    if strategy.is_of_family("distillation"):
        parts = context.work, context.parties, context.transport, context.ledger, context.spans
        yield make_distillation(cast(Distil, strategy), model, *parts, context.buffers.attributes)
    if config.training.prune is not None:
        yield make_pruning(config.training.prune, model, stale_starts=config.mode.trains_in_background)
    if isinstance(context.executor, Cocoa):
        yield DualityGap(context.executor, opened, context.present_parties)


def _streaming(context: RunContext, strategy: DiLoCo, metrics: UserMetrics | None) -> StreamingRounds:
    model = context.model
    steps = context.work.steps.steps
    # The configuration cannot reject this for a user's subclass of DiLoCo.
    if context.config.exchange.secure is not None and context.config.data.local:
        raise ConfigError(
            "exchange.secure: given with a strategy that streams fragments, whose rounds send each site's "
            "loss unmasked. Use fragments: 1 and delay: 0."
        )
    if model.n != model.shared:
        raise ConfigError(
            "strategy.fragments, strategy.delay: the model has averaged buffers (BatchNorm) or personal "
            "parameters, which belong to no fragment: use 1 and 0, or GroupNorm"
        )

    assert steps is not None
    fragments = [
        Fragment(
            slice(part[0].start, part[-1].stop),
            make_exchange(ExchangeContext(**vars(context), fragment=part)),
        )
        for part in split_into_fragments(model.shared_segments, strategy.fragments)
    ]
    local = context.config.exchange.error_feedback.local
    strategy = with_round(strategy, Round(lookahead=fragments[0].exchange.lookahead))
    with evaluator_trial(context):
        evaluator = make_evaluator(Evaluator, context, metrics)
    return StreamingRounds(
        transport=context.transport,
        samples=context.parties.sizes,
        work=context.work,
        streams=Streams(strategy, steps, model.values.clone(), fragments, local=local),
        evaluator=evaluator,
        initial_scores=evaluator.initial,
        ledger=context.ledger,
        last=context.config.rounds,
        **weighting_arguments(context, strategy),
        **common_arguments(context, metrics),
    )
