"""The modes in which a run can execute its rounds, and the options that each mode implements.

These declarations are allow-lists: setting an option that the mode does not list is an error. The table in
``docs/reference/compatibility.md`` and the option x mode test are both generated from them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from hpc_fl.config import options as o
from hpc_fl.config.options import Options, strategies


@dataclass(frozen=True)
class Declaration:
    """The description of a mode.

    Attributes:
        selected_by: The settings that select the mode.
        summary: A clause that says how the mode works, for error messages and the documentation.
        options: Every option that the mode implements, apart from the unrestricted ones.
    """

    selected_by: str
    summary: str
    options: Options


class Mode(StrEnum):
    """The execution mode of a run's rounds. ``Config.mode`` resolves a configuration into one of these."""

    SYNCHRONOUS = "synchronous"
    DEADLINE = "deadline"
    LATE_NEXT = "late-next"
    OVERLAP = "overlap"
    ASYNCHRONOUS = "asynchronous"
    SSP = "ssp"
    VIRTUAL_SYNCHRONOUS = "virtual-synchronous"
    VIRTUAL_DEADLINE = "virtual-deadline"
    VIRTUAL_LATE_NEXT = "virtual-late-next"
    VIRTUAL_ASYNCHRONOUS = "virtual-asynchronous"
    VIRTUAL_SSP = "virtual-ssp"
    STREAMING = "streaming"
    GOSSIP = "gossip"
    VERTICAL = "vertical"

    @property
    def virtual_time(self) -> bool:
        """Whether arrival times come from ``simulate`` instead of the wall clock."""
        return self.startswith("virtual-")

    @property
    def trains_in_background(self) -> bool:
        """Whether a background thread of each rank trains while the main threads exchange updates."""
        return self in (Mode.LATE_NEXT, Mode.OVERLAP, Mode.ASYNCHRONOUS, Mode.SSP)

    @property
    def options(self) -> Options:
        """The options that this mode implements; see :mod:`hpc_fl.config.options`."""
        return DECLARATIONS[self].options


_EVERY_MODE: Final = (
    o.LOCAL_STEPS
    | o.HALF_PRECISION
    | {"training.accumulate", "training.balance_classes", "stop", "privacy.epsilon"}
    | {"cohort=all", "exchange.codec", "exchange.transforms=clip", "simulate.attack=label_flip"}
)
_WHOLE_MODELS: Final = (
    _EVERY_MODE
    | o.WHOLE_MODEL_STEPS
    | o.REPEATED_SAMPLES
    | o.CLIPPING
    | o.LOCAL_ATTACKS
    | {o.DP_SGD, "training.autocast", "student", "evaluate.holdout"}
)
"""For modes in which every party trains the whole model on its own samples."""

_UNBROKEN_ROUNDS: Final = o.UNEVEN_STEPS | {"training.personal", o.LOCAL_FUNCTION}
"""For modes in which a party takes all steps of a round without an exchange in between."""

_FOREGROUND: Final = frozenset({"training.keep_optimizer", "parallel.stages", "comm.balance"})
"""For modes in which the main thread trains."""

_ANY_EXECUTOR: Final = _FOREGROUND | o.CONCURRENT_EXECUTORS | {"training.solver=svrg"}
_ALLREDUCE: Final = o.SUMMED_COMPRESSION | o.EXACT | o.REDUCTIONS | o.UPDATE_ATTACKS
_GLOBAL_MODEL: Final = (
    _WHOLE_MODELS | _UNBROKEN_ROUNDS | _ALLREDUCE | o.PRUNING | o.BOUNDING_RULES | {"comm.servers"}
)
_ON_TIME: Final = (
    _GLOBAL_MODEL
    | _ANY_EXECUTOR
    | strategies(lambda spec: spec.family != "gossip" and "synchronous" in spec.paces)
    | o.DRAWN_COHORTS
    | o.MAJORITY_RULES
    | o.OWN_ELEMENTS
    | {"strategy=custom", "cohort=clustered", "training.solver=cocoa", o.NOISE, o.SECURE}
    | {o.SERVER_FUNCTION}
)
"""For modes in which every update that counts was computed from the current global model."""

