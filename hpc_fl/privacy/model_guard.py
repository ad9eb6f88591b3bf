"""The rule on which every epsilon rests, and its enforcement while a model trains and is evaluated.

Each parameter and buffer of the global model either changes only through the mechanism's output, or keeps a
value that no private row has touched. :mod:`hpc_fl.engine.trials.private` covers the passes that build
the model.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Final, Literal

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.gradients import preserved_freezing
from hpc_fl.errors import ModelError, few
from hpc_fl.models.state.preserve import Digest, digest, state_tensors
from hpc_fl.privacy.record import PrivacyRecord

OnLeak = Literal["raise", "withdraw", "withdraw_earlier"]
"""Whether a leak is an error, withdraws the epsilon, or also voids a stored run's earlier epsilons."""

EARLIER_EPSILONS: Final = "the epsilons that an older release recorded are invalid: "
"""The start of each reason under ``withdraw_earlier``."""


class ModelGuard:
    """Detects writes to the tensors of a model that no update carries, by comparing their values.

    These are the frozen parameters, the constant buffers, tensors saved as extra state, and any new tensor.

    Args:
        model: The model, which no private row has touched yet.
        record: This rank's record. Nothing is checked once it has a reason why no epsilon holds.
        on_leak: The response to a leak.
        constants: The digests of the constants, if an earlier guard of the same module has taken them.
        advice: The sentence that says how to train in spite of a leak, if the run can.
    """

    def __init__(
        self,
        model: FlatModel,
        record: PrivacyRecord,
        on_leak: OnLeak = "raise",
        constants: dict[str, Digest] | None = None,
        advice: str = "",
    ) -> None:
        self._model = model
        self._record = record
        self._on_leak = on_leak
        self._advice = advice
        # A model with averaged or local buffers is rejected where the noise is built.
        segment_names = {segment.name for segment in (*model.segments, *model.buffer_segments)}
        self._updated = segment_names | {*model.local_state()}
        self.constants = self._digests() if constants is None else constants

    def for_model(self, model: FlatModel) -> ModelGuard:
        """Return the guard of ``model``, which is this guard's model or a twin of it."""
        return ModelGuard(model, self._record, self._on_leak, self.constants, self._advice)

    def _digests(self) -> dict[str, Digest]:
        tensors = state_tensors(self._model.module)
        return {name: digest(tensor) for name, tensor in tensors.items() if name not in self._updated}

    def check(self) -> None:
        """Call :meth:`report` if a constant has changed. Call this before anything is sent or saved."""
        self._model.require_joined()
        if not self._record.unbounded:
            # The symmetric difference finds the tensors that have changed, appeared or disappeared.
            changed = {name for name, _ in self._digests().items() ^ self.constants.items()}
            self.report(changed)

    @contextmanager
    def trial(self) -> Iterator[None]:
        """Undo what the block's passes write to the trainable parameters, and check the other tensors."""
        values = self._model.values.clone()
        with preserved_freezing(self._model.parameters):
            yield
        self._model.load(values)
        self._model.clear_grads()
        self.check()

    def report(self, names: Collection[str]) -> None:
        """Withdraw the run's epsilon if the model has written to any of the named tensors.

        Raises:
            ModelError: Instead, under ``on_leak="raise"``.
        """
        if not names or (self._on_leak == "raise" and self._record.unbounded):
            return
        only_parameters = set(names) <= dict(self._model.module.named_parameters()).keys()
        kind = "parameter" if only_parameters else "tensor"
        reason = f"the forward pass changes the {kind} {few(sorted(names))} outside the noise"
        if self._on_leak == "raise":
            raise ModelError(
                f"no epsilon would hold, because {reason}, which can reveal the samples. Remove that write "
                "(max_norm, for an nn.Embedding), or make it on public data in the function that builds "
                f"the model. {self._advice}".rstrip()
            )
        prefix = EARLIER_EPSILONS if self._on_leak == "withdraw_earlier" else ""
        self._record.no_bound(f"{prefix}{reason} (as nn.Embedding does with max_norm)")
