"""The options that secure aggregation, noise on updates and DP-SGD can be combined with.

Each guarantee holds only if nothing else reveals what the feature hides, so these are allow-lists: a new
option is rejected together with a privacy feature until somebody has shown that the guarantee still holds.
They name each strategy, because a declaration would be inherited.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from hpc_fl.config import options as o
from hpc_fl.config.options import Options, choices, keys


@dataclass(frozen=True)
class Protection:
    """A privacy feature.

    Attributes:
        option: The option that switches the feature on.
        title: The feature's name in messages and in the documentation.
        requirement: A clause that says what the feature needs from other options.
        options: The options that the feature can be combined with.
        reasons: Why some options are missing from ``options``, where ``requirement`` does not explain it.
    """

    option: str
    title: str
    requirement: str
    options: Options
    reasons: Mapping[str, str]


_LOCAL_ONLY: Final = (
    o.LOCAL_STEPS
    | o.WHOLE_MODEL_STEPS
    | o.UNEVEN_STEPS
    | o.LOCAL_ATTACKS
    | keys("training", "keep_optimizer balance_classes accumulate")
)
_OTHER_GRADIENTS: Final = (
    o.HALF_PRECISION
    | o.CONCURRENT_EXECUTORS
    | o.REPEATED_SAMPLES
    | {"training.autocast", "training.solver=svrg", "parallel.stages", o.LOCAL_FUNCTION}
)
"""Options that change how a party computes its update, and are hidden by anything that hides the update."""

_ANY_PROTECTION: Final = (
    _LOCAL_ONLY
    | o.PRUNING
    | o.CLIPPING
    | o.SUMMED_COMPRESSION
    | choices("strategy", "fedavg fedavgm fedprox fedadagrad fedadam fedyogi diloco fedsgd")
    | choices("cohort", "all uniform poisson fixed")
    | keys("comm", "servers balance")
    | {"cohort.within", "simulate", "stop", "privacy.epsilon", "data.online", "evaluate.holdout"}
)
_SAMPLE_BASED_COHORTS: Final = choices("cohort", "weighted clustered")

SECURE_AGGREGATION: Final = Protection(
    o.SECURE,
    "secure aggregation",
    "ranks may learn only the sum of all updates",
    _ANY_PROTECTION
    | _OTHER_GRADIENTS
    | _SAMPLE_BASED_COHORTS
    | choices("strategy", "scaffold fednova feddyn admm easgd ditto custom")
    | {"training.personal", "training.solver=cocoa", "parallel.party_ranks", "cohort.first", "student"}
    | {o.NOISE, o.DP_SGD},
    {
        **dict.fromkeys(o.BOUNDING_RULES | o.MAJORITY_RULES, "the rule has to see every party's update"),
        **dict.fromkeys(o.UPDATE_BASED_COHORTS, "the cohort is chosen from each party's update"),
        **dict.fromkeys(choices("strategy", "ensemble distil"), "every rank receives the parties' models"),
        **dict.fromkeys(o.OWN_ELEMENTS, "every rank learns which party sent which elements"),
        "cohort=power_of_choice": "the cohort is chosen from each party's loss",
        "exchange.dense.algorithm": "masked sums use their own collective",
        "exchange.exact": "every element that is sent has to be in the masked sum",
        "exchange.levels": "the ranks of a node would see each other's updates",
    },
)

UPDATE_NOISE: Final = Protection(
    o.NOISE,
    "noise on updates",
    "a party may influence the result only through its clipped update in a sum",
    _ANY_PROTECTION
    | (_OTHER_GRADIENTS - {"partition=file"})
    | o.REDUCTIONS
    | o.UPDATE_ATTACKS
    | {"partition=vertical", o.SECURE},
    {
        "partition=file": "the file may have been made from the samples, and may give one to several parties",
        **dict.fromkeys(
            _SAMPLE_BASED_COHORTS | o.UPDATE_BASED_COHORTS | {"cohort=power_of_choice"},
            "the cohort depends on the parties' data",
        ),
        "exchange.exact": "every element that is sent has to be in the noisy sum",
        "cohort.first": "removing one party lets another take its place",
        "student": "the student learns from the parties' samples without noise",
        "training.personal": "the final model holds the mean of the personal parameters without noise",
        o.DP_SGD: "a run accounts either for whole parties or for single samples",
    },
)

DP_SGD: Final = Protection(
    o.DP_SGD,
    "DP-SGD",
    "a sample may influence the result only through its own clipped float32 gradient",
    _ANY_PROTECTION
    | _SAMPLE_BASED_COHORTS
    | o.UPDATE_BASED_COHORTS
    | choices("strategy", "dpsgd sgp d2 gradient_tracking quasi_global noloco adpsgd")
    | choices("strategy", "fedasync fedbuff fednova scaffold")
    | choices("pace", "asynchronous ssp")
    | keys("cohort", "first late")
    | o.PUSH_PULL
    | o.EXACT
    | o.REDUCTIONS
    | o.OWN_ELEMENTS
    | o.MIXING
    | o.BOUNDING_RULES
    | o.MAJORITY_RULES
    | o.UPDATE_ATTACKS
    | {"training.personal", "exchange.overlap", o.SECURE},
    {
        **dict.fromkeys(o.REPEATED_SAMPLES, "one sample may then be present several times"),
        "cohort=power_of_choice": "the cohort is chosen from losses without noise",
        "student": "the student learns from the parties' samples without noise",
        o.NOISE: "a run accounts either for whole parties or for single samples",
    },
)

LOCAL_FUNCTION: Final = Protection(
    o.LOCAL_FUNCTION,
    "your own local training",
    "the function takes the local steps, which hpc_fl can then neither change nor rely on",
    o.LOCAL_STEPS | o.HALF_PRECISION | o.REPEATED_SAMPLES | o.strategies(lambda spec: spec.any_local_steps)
    | o.DRAWN_COHORTS | o.UPDATE_BASED_COHORTS | o.DEADLINES | o.PUSH_PULL
    | o.CLIPPING | o.SUMMED_COMPRESSION | o.EXACT | o.REDUCTIONS | o.OWN_ELEMENTS | o.MIXING
    | o.BOUNDING_RULES | o.MAJORITY_RULES | o.LOCAL_ATTACKS | o.UPDATE_ATTACKS
    | choices("cohort", "clustered power_of_choice") | choices("pace", "asynchronous ssp")
    | keys("training", "stragglers personal autocast") | keys("comm", "servers balance")
    | {"strategy=custom", "cohort.late", "exchange.overlap", "simulate", "stop", "student", "data.online"}
    | {"evaluate.holdout", "privacy.epsilon", "parallel.stages", o.NOISE, o.SECURE}
    | {o.SERVER_FUNCTION},
    {"training.keep_optimizer": "the function keeps its optimiser's state_dict in context.state"},
)  # fmt: skip
"""No privacy feature, but it limits the other options in the same way."""

PROTECTIONS: Final = (SECURE_AGGREGATION, UPDATE_NOISE, DP_SGD, LOCAL_FUNCTION)
