"""The base class of the 1-bit optimisers: Adam's moments, and the compressed exchange of momentum.

Kingma, Ba: Adam, ICLR 2015; Loshchilov, Hutter: Decoupled Weight Decay Regularization, ICLR 2019. With g the
mean gradient and t the number of the step, from 1:

    m <- beta1 m + (1 - beta1) g          v <- beta2 v + (1 - beta2) g^2
    d = sqrt(v / (1 - beta2^t)) + eps     x <- (1 - lr * decay) x - lr / (1 - beta1^t) * m / d

An element is *idle* while its variance is 0. It is *late* if its first gradient comes after the variance was
frozen. A *note* is a few bytes that each rank sends to all others along with a reduction.
"""

from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass
from math import inf, sqrt
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.collective import Reduced, Reduction
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.state import flatten_state, substate
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Transforms
from hpc_fl.optimizers.local import GRADIENT, PerStep
from hpc_fl.optimizers.onebit.late_gradients import mean_variances, reported_late_elements, warn_late_elements
from hpc_fl.optimizers.onebit.master_weights import MasterWeights
from hpc_fl.optimizers.saved_state import reduction_faults, require_intact, tensor_faults
from hpc_fl.optimizers.upgrade import upgrade_ages

_STEPS: Final = "steps"
_MASTER: Final = "master"
_MOST_STEP: Final = 3.0
"""The bound on |m| / d. Adam's own variance keeps that ratio about this low, but a frozen one does not: a
feature that first appears after the freeze would take steps of thousands of learning rates.
"""


