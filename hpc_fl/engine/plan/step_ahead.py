"""Decides which runs use the step-ahead error feedback of :mod:`hpc_fl.strategies.step_ahead`."""

from collections.abc import Sequence
from itertools import compress
from typing import Final

from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import UPDATES
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config import options as o
from hpc_fl.config.compatibility.settings import restricted_settings
from hpc_fl.config.modes import Mode
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.callbacks.group import TRAINING_HOOKS, implemented_hooks
from hpc_fl.engine.plan.components import Components
from hpc_fl.strategies import Strategy
from hpc_fl.strategies.delay import FeedbackDelay

PLAIN_OPTIONS: Final = (
    o.strategies(lambda spec: spec.steps_ahead)
    | o.LOCAL_STEPS
    | o.WHOLE_MODEL_STEPS
    | o.UNEVEN_STEPS
    | o.HALF_PRECISION
    | o.CONCURRENT_EXECUTORS
    | o.MODEL_PARALLELISM
    | o.REPEATED_SAMPLES
    | o.DRAWN_COHORTS
    | o.SUMMED_COMPRESSION
    | o.EXACT
    | o.keys("training", "accumulate autocast balance_classes keep_optimizer")
    | {"stop", "student", "evaluate.holdout", "exchange.dense.algorithm", "exchange.levels"}
)
"""The options under which training starts ahead. No privacy option is among them, because a rank's residual
holds other parties' data, and none that runs the user's code, which is promised the global model.
"""


def why_no_step_ahead(config: Config, components: Components, delay: FeedbackDelay) -> str | None:
    """Return why a run's options rule out step-ahead error feedback, or None if they allow it.

    The first reason that applies is returned. It completes the report's "no step-ahead, because ...".
    """
    exchange = config.exchange
    if config.mode is not Mode.SYNCHRONOUS:
        return f"of {config.mode} mode"

    unlisted_options = _unlisted_options(config, components.strategy)
    reason: str | None = None
    if exchange.delay_compensation is False:
        reason = "exchange.delay_compensation is false"
    elif config.data.local:
        reason = "of data.local"
    elif unlisted_options:
        reason = f"of {unlisted_options[0]}"
    elif components.streams:
        reason = "the strategy streams"
    elif exchange.carrier not in ("sharded", "sparse"):
        reason = f"of the {exchange.carrier} collective"
    elif exchange.carrier == "sharded" and not exchange.codec.spec.rotates_by_round:
        reason = "the codec does not rotate"
    elif not delay.has_residuals:
        reason = "there is no error feedback"
    elif not delay.is_long:
        reason = "the codec is not coarse"
    return reason


def _unlisted_options(config: Config, strategy: Strategy) -> list[str]:
    """Return the options that are set and not allowed. A user's strategy may declare ``steps_ahead``."""
    # Search only the Strategy classes. What a built-in one declares stands in its specification, a base class
    # that is no Strategy, and does not count for a user's subclass.
    namespaces = (vars(kind) for kind in type(strategy).__mro__ if issubclass(kind, Strategy))
    declares = next((members["steps_ahead"] for members in namespaces if "steps_ahead" in members), False)
    allowed = PLAIN_OPTIONS | {"strategy=custom"} if declares else PLAIN_OPTIONS
    return [setting.option for setting in restricted_settings(config) if setting.option not in allowed]


def watching_hook(callbacks: Sequence[Callback], transport: Transport) -> str | None:
    """Return a hook, of any rank's callbacks, that may assume that parties start from the global model.

    Every rank must call this, because often only rank 0 has a callback.
    """
    observers = [callback for callback in callbacks if not getattr(callback, "allows_step_ahead", False)]
    counts = [len(implemented_hooks(observers, [hook])) for hook in TRAINING_HOOKS]
    on_any_rank = allgather_integers(declare(transport, UPDATES), *counts).sum(axis=0)
    return next(compress(TRAINING_HOOKS, on_any_rank.tolist()), None)
