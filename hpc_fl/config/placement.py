"""The options under which a party may train on another rank than its home rank.

This is an allow-list, so a new option keeps parties at home until it is added here. The engine also asks the
data, the model and the callbacks (``engine/plan/data/moving.py``).
"""

from __future__ import annotations

from typing import Final

from hpc_fl.config import options as o
from hpc_fl.config.codecs import CustomCodec
from hpc_fl.config.compatibility.settings import restricted_settings
from hpc_fl.config.modes import Mode
from hpc_fl.config.options import choices, keys
from hpc_fl.config.schema import RunSchema

MOVABLE: Final = (
    o.LOCAL_STEPS
    | o.WHOLE_MODEL_STEPS
    | o.HALF_PRECISION
    | o.CONCURRENT_EXECUTORS
    | o.PRUNING
    | o.REPEATED_SAMPLES
    | keys("training", "accumulate autocast balance_classes stragglers solver=svrg")
    | o.strategies(
        lambda spec: spec.family in ("averaging", "gradient", "drift_correcting") and not spec.keeps
    )
    | o.DRAWN_COHORTS
    | choices("cohort", "clustered power_of_choice")
    | o.SUMMED_COMPRESSION
    | o.EXACT
    | keys("exchange", "dense.algorithm levels")
    | choices("exchange.transforms", "clip adaptive_clip")
    | o.MAJORITY_RULES
    | choices("exchange.aggregator", "norm_bound centred_clipping")
    | o.LOCAL_ATTACKS
    | o.UPDATE_ATTACKS
    | {"stop", "student", "evaluate.holdout", "parallel.stages", "comm.servers"}
)
"""The options under which a party keeps no state, and no result depends on its rank but by rounding."""

OWN_CODE: Final = frozenset(
    {o.LOCAL_FUNCTION, "strategy=custom", "exchange.transforms=custom", "exchange.aggregator=custom"}
)
"""The options that run the user's code, under which parties move only with ``comm.move_parties: true``."""


def needs_consent(code: str) -> str:
    """Return the reason why parties stay at home under the user's ``code``, and how to let them move."""
    return f"{code} may keep a party's state or data; if not, set comm.move_parties=true"


def why_parties_stay(config: RunSchema) -> str | None:
    """Return why the configuration keeps each party on its home rank, or None if parties may move."""
    asked = config.comm.move_parties  # True, False, or None if the user has not said
    exchange = config.exchange
    options = [setting.option for setting in restricted_settings(config)]
    unlisted = [option for option in options if option not in MOVABLE | OWN_CODE]
    own_code = [option for option in options if option in OWN_CODE]
    encodes_parties = exchange.carrier == "allgather"  # Other collectives encode only each rank's sum.
    if encodes_parties and isinstance(exchange.codec, CustomCodec):
        own_code.append("exchange.codec=custom")
    reasons = {
        "comm.move_parties is false": asked is False,
        "data.local ties parties to ranks": config.data.local,
        "elastic.enabled ties parties to ranks": config.elastic.enabled,
        "telemetry.audit ties parties to ranks": config.telemetry.audit,
        f"{config.mode} mode ties parties to ranks": config.mode is not Mode.SYNCHRONOUS,
        **{f"{option} ties parties to ranks": True for option in unlisted},
        "each party keeps an error-feedback residual": encodes_parties and exchange.keeps is not False,
        # The home ranks are balanced by samples already, and hold those in memory.
        "every party trains in every round": config.cohort.name == "all" and not asked,
        **{needs_consent(option): not asked for option in own_code},
    }
    return next((reason for reason, applies in reasons.items() if applies), None)
