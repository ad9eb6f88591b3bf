"""Decides which runs use the step-ahead error feedback of :mod:`hpc_fl.strategies.step_ahead`."""

from typing import Final, cast

from hpc_fl.collectives import Compressed, DenseFirst
from hpc_fl.comm.control import allgather_integers
from hpc_fl.config import Config
from hpc_fl.config import options as o
from hpc_fl.config.compatibility.settings import restricted_settings
from hpc_fl.config.modes import Mode
from hpc_fl.engine.assemble.exchanges.delay import delay_of
from hpc_fl.engine.assemble.parts import make_strategy
from hpc_fl.exchange import Exchange, ReducedExchange
from hpc_fl.strategies import Strategy

_ALLOWED: Final = (
    o.strategies(lambda one: one.steps_ahead)
    | o.LOCAL_STEPS
    | o.WHOLE_MODEL_STEPS
    | o.UNEVEN_STEPS
    | o.HALF_PRECISION
    | o.CONCURRENT_EXECUTORS
    | o.MODEL_PARALLELISM
    | o.REPEATED_SAMPLES
    | o.DRAWN_COHORTS
    | o.SUMMED_COMPRESSION
    | o.keys("training", "accumulate autocast balance_classes keep_optimizer")
    | {"stop", "student", "evaluate.holdout", "exchange.dense.algorithm", "exchange.levels"}
)
"""The options under which training starts ahead. No privacy option is among them, because a rank's residual
holds other parties' data, and none that runs the user's code, which is promised the global model.
"""
_GUARDED_GROWTH: Final = 4.0
"""Starting ahead ends the swings that hardly grow, so the guard waits for a run that blows up."""


def may_step_ahead(config: Config, ranks: int) -> bool:
    """Return whether a run's options allow it. Under the sharded collective, it needs a rotation."""
    exchange = config.exchange
    is_rotated = exchange.carrier == "sharded" and exchange.codec.spec.rotates_by_round
    is_wanted = (is_rotated or exchange.carrier == "sparse") and exchange.delay_compensation is not False
    is_plain = is_wanted and config.mode is Mode.SYNCHRONOUS and not config.data.local
    unlisted = {one.option for one in restricted_settings(config)} - _ALLOWED
    if is_plain and unlisted == {"strategy=custom"}:
        # What the strategy inherits from a built-in one stands in a specification, and does not count.
        own = (vars(kind) for kind in type(make_strategy(config)).__mro__ if issubclass(kind, Strategy))
        unlisted = set() if next((one["steps_ahead"] for one in own if "steps_ahead" in one), 0) else unlisted
    return is_plain and not unlisted and delay_of(config, ranks).is_long


def start_ahead(config: Config, exchange: Exchange, *, own_hooks: bool) -> Compressed | None:
    """Return the reduction by whose residual a new run starts ahead, if any, and relax the exchange's guard.

    Every rank must call this. ``own_hooks`` says whether a callback of this rank sees local training, and so
    may take the global model for its start.
    """
    if not (isinstance(exchange, ReducedExchange) and may_step_ahead(config, exchange.transport.size)):
        return None
    if allgather_integers(exchange.transport, int(own_hooks)).any():
        return None
    if exchange.guard is not None:
        exchange.guard.growth, exchange.guard.is_bounded = _GUARDED_GROWTH, False
    found = exchange.reductions["update"]
    return found.at(config.exchange.warmup) if isinstance(found, DenseFirst) else cast(Compressed, found)
