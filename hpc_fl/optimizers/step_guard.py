"""Keeps corrected steps stable under a coarse codec, for ``SynchronousOptimizer``, DDP and Horovod.

Such a run can diverge in three ways, and each has its remedy:

- Elements that wait longer than the extrapolation swing slowly. The oscillation guard damps their residuals.
- Under 1-bit, a few large residuals inflate a block's scale, and the block's other signs flip in each step.
  Successive gradients then reverse each other long before they have grown much, and damping starts at once.
- Elements that do not wait overshoot, because extrapolating by 3 steps leaves SGD with momentum 0.9 only a
  sixth of its highest stable rate. Gradients then reverse and grow despite any damping, so the extrapolation
  is shortened.
"""

from collections.abc import Callable, Iterable, Iterator
from math import inf
from typing import Final

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer

from hpc_fl.compression import Codec, OneBit
from hpc_fl.compression.specs import Spec
from hpc_fl.core.multidevice.tensor import parts_of
from hpc_fl.core.state import State
from hpc_fl.optimizers.delay_compensation import correctable_momentum
from hpc_fl.optimizers.method import base_optimizers

GUARD: Final = "guard"
"""The prefix of a guard's entries in a state of DDP or Horovod."""
_STATE: Final = "reversals"
_COUNTERS: Final = 6
_SKETCH: Final = 1021
"""A prime does not match a layer's width."""
_REVERSED: Final = -0.4
"""A gradient reverses the last one if their cosine is below this."""
_STREAK: Final = 3
_GROWTH: Final = 1.25
"""Reversals are harmless until a gradient is this many times as long as in the calmest steps."""
_WINDOW: Final = 3
_FORGETTING: Final = 1.01
"""The calmest length rises by this factor in each step, so that it follows the noise of the batches."""
_QUIET_STEPS: Final = 100
"""After so many steps without an alarm the damping ends, since the learning rate may have fallen."""
_QUIET_STEPS_PER_HALVING: Final = 2000
"""A short extrapolation costs little, and trying a longer one too early makes the loss jump."""
_MOST_ALARMS: Final = 6
_SIGN_DAMPING: Final = 0.5
_SPARSE_DAMPING: Final = 0.7


def can_diverge(optimizer: Optimizer) -> bool:
    """Return whether this is SGD with momentum, whose steps grow with the gradients. Adam's are bounded."""
    is_sgd = all(isinstance(one, SGD) for one in base_optimizers(optimizer))
    return is_sgd and correctable_momentum(optimizer) > 0


def sketch_of(gradients: Iterable[Tensor]) -> Tensor:
    """Return a short linear image of flat gradients that is about as long. The host does not wait."""
    width, rows = 2 * _SKETCH, []
    for part in (part for gradient in gradients for part in parts_of(gradient)):
        whole = len(part) - len(part) % width
        rows += [part[:whole].view(-1, width).sum(0), part[whole:]]
    rows.append(rows[0].new_zeros(-sum(map(len, rows)) % width))
    halves = torch.cat([row.to(rows[0].device) for row in rows]).view(-1, 2, _SKETCH).sum(0)
    return halves[0] - halves[1]  # Opposite signs keep the elements' common mean from piling up.


def guard_faults(state: State, prefix: str = "") -> Iterator[str]:
    """Check the shapes in a result of :meth:`StepGuard.state`."""
    if _STATE in state:
        for name, expected in StepGuard(None, "", print).state().items():
            if name not in state or state[name].shape != expected.shape:
                yield f"{prefix}{name} is missing or does not have {len(expected)} elements"


