"""Decides how momentum is corrected for the delay of error feedback, and warns where that is not enough.

``train``, ``FedAvg``, ``DiLoCo``, ``ElasticDiLoCo`` and ``SynchronousOptimizer`` all ask this module. DDP and
Horovod take their guard from here too, through :mod:`hpc_fl.optimizers.step_guard`.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from math import inf, isinf
from typing import Final, NamedTuple

from hpc_fl.compression import Codec
from hpc_fl.compression.specs import Spec
from hpc_fl.exchange.oscillation import OscillationGuard
from hpc_fl.strategies.strategy import Strategy

_EXTRAPOLATION: Final = 2.0
"""In rounds. Less leaves DiLoCo with local Adam oscillating, and more cost FedAvgM accuracy."""
_SPARSE_UPDATES: Final = {"growth": 1.05, "filling": 2.0}
"""Sparse updates can swing at a nearly constant length. On non-IID data, healthy ones double at the start."""

# The rest are results of `benchmarks.compression`, by strategy and local optimiser. Every local optimiser
# but SGD counts as Adam.
_LOSE_WITH_QTOPK: Final = {("fedadagrad", "SGD"), ("fedadagrad", "Adam"), ("scaffold", "Adam")}
_LOSERS: Final = {"qtopk": _LOSE_WITH_QTOPK, "onebit": _LOSE_WITH_QTOPK | {("feddyn", "SGD")}}
_NEEDS_STEP_AHEAD: Final = ("diloco", "Adam")
"""This loses under rotated 1-bit, unless its parties start ahead."""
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
_TOP_K_ROUNDS_AHEAD: Final = {
    **_TOP_K_ROUNDS,
    ("fedavgm", "SGD"): 30,
    **dict.fromkeys([("fedavg", "Adam"), ("diloco", "Adam"), ("fedadam", "SGD"), ("fedyogi", "SGD")], 120),
}
"""The fewest such rounds under step-ahead error feedback."""
_MEASURED_ROUNDS: Final = 120
"""A script does not tell its number of rounds, so it is warned only if this many are too few."""


class Interface(NamedTuple):
    """A kind of program: what it ``sends`` in each ``period``, and how it spells a codec."""

    sends: str
    period: str
    named_codec: str
    four_bits: str


TRAIN: Final = Interface("updates", "round", "exchange.codec={}", "exchange.codec=fourbit")
SCRIPT: Final = Interface("updates", "round", 'codec="{}"', 'codec="fourbit"')
PER_STEP: Final = SCRIPT._replace(sends="gradients", period="step")


def momentum_of(strategy: Strategy) -> float:
    """Return the momentum of the server step, which a delay can drive into an oscillation."""
    # Users' strategies from before step_momentum rely on these names, which may also mean anything else.
    candidates = (
        strategy.step_momentum(),
        getattr(strategy, "momentum", None),
        getattr(strategy, "beta1", None),
    )
    return next((value for value in candidates if isinstance(value, int | float) and value), 0.0)


@dataclass(frozen=True)
class FeedbackDelay:
    """The delay with which error feedback delivers a run's updates, and what the run does about it.

    Attributes:
        codec: The codec, or None for float32.
        has_residuals: Whether the codec is in use, and what it drops waits in an error-feedback residual.
        interface: The kind of program.
    """

    codec: Codec | Spec | None
    has_residuals: bool
    interface: Interface

    @property
    def _spec(self) -> Spec | type[Spec]:
        """The codec's declared properties, or their defaults without a codec."""
        return Spec if self.codec is None else self.codec

    @property
    def is_long(self) -> bool:
        """Whether so large a part of each update waits that momentum needs the correction."""
        return self.has_residuals and bool(self._spec.coarse)

    @property
    def is_unknown(self) -> bool:
        """Whether updates wait in a residual, and the codec does not declare whether it is coarse."""
        return self.has_residuals and self._spec.coarse is None

    def extrapolation(self, strategy: Strategy, *, local_is_adaptive: bool) -> float:
        """Return the rounds by which the server step of ``strategy`` should extrapolate."""
        if not self.is_long:
            return 0.0
        # 1-bit delays nearly every element, and an adaptive optimiser bounds its steps, so none overshoots.
        is_safe = local_is_adaptive and self._spec.scales_signs
        return min(_EXTRAPOLATION, inf if is_safe else strategy.longest_lookahead())

    def guard(
        self, momentum: float, warn: Callable[[str], object], *, always: bool = False
    ) -> OscillationGuard | None:
        """Return a new guard for one exchange if ``momentum`` can oscillate, or ``always``."""
        needs_guard = always or ((self.is_long or self.is_unknown) and momentum)
        if not needs_guard:
            return None

        sends, period, _, remedy = self.interface
        text = (
            f"the {sends} grow and undo each other, as when momentum and error feedback oscillate. The "
            f"residuals are now damped in each {period}, which can cost accuracy. Lower the learning rate, "
            f"or use {remedy}."
        )
        if self.is_unknown and not always:
            text += " If your codec loses as much as 1-bit, declare coarse = True in its class."

        sparse = self._spec.selects
        options = _SPARSE_UPDATES if sparse and period != PER_STEP.period else {}
        return OscillationGuard(lambda: warn(text), sparse=sparse, **options)

    def accuracy_warnings(
        self, strategy: str, *, local_is_adaptive: bool, rounds: int | None = None, starts_ahead: bool = False
    ) -> Iterator[str]:
        """Yield a warning for the kinds of run that lose over 3 points in ``benchmarks.compression``."""
        if not self.is_long:
            return
        codec = getattr(self.codec, "name", "")  # A user's codec may have none.
        local = "Adam" if local_is_adaptive else "SGD"

        lacks_step_ahead = (strategy, local) == _NEEDS_STEP_AHEAD and not starts_ahead
        if lacks_step_ahead and self._spec.rotates_by_round:
            yield (
                f"this run has no step-ahead error feedback, without which rotated 1-bit cost {strategy} "
                f"with local {local} over 20 points in our benchmark. Use {self.interface.four_bits}."
            )

        remedy = self.interface.four_bits
        if (strategy, local) not in _LOSERS["onebit"]:
            remedy += f" (or {self.interface.named_codec.format('onebit')}, if a short run matches that)"
        advice = f"cost {strategy} with local {local} over 3 points in our benchmark. Use {remedy}"
        if (strategy, local) in _LOSERS.get(codec, ()):
            yield f"{codec} {advice}."

        # Very sparse top-k needs enough rounds. Those measured at 1% are scaled by an element's waiting time.
        ratio = getattr(self.codec, "ratio", None) if codec == "topk" else None
        if ratio is None or ratio >= _HARMLESS_RATIO:
            return
        fewest_rounds = _TOP_K_ROUNDS_AHEAD if starts_ahead else _TOP_K_ROUNDS
        needed = fewest_rounds.get((strategy, local), _USUAL_TOP_K_ROUNDS[local]) * _MEASURED_RATIO / ratio
        run_rounds = _MEASURED_ROUNDS if rounds is None else rounds
        if run_rounds < needed - 0.5:  # The advice rounds ``needed``, and following it must end the warning.
            cause = f"topk sends an average element only every {1 / ratio:.0f} rounds"
            if rounds is not None:
                cause += f", and this run has {rounds}"
            if isinf(needed):
                yield f"{cause}. That {advice}."
            else:
                yield f"{cause}. In short runs, that {advice}, or train at least {needed:.0f} rounds."
