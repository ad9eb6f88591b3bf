"""Decides how a run makes up for the delay of error feedback, and warns where that is not enough."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from math import inf, isinf
from typing import Any, Final

from hpc_fl.compression.specs import is_coarse
from hpc_fl.config import Config
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.engine.assemble.exchanges.exchange_context import ExchangeContext
from hpc_fl.exchange.oscillation import OscillationGuard
from hpc_fl.strategies import Strategy
from hpc_fl.strategies.delay import has_momentum, lookahead_of

_REMEDY: Final = "exchange.codec='{name: qsgd, width: 4, rounding: nearest}'"

# The rest are results of `hpc-fl bench compression`, by strategy and local optimiser. Every local optimiser
# but SGD counts as Adam.
_LOSE_WITH_SIGNS: Final = {
    ("fedadagrad", "SGD"),
    ("fedadagrad", "Adam"),
    ("scaffold", "Adam"),
    ("feddyn", "SGD"),
}
_MEASURED_RATIO: Final = 0.01
_HARMLESS_RATIO: Final = 0.05
"""From this ratio on, an element waits too briefly for the results at 1% to apply."""
_USUAL_TOP_K_ROUNDS: Final = {"SGD": 60, "Adam": 480}
_TOP_K_ROUNDS: Final[Mapping[tuple[str, str], float]] = {
    **dict.fromkeys([("easgd", "SGD"), ("easgd", "Adam"), ("feddyn", "Adam")], 0),
    **dict.fromkeys([("fedavgm", "SGD"), ("diloco", "SGD"), ("fedsgd", "SGD")], 120),
    **{(name, "SGD"): 480 for name in ("fedadam", "fedyogi")},
    **{(name, "SGD"): inf for name in ("fedadagrad", "scaffold", "feddyn", "admm")},
    **{(name, "Adam"): inf for name in ("diloco", "fedadagrad", "scaffold", "admm")},
}
"""The fewest rounds after which top-k 1% was within 3 points of dense, or infinity if none is known."""


def codec_is_idle(config: Config, ranks: int) -> bool:
    """Return whether the codec would only encode the sums between ranks, and there is a single rank."""
    return ranks == 1 and config.exchange.carrier not in ("dense", "allgather", "gossip", "vote")


def is_delayed(config: Config, ranks: int) -> bool:
    """Return whether error feedback holds back a large part of each update to a global model."""
    section = config.exchange
    holds_back = is_coarse(section.codec) and bool(section.keeps)
    return holds_back and section.topology is None and not codec_is_idle(config, ranks)


def compensation_options(context: ExchangeContext, strategy: Strategy, *, tracked: bool) -> dict[str, Any]:
    """Return the arguments of an :class:`Exchange` with which it compensates the delay.

    With ``tracked`` buffers, the parties' state relies on every residual being sent in full.
    """
    config, transport = context.config, context.transport
    if config.exchange.delay_compensation is False or not is_delayed(config, transport.size):
        return {}

    def warn() -> None:
        if transport.rank == 0:
            print_and_log(
                __name__,
                logging.WARNING,
                f"warning: the updates grow, as when {config.strategy.name}'s momentum and error feedback "
                "oscillate. The residuals are now halved in each round, which can cost accuracy. "
                f"{_REMEDY} needs no such damping.",
            )

    is_bounded = config.exchange.codec.name == "onebit" and config.training.optimizer.name != "SGD"
    guard = OscillationGuard(warn, sparse=config.exchange.codec.spec.selects)
    return {
        "lookahead": lookahead_of(strategy, is_bounded=is_bounded),
        "guard": guard if has_momentum(strategy) and not tracked else None,
    }


def accuracy_warnings(config: Config, ranks: int) -> Iterator[str]:
    """Yield a warning for the kinds of run that lose over 3 points in ``hpc-fl bench compression``."""
    codec = config.exchange.codec
    if not is_delayed(config, ranks) or codec.own_elements:
        return
    local = "SGD" if config.training.optimizer.name == "SGD" else "Adam"
    kind = config.strategy.name, local
    run = f"{config.strategy.name} with local {config.training.optimizer.name}"
    if codec.name == "onebit" and kind in _LOSE_WITH_SIGNS:
        yield f"warning: exchange.codec: onebit cost {run} over 3 points in our benchmark. Use {_REMEDY}."
    ratio = codec.options().get("ratio") if codec.name == "topk" else None
    if ratio is not None and ratio < _HARMLESS_RATIO:
        needed = _TOP_K_ROUNDS.get(kind, _USUAL_TOP_K_ROUNDS[local]) * _MEASURED_RATIO / ratio
        if config.rounds < needed - 0.5:
            better = _REMEDY if kind in _LOSE_WITH_SIGNS else "exchange.codec=onebit"
            yield (
                f"warning: exchange.codec: topk sends an average element only every {1 / ratio:.0f} rounds, "
                f"and this run has {config.rounds}. That cost {run} over 3 points in our benchmark. Use "
                f"{better}" + ("." if isinf(needed) else f", or train at least {needed:.0f} rounds.")
            )
