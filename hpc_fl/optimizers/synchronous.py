"""Synchronous data-parallel training around any torch optimiser.

Chen, Pan, Monga, Bengio, Jozefowicz: Revisiting Distributed Synchronous SGD, 2016.
"""

import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Final

import torch
from torch import Tensor

from hpc_fl.collectives import reduction
from hpc_fl.collectives.collective import Reduced
from hpc_fl.collectives.factory import Route
from hpc_fl.collectives.node_link import warn_of_small_saving
from hpc_fl.compression import Codec
from hpc_fl.compression.registry import named_codec
from hpc_fl.core.state import flatten_state, substate
from hpc_fl.errors import ConfigError
from hpc_fl.exchange.upgrade import upgrade_guards
from hpc_fl.optimizers.buckets.bucket import Bucket
from hpc_fl.optimizers.delay_compensation import (
    DelayCompensation,
    correctable_momentum,
    is_supported,
    require_supported,
)
from hpc_fl.optimizers.local import GRADIENT, LocalOptimizer
from hpc_fl.optimizers.method import SIGN_LOOKAHEAD, rounding_for
from hpc_fl.optimizers.saved_state import (
    per_parameter_faults,
    reduction_faults,
    require_intact,
    tensor_faults,
)
from hpc_fl.optimizers.step_guard import StepGuard, can_diverge, guard_faults
from hpc_fl.strategies.delay import PER_STEP, FeedbackDelay

_HALVED: Final = b"/"
"""Follows the kinds of a rank's gradients in its note, once for each halving of the extrapolation."""