@dataclass(eq=False)
class Moments(PerStep):
    """The base class of 1-bit Adam, 1-bit LAMB and 0/1 Adam. Construction is not a collective call.

    The state consists of ``momentum``, ``variance`` and ``denominator`` (Adam's sqrt(v) + eps, called d),
    each (trainable,) float32. A parameter without a gradient on any rank keeps its values and its state. Bias
    correction is therefore per parameter: ``ages`` (parameters, 2) counts its steps and its variance updates.
    Averaged buffers (BatchNorm statistics) stay local. Parameters of 16 bits are updated in float32 master
    weights, which are part of the state.

    Attributes:
        model: The model, with bitwise identical parameters on all ranks.
        dense: An uncompressed mean (:func:`hpc_fl.collectives.reduction`) used only by this optimiser. The
            caller closes it.
        compressed: A second such mean, with 1-bit or any other contractive codec and error feedback.
        lr: The learning rate. It may be changed between steps, equally on all ranks.
        betas: The decay rates of momentum and variance.
        eps: The term added to the denominator.
        weight_decay: The decoupled weight decay, as in AdamW.
        preconditioned: Whether momentum is sent as m / d, so that each element's compression error is
            proportional to its steps. The papers send m, which gives low-variance elements the error of the
            large ones, amplified by 1 / d.
        transforms: Applied to each rank's gradient, and then to the mean ``gradient`` of a dense step or the
            mean ``momentum`` of a compressed step.
        rank: This process's rank. It is required with ``transforms``.

    Raises:
        ConfigError: If an option is out of range.
    """

    model: FlatModel
    dense: Reduction
    compressed: Reduction
    _: KW_ONLY
    lr: float = 1e-3
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8
    weight_decay: float = 0.0
    preconditioned: bool = True
    transforms: Transforms | None = None
    rank: int | None = None
    _warned_late = False

    def __post_init__(self) -> None:
        super().__init__(self.model, self.transforms, self.rank or 0)
        self._check_option("lr", 0 < self.lr < inf, "a finite number above 0")
        in_range = len(self.betas) == 2 and all(0 <= beta < 1 for beta in self.betas)
        self._check_option("betas", in_range, "two numbers, 0 or more and below 1,")
        self._check_option("eps", 0 < self.eps < inf, "a finite number above 0")
        self._check_option("weight_decay", 0 <= self.weight_decay < inf, "a finite number, 0 or more,")
        has_needed_rank = self.rank is not None or self.transforms is None
        self._check_option("rank", has_needed_rank, "with transforms, this process's rank")

        self.refreshes = 0
        """The number of variance updates so far."""
        zeros = torch.zeros_like(self.model.params)
        self.momentum = zeros
        self.variance = zeros.clone()
        self.denominator = zeros.clone()
        self._idle: Tensor | None = None
        self.ages = torch.zeros(len(self.model.segments), 2, dtype=torch.int64)
        self._saved: list[tuple[Tensor, Tensor]] = []
        self._late = np.empty(0, np.int64)
        self._master = MasterWeights(self.model)
        self._fix("transforms", "rank")

    def _check_option(self, option: str, holds: bool, expected: str) -> None:
        if not holds:
            given = f"{option} = {getattr(self, option)}"
            raise ConfigError(f"{type(self).__name__}: {given} given; {expected} expected")

    @torch.no_grad()
    def step(self, weight: float = 1.0) -> Reduced:
        """Update the parameters from the gradients of all ranks. Every rank must call this.

        A rank with a non-finite gradient is excluded. If all ranks are excluded, nothing changes and the step
        is not counted. Errors of the reductions propagate.

        Args:
            weight: This rank's weight in the mean, such as its batch size.

        Returns:
            The total weight and the excluded ranks.
        """
        self.model.require_none_unfrozen()
        self._own_gradient()
        self._master.collect()
        self._saved = []
        reduced = self._advance(weight)
        if reduced.weight > 0:
            self._restore_unused()
            self.steps += 1
            self.ages[:, 0] += torch.tensor(self.model.has_grad)
            self._master.publish()
        self._watch.count(dropped=bool(reduced.left_out))
        return reduced

    @abstractmethod
    def _advance(self, weight: float) -> Reduced:
        """Take one step from the local gradient in ``model.grads``, which may be overwritten.

        Nothing may change if the total weight of the reduction is 0.
        """

    def _refresh(self, weight: float) -> Reduced:
        """Average the gradient without compression, and update both moments from it."""
        gradient = self.model.grads
        reduced = self.dense.allreduce(gradient, weight, self.steps, self._note())
        if reduced.weight > 0:
            self._merge_has_grad(reduced)
            self._save_unused(self.momentum)
            self._transforms.aggregate({GRADIENT: gradient})
            self.momentum.lerp_(gradient, 1 - self.betas[0])
            self._update_variance(gradient)
            self._restore_unused()
            self._idle = None
            self._compute_denominator(self.denominator)
        return reduced

    def _update_variance(self, gradient: Tensor) -> None:
        """Update the variance with one gradient."""
        self.variance.mul_(self.betas[1]).addcmul_(gradient, gradient, value=1 - self.betas[1])
        self.refreshes += 1
        self.ages[:, 1] += torch.tensor(self.model.has_grad)

    def _save_unused(self, *more: Tensor) -> None:
        """Save the values, variance and ``more`` of parameters without a gradient, which must not change."""
        segments = zip(self.model.segments, self.model.has_grad, strict=True)
        unused = [segment for segment, has_grad in segments if not has_grad]
        parts = [
            segment.of(vector) for segment in unused for vector in (self.model.params, self.variance, *more)
        ]
        self._saved = [(part, part.clone()) for part in parts]

    def _restore_unused(self) -> None:
        """Restore the tensors that :meth:`_save_unused` saved."""
        for part, before in self._saved:
            part.copy_(before)

    def _by_age(self, x: Tensor, column: int) -> list[tuple[Tensor, int]]:
        """Split ``x`` into (view, count) pairs by a column of ``ages``. Equal counts give a single pair."""
        ages = self.ages[:, column].tolist()
        if len(set(ages)) == 1:
            return [(x, ages[0])]
        return [(segment.of(x), age) for segment, age in zip(self.model.segments, ages, strict=True)]

    def _compute_denominator(self, out: Tensor) -> Tensor:
        """Write the bias-corrected denominator d of the current variance to ``out`` and return it."""
        torch.sqrt(self.variance, out=out)
        for part, age in self._by_age(out, column=1):
            part.div_(sqrt(1 - self.betas[1] ** max(1, age)))
        return out.add_(self.eps)

    @property
    def _rate(self) -> float:
        """The bias-corrected learning rate of this step."""
        return self.lr / (1 - self.betas[0] ** (self.steps + 1))

    @property
    def _decay_factor(self) -> float:
        """The factor by which weight decay multiplies the parameters in this step."""
        return 1 - self.lr * self.weight_decay

    def _apply_update(self) -> None:
        """Apply weight decay and the Adam update m / d to the parameters."""
        tensors = self.model.params, self.momentum, self.denominator
        split_by_age = (self._by_age(tensor, column=0) for tensor in tensors)
        for (params, age), (momentum, _), (denominator, _) in zip(*split_by_age, strict=True):
            rate = self.lr / (1 - self.betas[0] ** (age + 1))
            params.mul_(self._decay_factor).addcdiv_(momentum, denominator, value=-rate)

    @property
    def idle(self) -> Tensor:
        """The int64 indices of the elements with zero variance, which no gradient has reached.

        These elements must not move, but a codec that cannot represent zero (1-bit) would move them. Their
        ``denominator`` is therefore set to infinity.
        """
        if self._idle is None:
            self._idle = (self.variance == 0).nonzero().squeeze(1)
            self.denominator.index_fill_(0, self._idle, inf)
        return self._idle

    def _local_momentum(self) -> Tensor:
        """Overwrite the gradient with the local momentum, beta1 m + (1 - beta1) g, and return it."""
        return self.model.grads.mul_(1 - self.betas[0]).add_(self.momentum, alpha=self.betas[0])

    def _exchange(
        self, momentum: Tensor, weight: float, *, frozen: bool = True, unit: float = 1.0
    ) -> Reduced:
        """Replace the local ``momentum`` by its compressed mean over the ranks, with idle elements set to 0.

        ``frozen`` says whether the variance is no longer updated. ``unit`` is the factor by which the caller
        has multiplied the momentum.
        """
        idle = self.idle
        if frozen:
            self._record_late(momentum)
        # Clamping would hide an infinity, which must exclude this rank. The product is NaN if the sum is not
        # finite and 0 otherwise, and is added to the first element after the clamp.
        not_finite = momentum.sum() * 0
        self._to_wire(momentum, self._most_local_step * unit)
        momentum[:1].add_(not_finite)

        reduced = self.compressed.allreduce(momentum, weight, self.steps, self._note())
        self._from_wire(momentum, _MOST_STEP * unit)

        if reduced.weight > 0:
            self._merge_has_grad(reduced)
            self._save_unused()
            self._transforms.aggregate({"momentum": momentum})
        momentum.index_fill_(0, idle, 0.0)
        if reduced.weight > 0:
            self._activate_late(reduced)
        return reduced

    @property
    def _most_local_step(self) -> float:
        """The bound on |m| / d before the exchange, where a large element would inflate the codec's scale.

        One rank's gradient is up to sqrt(ranks) times the mean that d describes, and enters m with 1 - beta1.
        """
        ranks = getattr(getattr(self.compressed, "transport", None), "size", 1)
        return _MOST_STEP * max(1.0, (1 - self.betas[0]) * sqrt(ranks))

    def _to_wire(self, momentum: Tensor, most: float) -> None:
        """Clamp ``momentum`` to ``most`` denominators, and convert it to the units in which it is sent."""
        if not self.preconditioned:
            self._clamp(momentum, most)
        self._scale_units(momentum, Tensor.div_)
        if self.preconditioned:  # The unit is now the denominator, so the bound needs no temporary.
            momentum.clamp_(-most, most)

    def _from_wire(self, momentum: Tensor, most: float) -> None:
        """Convert a received ``momentum`` back, and clamp it to ``most`` denominators."""
        if self.preconditioned:
            momentum.clamp_(-most, most)
        self._scale_units(momentum, Tensor.mul_)
        if not self.preconditioned:
            self._clamp(momentum, most)

    def _clamp(self, momentum: Tensor, most: float) -> None:
        bound = self.denominator * most
        momentum.clamp_(max=bound).clamp_(min=bound.neg_())

    def _preserve_unused(self, momentum: Tensor) -> None:
        """Undo the momentum decay, in the mean ``momentum``, of parameters that have no gradient on any rank.

        The codec's output for them is kept, because error feedback has counted it as sent.
        """
        for segment, has_grad in zip(self.model.segments, self.model.has_grad, strict=True):
            if not has_grad:
                segment.of(momentum).add_(segment.of(self.momentum), alpha=1 - self.betas[0])

    def _note(self) -> bytes:
        """Return the gradient flags, followed by the indices of this rank's late elements."""
        if len(self._late):
            return bytes(self.model.has_grad) + self._late.tobytes()
        return super()._note()

    def _record_late(self, x: Tensor) -> None:
        """Record the idle elements at which ``x`` (trainable,) is non-zero as late elements."""
        late = self.idle[x[self.idle] != 0]
        if len(late):
            self._late = np.union1d(self._late, late.cpu().numpy())

    def _activate_late(self, reduced: Reduced) -> None:
        """Give a variance to the late elements that any rank reported, so they train from the next step."""
        segments = self.model.segments
        self._late = np.empty(0, np.int64)
        late = reported_late_elements(reduced, len(segments))
        if not len(late):
            return

        ages = {segment.name: age for segment, (_, age) in zip(segments, self.ages.tolist(), strict=True)}
        substitutes = mean_variances(self.variance, segments, late)
        for name, places, mean in substitutes:
            self.variance[places] = mean
            self.denominator[places] = sqrt(mean / (1 - self.betas[1] ** max(1, ages[name]))) + self.eps
        self._idle = self.denominator.isinf().nonzero().squeeze(1)

        rank = getattr(getattr(self.compressed, "transport", None), "rank", self.rank or 0)
        if substitutes and rank == 0 and not self._warned_late:
            self._warned_late = True
            warn_late_elements(type(self).__name__, [name for name, _, _ in substitutes], len(late))

    def _scale_units(self, momentum: Tensor, scale: Callable[[Tensor, Tensor], Tensor]) -> None:
        """Apply ``scale`` (in-place division or multiplication) to convert momentum to or from wire units."""
        if self.preconditioned:
            scale(momentum, self.denominator)

    def state_dict(self) -> dict[str, Tensor]:
        """Return copies of the optimiser's state and this rank's error-feedback state, without the model."""
        state = {_STEPS: torch.tensor([self.steps, self.refreshes])} | self._state()
        state |= flatten_state({_MASTER: self._master.tensors()})
        state |= flatten_state({"dense": self.dense.state(), "compressed": self.compressed.state()})
        return {name: tensor.detach().clone() for name, tensor in state.items()}

    def load_state_dict(self, first: Mapping[str, Tensor], *others: Mapping[str, Tensor]) -> None:
        """Load saved states, possibly from a run with another number of ranks.

        Args:
            first: This rank's :meth:`state_dict`. When there are more ranks than before, a new rank loads any
                state without its ``compressed.*`` and ``dense.*`` entries.
            *others: When there are fewer ranks than before, the states of dropped ranks. Their error-feedback
                residuals are added to this rank's.

        Raises:
            CheckpointError: If an entry is missing, misshapen or not finite. Nothing is changed then.
        """
        for state in (first, *others):
            require_intact(type(self).__name__, self._faults(state))

        targets = self._state()
        counts = torch.zeros(2, dtype=torch.int64)
        first = upgrade_ages(first, self.ages)
        if substate(first, _MASTER):  # Earlier releases saved no master weights.
            targets |= flatten_state({_MASTER: self._master.tensors()})
        self._fill({_STEPS: counts, **targets}, first)

        self._master.invalidate()
        self.steps, self.refreshes = counts.tolist()
        infinite = self.denominator.isinf()
        self._idle = infinite.nonzero().squeeze(1) if bool(infinite.any()) else None
        self.dense.restore(*(substate(state, "dense") for state in (first, *others)))
        self.compressed.restore(*(substate(state, "compressed") for state in (first, *others)))

    def _faults(self, state: Mapping[str, Tensor]) -> Iterator[str]:
        yield from tensor_faults(state, unbounded=("denominator",))  # It is infinite for idle elements.
        yield from reduction_faults(substate(state, "compressed"), len(self.momentum), "compressed.")

    def _state(self) -> dict[str, Tensor]:
        """Return the state tensors by reference, without the state of the reductions."""
        moments = {"momentum": self.momentum, "variance": self.variance, "denominator": self.denominator}
        return moments | {"ages": self.ages}
