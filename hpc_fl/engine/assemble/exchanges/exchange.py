"""Builds the exchange of a run that has a global model, by its collective."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import UPDATES
from hpc_fl.config import Config
from hpc_fl.core.flat import STATISTICS
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.engine.addons.loader import IMPORTING
from hpc_fl.engine.assemble.context import ExchangeContext, first_not_none
from hpc_fl.engine.assemble.exchanges.dense import make_dense_exchange
from hpc_fl.engine.assemble.exchanges.transforms import make_transforms
from hpc_fl.engine.plan.paired import damping_of
from hpc_fl.exchange import Exchange
from hpc_fl.exchange.exact_rows import ExactRows
from hpc_fl.strategies.delay import momentum_of


def make_exchange(context: ExchangeContext) -> Exchange:
    """Build the planned exchange, with its buffers on the model's devices. Every rank must call it.

    Raises:
        ConfigError: If the configured components do not fit the model or need a missing package.
    """
    context = replace(context, transport=declare(context.transport, UPDATES))
    config = context.config
    algorithm = context.algorithm
    model = context.model

    # The strategy names the buffers that are sent. Each is laid out like the covered parameters.
    parameters = context.segments
    start, stop = (parameters[0].start, parameters[-1].stop) if context.fragment else (0, model.shared)
    layouts = dict.fromkeys(algorithm.strategy.travels, model.layout[start:stop])
    if model.buffer_segments:
        layouts[STATISTICS] = model.layout[model.trainable :]

    # Collect the arguments that every kind of exchange takes.
    exact = ExactRows.of(parameters, algorithm.strategy.travels, algorithm.exact, algorithm.padding)
    layouts = exact.layouts(layouts)
    lengths = {name: layout.n for name, layout in layouts.items()}
    options: dict[str, Any] = {
        "lengths": lengths,
        "layouts": layouts,
        "device": model.device,
        "spans": context.spans,
        "sparse": algorithm.declared.selects,
        "exact_rows": exact,
    }
    if context.is_lean:  # The working model's own memory serves as the send buffer.
        options["memory"] = model.values_with_room()
    if algorithm.tracked:  # The parties must learn what the server has really applied of these buffers.
        codec = algorithm.inspect_codec(parameters, config.seed)
        damping = damping_of(config, codec, parameters, context.transport.size)
        options["tracked"] = algorithm.tracked
        options["damping"] = dict.fromkeys(algorithm.paired if damping < 1 else (), damping)
    if config.exchange.secure is None and config.exchange.delay_compensation is not False:
        options |= _delay_compensation(context)
    if algorithm.exact:
        options["undelayed"] = exact.hidden
        if algorithm.exact >= {segment.name for segment in model.shared_segments}:
            options["lookahead"] = 0.0  # Nothing is delayed, so every strategy takes its dense step.
    if config.attack is not None and config.attack.name == "nan" and not model.shared:
        # Without shared parameters there is no update in which the attack could put its NaN.
        options["failing"] = config.attack.parties

    # Choose the builder by the collective. Noise and secure aggregation have exchanges of their own.
    plain = partial(_builder(config), context)
    of_feature = first_not_none(
        feature.make_exchange(context, options, plain) for feature in context.features
    )
    if of_feature is not None:
        return of_feature
    assert config.exchange.secure is None
    assert config.exchange.noise is None
    return plain(options | {"transforms": make_transforms(context)})


def _builder(config: Config) -> Callable[[ExchangeContext, dict[str, Any]], Exchange]:
    if config.exchange.carrier == "dense" and not config.comm.servers:
        return make_dense_exchange
    with IMPORTING:
        from hpc_fl.engine.assemble.exchanges.compressed import make_payload_exchange, make_reduced_exchange
    gathers = config.exchange.carrier == "allgather" and not config.comm.servers
    return make_payload_exchange if gathers else make_reduced_exchange


def _delay_compensation(context: ExchangeContext) -> dict[str, Any]:
    """Return the arguments with which an :class:`Exchange` compensates the delay of error feedback."""
    algorithm = context.algorithm
    strategy = algorithm.strategy

    def warn(text: str) -> None:
        if context.transport.rank == 0:
            print_and_log(__name__, logging.WARNING, f"warning: {text}")

    # A guard shrinks the residuals, but paired buffers rely on every residual being sent in full.
    guard = None if algorithm.paired else algorithm.delay.guard(momentum_of(strategy), warn)
    if guard:
        guard.is_bounded = algorithm.is_adaptive
    lookahead = algorithm.delay.extrapolation(strategy, local_is_adaptive=algorithm.is_adaptive)
    if algorithm.bounds_extrapolation:
        lookahead = min(lookahead, strategy.longest_lookahead())
    return {"lookahead": lookahead, "guard": guard}