@dataclass(eq=False)
class SynchronousOptimizer(LocalOptimizer):
    """Wraps a torch optimiser so that it steps on the mean gradient of all ranks.

    Parameters stay bitwise identical on all ranks if the wrapped optimiser is deterministic. Averaged buffers
    (BatchNorm statistics) stay local. Every rank must construct the wrapper. :class:`LocalOptimizer`
    describes the fields ``model``, ``optimizer``, ``comm``, ``transforms`` and ``ledger``.

    Attributes:
        codec: The gradients' codec or its name, with error feedback if needed. None sends float32.
        levels: Whether only each node's sum is compressed, as in :func:`hpc_fl.collectives.reduction`.
        scheme: How top-k selections are summed, as in :class:`hpc_fl.collectives.SparseSum`.
        lookahead: The steps by which the weights are extrapolated, so that momentum does not turn error
            feedback's delay into an oscillation (:mod:`hpc_fl.optimizers.delay_compensation`). None corrects
            torch's SGD, Adam and AdamW under a coarse codec, such as 1-bit or top-k, and 0 corrects nothing.

    Example:
        ```python
        model = FlatModel(module)
        optimizer = SynchronousOptimizer(model, torch.optim.SGD(model.parameters, lr=0.1), world)
        ```
    """

    codec: Codec | str | None = field(default=None, kw_only=True)
    levels: int | None = field(default=None, kw_only=True)
    scheme: str = field(default="auto", kw_only=True)
    lookahead: float | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.codec = named_codec(self.codec, [param.shape for param in self.model.parameters], per_step=True)
        route = Route(self.levels, self.scheme).arguments(self.codec)
        self._reduction = reduction(self._transport, self.codec, ledger=self.ledger, **route)
        self._bucket = Bucket(0, self.model.parameters, torch.float32, 1.0)
        # With error feedback, what is decoded for a parameter without a gradient joins its next gradient.
        self._bucket.share = float(self._reduction.feedback)

        warn_of_small_saving(self._reduction, self._bucket.n, self.model.device)
        advice = PER_STEP.four_bits
        if rounding_for(self.optimizer) == "nearest":  # SGD can diverge under fourbit's adaptive rounding.
            advice = 'codec=QSGD(4, rounding="nearest")'
        if self._transport.size > 1:
            self._watch.check_sparsity(self.optimizer, self.codec, 'codec="qtopk"', advice)

        # Under a coarse codec, momentum needs extrapolated steps, and a guard against oscillation.
        delay = FeedbackDelay(self.codec, self._reduction.feedback and self._transport.size > 1, PER_STEP)
        is_guarded = self.lookahead or (delay.is_long and correctable_momentum(self.optimizer))
        reversals = self.lookahead is None and can_diverge(self.optimizer)
        self._guard = StepGuard(self.codec, advice, self._warn, reversals=reversals) if is_guarded else None
        if self.lookahead is None:
            self._extrapolation = SIGN_LOOKAHEAD if self._guard else 0.0
        else:
            self._extrapolation = self.lookahead
        if not 0 <= self._extrapolation < inf or (self._extrapolation and not is_supported(self.optimizer)):
            raise ConfigError(
                f"lookahead: got {self.lookahead} with {type(self.optimizer).__name__}; expected 0, or with "
                "torch's SGD, Adam or AdamW a number of steps"
            )
        self._fix("model", "codec", "levels", "scheme", "lookahead")

    def _warn(self, text: str) -> None:
        if self._rank == 0:
            warnings.warn(f"SynchronousOptimizer: {text}", RuntimeWarning, stacklevel=2)

    def _damp_oscillation(self, mean: Tensor, *, has_counted: bool) -> None:
        if self._guard and self._extrapolation:
            self._guard.observe(mean)
            if self._guard.damping < 1 and has_counted:
                self._reduction.scale_residuals(self._guard.damping)

    def _step_optimizer(self, halvings: int) -> None:
        if not self._extrapolation:
            self.optimizer.step()
            return
        compensation = DelayCompensation(self._extrapolation)
        compensation.due = True
        compensation.halvings = halvings
        with compensation.attach(require_supported(self.optimizer)):
            self.optimizer.step()

    @torch.no_grad()
    def step(self, weight: float = 1.0) -> Reduced:
        """Average the gradients over all ranks and step the wrapped optimiser. Every rank must call this.

        A rank with a non-finite gradient is excluded. If all ranks are excluded, the parameters stay
        unchanged. Errors of the reduction propagate. Gradients are local until this call, so clipping before
        it applies to each rank's own.

        Args:
            weight: This rank's weight in the mean, such as its batch size.

        Returns:
            The total weight and the excluded ranks.
        """
        self.model.require_joined()
        self.model.require_none_unfrozen()
        self._require_same_parameters()

        bucket = self._bucket
        bucket.begin()
        bucket.fill()
        gradient = bucket.flat
        self._transforms.per_party({GRADIENT: gradient.unsqueeze(0)}, [self._rank], self.steps)

        # Every rank receives every rank's note: a character for each gradient (sparse, dense or missing),
        # then a mark for each halving. All ranks use the most halvings, so that their steps stay equal.
        note = bucket.kinds.encode() + _HALVED * (self._guard.halvings if self._guard else 0)
        reduced = self._reduction.allreduce(gradient, weight, self.steps, note)
        if reduced.weight > 0:
            self._damp_oscillation(gradient, has_counted=weight > 0 and self._rank not in reduced.left_out)
            self._transforms.aggregate({GRADIENT: gradient})
            included = (kinds for rank, kinds in enumerate(reduced.notes) if rank not in reduced.left_out)
            bucket.give([kinds.rstrip(_HALVED).decode() for kinds in included])
            halvings = max(rank_note.count(_HALVED) for rank_note in reduced.notes)
            self._step_optimizer(halvings)

        self.zero_grad()
        self.steps += 1
        self._watch.count(dropped=bool(reduced.left_out))
        return reduced

    def state_dict(self) -> dict[str, Tensor]:
        """Return copies of this rank's step count and error-feedback state.

        Every rank saves its own, together with the state of the model and of the wrapped optimiser.
        """
        state = flatten_state({"reduction": self._reduction.state(), "carry": self._bucket.state()})
        if self._guard and self._extrapolation:
            state |= self._guard.state()
        return {"steps": torch.tensor(self.steps)} | {name: tensor.clone() for name, tensor in state.items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Continue from a saved state. Every rank must call it, with states of the same step.

        Args:
            state: This rank's :meth:`state_dict`, on any device.

        Raises:
            CheckpointError: If an entry is missing, misshapen or not finite. Nothing is changed then.
        """
        require_intact(type(self).__name__, self._faults(state))
        steps = torch.tensor(0)
        self._fill({"steps": steps}, state)
        self.steps = int(steps)
        if self._guard:
            self._guard.restore(upgrade_guards(state))
            if self.lookahead is None:  # The state continues with the method that it began with.
                is_corrected = not self.steps or not state.keys().isdisjoint(self._guard.state())
                self._extrapolation = SIGN_LOOKAHEAD if is_corrected else 0.0
        self._reduction.restore(substate(state, "reduction"))
        self._bucket.restore(substate(state, "carry"))

    def _faults(self, state: Mapping[str, Tensor]) -> Iterator[str]:
        yield from tensor_faults(state)
        yield from guard_faults(state)
        yield from reduction_faults(substate(state, "reduction"), self._bucket.n, "reduction.")
        yield from per_parameter_faults(substate(state, "carry"), self._bucket.parameters, "carry.")

    def close(self) -> None:
        """Free the communication resources. Every rank must call this."""
        self._reduction.close()