class StepGuard:
    """Watches the mean gradients of one run.

    Args:
        codec: The run's codec.
        four_bits: How the script asks for the 4-bit codec that the warnings recommend.
        warn: Called with a text when a remedy starts.
        reversals: Whether to watch for reversals too, which only SGD's unbounded steps need.
    """

    _alarms: int
    _streak: int
    _rises: int
    _quiet: int
    _average: float
    _calmest: float
    _last: Tensor

    def __init__(
        self,
        codec: Codec | Spec | None,
        four_bits: str,
        warn: Callable[[str], object],
        *,
        reversals: bool = True,
    ) -> None:
        # Only guarded runs of DDP and Horovod load the federated strategies.
        from hpc_fl.strategies.delay import PER_STEP, FeedbackDelay

        delay = FeedbackDelay(codec, True, PER_STEP._replace(four_bits=four_bits))
        oscillation = delay.guard(0.0, warn, always=True)
        assert oscillation is not None
        self._oscillation, self._warn, self._wants_reversals = oscillation, warn, reversals
        self._remedy, self._has_signs = four_bits, isinstance(codec, OneBit)
        self.restore({})

    @property
    def damping(self) -> float:
        """The factor by which the residuals are to be multiplied in each step."""
        own = 1.0
        if self._alarms and (self._has_signs or self._quiet < _QUIET_STEPS):
            own = _SIGN_DAMPING if self._has_signs else _SPARSE_DAMPING
        return min(own, self._oscillation.damping) if self._oscillation.detected else own

    @property
    def halvings(self) -> int:
        """The extrapolation's halvings. Use the largest of all ranks, whose devices may round apart."""
        return max(0, self._alarms - self._has_signs)

    def observe(self, mean: Tensor) -> None:
        """Count a step's mean gradient, or its sketch. The host waits for a tensor on a GPU."""
        if not self._watches_reversals:
            self._oscillation.observe(mean)
        elif (sketch := sketch_of([mean]).cpu()).norm().isfinite():
            self._oscillation.observe(sketch)
            self._watch_reversals(sketch.double())

    def _watch_reversals(self, sketch: Tensor) -> None:
        """Add a remedy after several reversals in a row, and end one after many quiet steps."""
        length, last_length = float(sketch.norm()), float(self._last.norm())
        reverses = float(sketch.dot(self._last)) < _REVERSED * length * last_length
        self._streak = self._streak + 1 if reverses else 0
        self._rises = self._rises + 1 if length > last_length else 0
        self._average += (length - self._average) / (_WINDOW if self._average else 1)
        self._calmest = min(_FORGETTING * self._calmest or inf, self._average)
        self._last, self._quiet = sketch, self._quiet + 1
        is_due = self._rises >= _STREAK - 1 or (self._has_signs and not self._alarms)
        if is_due and self._streak >= _STREAK and length > _GROWTH * self._calmest:
            self._alarms, self._rises, self._quiet = min(self._alarms + 1, _MOST_ALARMS), 0, 0
            if self._alarms == 1:
                self._warn(
                    "the gradients grow and reverse each other, as when momentum and error feedback "
                    "oscillate. While that lasts, the residuals are damped and delay compensation may be "
                    f"reduced, which can cost accuracy. Lower the learning rate, or use {self._remedy}."
                )
        elif self._quiet >= (_QUIET_STEPS_PER_HALVING if self.halvings else _QUIET_STEPS):
            self._alarms, self._quiet = max(0, self._alarms - 1), 0

    def state(self) -> dict[str, Tensor]:
        """Return the guard's state on the host."""
        counters = [self._alarms, self._streak, self._rises, self._quiet, self._average, self._calmest]
        own = torch.cat([self._last.new_tensor(counters), self._last])
        return self._oscillation.state() | ({_STATE: own} if self._watches_reversals else {})

    def restore(self, state: State) -> None:
        """Load a result of :meth:`state`. An earlier release's state has only the oscillation guard."""
        self._oscillation.restore(state)
        is_released = _STATE not in state and not state.keys().isdisjoint(self._oscillation.state())
        self._watches_reversals = self._wants_reversals and not is_released
        own = state.get(_STATE, torch.zeros(_COUNTERS + _SKETCH, device="cpu")).cpu().double()
        *counts, self._average, self._calmest = own[:_COUNTERS].tolist()
        self._alarms, self._streak, self._rises, self._quiet = map(int, counts)
        self._last = own[_COUNTERS:].clone()
