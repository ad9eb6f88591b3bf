"""The step guard of DDP's and Horovod's buckets, which reads each mean gradient one step late.

A guard watches a *sketch*, a short linear image of the mean gradient, for oscillations. It then damps the
residuals and halves the extrapolation of the steps. The ranks agree on that through their *notes*, the short
texts that they gather at the start of each step. A rank that wants the guard adds a word such as ``guard2``,
whose number counts the halvings.
"""

import warnings
from collections.abc import Collection
from typing import Final

from torch import Tensor

from hpc_fl.compression import Codec
from hpc_fl.compression.specs import Spec
from hpc_fl.core.state import State, flatten_state, substate
from hpc_fl.optimizers.step_guard import GUARD, StepGuard

_WORD: Final = b"guard"


class BucketGuard:
    """Runs a :class:`StepGuard` on all ranks once any rank wants one, since a joined rank takes no steps.

    Args:
        interface: The name that starts each warning.
        four_bits: How a script of that interface asks for the default method.

    Attributes:
        is_wanted: Whether a corrected optimiser can diverge.
        is_active: Whether the ranks have agreed to watch this step.
        halvings: The halvings of the extrapolation that the ranks have agreed on for this step.
        sketch: The sketch of the last mean gradient, until :meth:`settle` counts it.
    """

    sketch: Tensor | None

    def __init__(self, interface: str, four_bits: str) -> None:
        self._interface = interface
        self._four_bits = four_bits
        self.restore(None, {})

    def restore(self, codec: Codec | Spec | None, state: State, *, has_begun: bool = False) -> None:
        """Continue under ``codec`` from a saved state. A run that ``has_begun`` unguarded stays so."""
        guard_state = substate(state, GUARD)
        self._codec = codec
        self._created: StepGuard | None = None
        if guard_state:
            self._guard.restore(guard_state)
        self._is_allowed = bool(guard_state) or not has_begun
        self.is_wanted = bool(guard_state)
        self.is_active = False
        self.halvings = 0
        self.sketch = None

    @property
    def _guard(self) -> StepGuard:
        self._created = self._created or StepGuard(self._codec, self._four_bits, self._warn)
        return self._created

    def _warn(self, text: str) -> None:
        warnings.warn(f"{self._interface}: {text}", RuntimeWarning, stacklevel=2)

    @property
    def damping(self) -> float:
        """The factor for this step's residuals."""
        return self._guard.damping if self.is_active else 1.0

    def word(self) -> bytes:
        """Return this rank's part of the note with which the ranks begin a step."""
        return b" %s%d" % (_WORD, self._guard.halvings) if self.is_wanted and self._is_allowed else b""

    def agree(self, words: Collection[bytes]) -> None:
        """Begin a step, given the words of all ranks' notes."""
        asked_halvings = [int(word.removeprefix(_WORD)) for word in words if word.startswith(_WORD)]
        self.is_active = bool(asked_halvings)
        self.halvings = max(asked_halvings, default=0)
        if asked_halvings:
            self.is_wanted = self._is_allowed = True

    def settle(self) -> None:
        """Count the last step."""
        sketch = self.sketch
        self.sketch = None
        if sketch is not None:
            self._guard.observe(sketch)

    def state(self) -> dict[str, Tensor]:
        """Return the entries for a checkpoint."""
        return flatten_state({GUARD: self._guard.state()}) if self.word() else {}