_AVERAGING: Final = strategies(lambda spec: spec.family == "averaging")
_STALE_ROUNDS: Final = _GLOBAL_MODEL | _AVERAGING | o.MAJORITY_RULES | {"strategy=custom"}
_LATE_NEXT: Final = (
    _STALE_ROUNDS | o.keys("cohort", "first late") | strategies(lambda spec: spec.gradient_only)
)
_ASYNCHRONOUS: Final = (
    _GLOBAL_MODEL
    | o.PUSH_PULL
    | strategies(lambda spec: "asynchronous" in spec.paces)
    | o.MAJORITY_RULES
    | {"pace=asynchronous"}
)
_SSP: Final = (
    (_GLOBAL_MODEL - {"simulate.attack=a_little"})  # A single update has no spread to hide in.
    | o.PUSH_PULL
    | strategies(lambda spec: "ssp" in spec.paces)
    | {"pace=ssp"}
)
_VIRTUAL: Final = _ANY_EXECUTOR | {"simulate"}
_OUTER_OPTIMIZERS: Final = strategies(lambda spec: spec.family == "outer_optimizer")
_PLAIN_MEAN: Final = strategies(lambda spec: spec.only_averages)

DECLARATIONS: Final[Mapping[Mode, Declaration]] = {
    Mode.SYNCHRONOUS: Declaration(
        "the defaults",
        "every round waits for its whole cohort and updates one global model",
        _ON_TIME | o.UPDATE_BASED_COHORTS | {"cohort=power_of_choice", "parallel.party_ranks", "data.online"},
    ),
    Mode.DEADLINE: Declaration(
        "cohort.first or cohort.within",
        "a round closes early and late updates are dropped",
        _ON_TIME | o.DEADLINES | {"cohort=power_of_choice", "data.online"},
    ),
    Mode.LATE_NEXT: Declaration(
        "cohort.first and cohort.late: next",
        "a background thread trains one party after another and late updates count in a later round",
        _LATE_NEXT,
    ),
    Mode.OVERLAP: Declaration(
        "exchange.overlap",
        "a background thread trains the next round while the last one is exchanged",
        _STALE_ROUNDS | o.DRAWN_COHORTS | {"exchange.overlap"},
    ),
    Mode.ASYNCHRONOUS: Declaration(
        "pace: asynchronous, or strategy fedasync or fedbuff",
        "a background thread trains one party after another and no party waits",
        _ASYNCHRONOUS,
    ),
    Mode.SSP: Declaration(
        "pace: ssp",
        "a background thread trains one party after another and each update is applied alone",
        _SSP,
    ),
    Mode.VIRTUAL_SYNCHRONOUS: Declaration(
        "simulate",
        "every round waits for its whole cohort on a simulated clock",
        _ON_TIME | _VIRTUAL | o.UPDATE_BASED_COHORTS | {"parallel.party_ranks"},
    ),
    Mode.VIRTUAL_DEADLINE: Declaration(
        "simulate, and cohort.first or cohort.within",
        "a round closes early on a simulated clock and late updates are dropped",
        _ON_TIME | _VIRTUAL | o.DEADLINES,
    ),
    Mode.VIRTUAL_LATE_NEXT: Declaration(
        "simulate, cohort.late: next, and cohort.first or cohort.within",
        "a round closes early on a simulated clock and late updates count in a later round",
        _LATE_NEXT | _VIRTUAL | o.DEADLINES | o.DRAWN_COHORTS | _OUTER_OPTIMIZERS | {"cohort=clustered"},
    ),
    Mode.VIRTUAL_ASYNCHRONOUS: Declaration(
        "simulate, and pace: asynchronous or strategy fedasync or fedbuff",
        "updates arrive on a simulated clock and no party waits",
        _ASYNCHRONOUS | _VIRTUAL | {"cohort=uniform", "parallel.party_ranks"},
    ),
    Mode.VIRTUAL_SSP: Declaration(
        "simulate and pace: ssp",
        "updates arrive on a simulated clock and each one is applied alone",
        _SSP | _VIRTUAL | {"parallel.party_ranks"},
    ),
    Mode.STREAMING: Declaration(
        "strategy: diloco with fragments or delay",
        "fragments of the model are averaged while all parties take the same steps",
        _WHOLE_MODELS
        | _FOREGROUND
        | _ALLREDUCE
        | o.DRAWN_COHORTS
        | _OUTER_OPTIMIZERS
        | {"exchange.error_feedback.local", "parallel.party_ranks", "data.online"},
    ),
    Mode.GOSSIP: Declaration(
        "exchange.topology",
        "there is no global model and each party mixes its own with its neighbours'",
        _WHOLE_MODELS
        | _UNBROKEN_ROUNDS
        | _ANY_EXECUTOR
        | o.MIXING
        | strategies(lambda spec: spec.family == "gossip")
        | o.DRAWN_COHORTS
        | _PLAIN_MEAN
        | {"strategy=custom", "parallel.party_ranks", "data.online"},
    ),
    Mode.VERTICAL: Declaration(
        "partition: vertical",
        "parties hold different features of the same samples and send only activations",
        _EVERY_MODE | _PLAIN_MEAN | {"partition=vertical", o.NOISE},
    ),
}
