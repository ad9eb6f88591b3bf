"""Keeps corrected steps stable under a coarse codec, for ``SynchronousOptimizer``, DDP and Horovod.

The oscillation guard damps the residuals of elements that wait longer than the extrapolation. Elements that
do not wait can overshoot instead, because extrapolating by 3 steps leaves SGD with momentum 0.9 only a sixth
of its highest stable rate. Every other alarm therefore also halves SGD's extrapolation. A large overshoot
blows up before the guard has an average, so gradients that reverse and set new records are an alarm too.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer

from hpc_fl.compression import Codec
from hpc_fl.compression.specs import USUAL_RATIO, ChainSpec, ChunksSpec, SparsitySpec, Spec
from hpc_fl.core.multidevice.tensor import parts_of
from hpc_fl.core.state import State
from hpc_fl.optimizers.delay_compensation import correctable_momentum
from hpc_fl.optimizers.method import base_optimizers

GUARD: Final = "guard"
"""The prefix of a guard's entries in a state of DDP or Horovod."""
_SKETCH: Final = 1021
"""A prime does not match a layer's width."""
_SIGN_RATIO: Final = 1 / 32
"""The share of a float that 1-bit sends. It stands in for the ratio of a codec that sends every element."""
_STATE: Final = "reversals"
_COUNTERS: Final = 6
"""Stored states have room for so many, before the last sketch."""
_REVERSED: Final = -0.4
"""A gradient reverses the last one if their cosine is below this."""
_RECORD: Final = 1.25
_STREAK: Final = 3
"""So many gradients in a row must reverse, and each exceed all earlier ones by the factor above."""


def can_diverge(optimizer: Optimizer) -> bool:
    """Return whether this is SGD with momentum, whose steps grow with the gradients. Adam's are bounded."""
    is_sgd = all(isinstance(base, SGD) for base in base_optimizers(optimizer))
    return is_sgd and correctable_momentum(optimizer) > 0


def sketch_of(gradients: Iterable[Tensor]) -> Tensor:
    """Return a short linear image of flat gradients that is about as long. The host does not wait."""
    width = 2 * _SKETCH
    rows = []
    for part in (part for gradient in gradients for part in parts_of(gradient)):
        full_rows_end = len(part) - len(part) % width
        rows += [part[:full_rows_end].view(-1, width).sum(0), part[full_rows_end:]]

    # Pad with zeros to a multiple of the width, and sum to the shape (2, _SKETCH).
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
        four_bits: How the script asks for the 4-bit codec that the warning recommends.
        warn: Called with a text when damping starts.
        reversals: Whether the extrapolation may be halved, which only SGD's unbounded steps need.
    """

    _overshoots: int
    _streak: int
    _longest: float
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

        selection = codec.sparsifier if isinstance(codec, ChainSpec) else codec
        # A selection of no fixed share is given the time of the usual top-k.
        usual = USUAL_RATIO if getattr(selection, "selects", False) else _SIGN_RATIO
        ratio = (selection.ratio if isinstance(selection, SparsitySpec) else None) or usual
        oscillation.waiting = codec.size / codec.keep if isinstance(codec, ChunksSpec) else 1 / ratio
        self._oscillation = oscillation
        self._may_overshoot = reversals
        self.restore({})

    @property
    def damping(self) -> float:
        """The factor by which the residuals are to be multiplied in each step."""
        return self._oscillation.damping

    @property
    def halvings(self) -> int:
        """The extrapolation's halvings. Use the largest of all ranks, whose devices may round apart."""
        return max(self._overshoots, (self._oscillation.alarms + 1) // 2) if self._may_overshoot else 0

    def observe(self, mean: Tensor) -> None:
        """Count a step's mean gradient, or its sketch. The host waits for a tensor on a GPU."""
        if (sketch := sketch_of([mean]).cpu()).norm().isfinite():
            self._oscillation.observe(sketch)
            self._watch_overshoot(sketch.double())

    def _watch_overshoot(self, sketch: Tensor) -> None:
        """Count an overshoot if several gradients in a row reverse the last one and set a record length."""
        length = float(sketch.norm())
        reverses = float(sketch.dot(self._last)) < _REVERSED * length * float(self._last.norm())
        self._streak = self._streak + 1 if reverses and length > _RECORD * self._longest else 0
        self._last = sketch
        self._longest = max(self._longest, length)

        if self._streak >= _STREAK and self._may_overshoot:
            self._overshoots += 1
            if not self._oscillation.detected:
                self._oscillation.alarm()

    def state(self) -> dict[str, Tensor]:
        """Return the guard's state on the host."""
        # The zeros are unused places, which keep the layout of stored states.
        counters = self._last.new_tensor([self._overshoots, self._streak, 0, 0, self._longest, 0])
        reversal_state = {_STATE: torch.cat([counters, self._last])} if self._may_overshoot else {}
        return self._oscillation.state() | reversal_state

    def restore(self, state: State) -> None:
        """Load a result of :meth:`state`. An earlier release's state may have only the oscillation guard."""
        self._oscillation.restore(state)
        saved = (
            state.get(_STATE, torch.zeros(_COUNTERS + _SKETCH, dtype=torch.float32, device="cpu"))
            .cpu()
            .double()
        )
        self._overshoots = int(saved[0])
        self._streak = int(saved[1])
        self._longest = float(saved[4])
        self._last = saved[_COUNTERS:].clone()
