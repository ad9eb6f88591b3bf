"""What the optimisers share: momentum and variance of the ranks' mean gradient, and how momentum travels.

Kingma, Ba: Adam, ICLR 2015; Loshchilov, Hutter: Decoupled Weight Decay Regularization, ICLR 2019. With g the
mean gradient and t the number of the step, from 1:

    m <- beta1 m + (1 - beta1) g          v <- beta2 v + (1 - beta2) g^2
    d = sqrt(v / (1 - beta2^t)) + eps     x <- (1 - lr * decay) x - lr / (1 - beta1^t) * m / d
"""

from abc import abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from math import inf, sqrt
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.collective import Reduced, Reduction
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Transforms
from hpc_fl.flat import FlatModel
from hpc_fl.optimizers.late import mean_variances, noted, say_late
from hpc_fl.optimizers.local import GRADIENT, PerStep
from hpc_fl.state import flatten_state, substate

_STEPS: Final = "steps"


@dataclass(eq=False)
class Moments(PerStep):
    """An optimiser of the parameters of ``model``, which begin with the same bits on every rank.

    ``dense`` and ``compressed`` are means over the ranks (:func:`hpc_fl.collectives.reduction`), of
    this optimiser alone; whoever made them closes them. In place of 1 bit any codec will do that contracts,
    with its error feedback. ``lr`` may be set between steps, alike on every rank. ``weight_decay`` is
    decoupled. Averaged buffers (BatchNorm) stay each rank's own.

    ``preconditioned``: momentum travels as m / d, so that the error of an element is in proportion to the
    steps that it makes. As m, which is how the papers write it, an element with a small variance gets the
    error of the large ones, enlarged by 1 / d.

    ``transforms`` change each rank's gradient before it goes into momentum. After a dense step they are given
    the mean ``gradient``, after a compressed one the mean ``momentum``. They need ``rank``, this process's.

    A parameter of which no rank has a gradient stays as it is, and so does its state. t above is its own:
    ``ages`` (parameters, 2) int64 has the steps and the gradients in its variance.

    State: ``momentum``, ``variance`` and ``denominator`` (d above), (trainable,) float32 each. Making one is
    local. Raises :class:`ConfigError` for options out of range.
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
    _said = False

    def __post_init__(self) -> None:
        super().__init__(self.model, self.transforms, self.rank or 0)
        self._expect("lr", 0 < self.lr < inf, "a finite number above 0")
        in_range = len(self.betas) == 2 and all(0 <= beta < 1 for beta in self.betas)
        self._expect("betas", in_range, "two numbers, 0 or more and below 1,")
        self._expect("eps", 0 < self.eps < inf, "a finite number above 0")
        self._expect("weight_decay", 0 <= self.weight_decay < inf, "a finite number, 0 or more,")
        known = self.rank is not None or self.transforms is None
        self._expect("rank", known, "with transforms, this process's rank")
        self.refreshes = 0
        """How often the variance took in a gradient."""
        zeros = torch.zeros_like(self.model.params)
        self.momentum, self.variance, self.denominator = zeros, zeros.clone(), zeros.clone()
        self._idle: Tensor | None = None
        self.ages = torch.zeros(len(self.model.segments), 2, dtype=torch.int64)
        self._held: list[tuple[Tensor, Tensor]] = []
        self._late = np.empty(0, np.int64)

    def _expect(self, option: str, holds: bool, expected: str) -> None:
        if not holds:
            given = f"{option} = {getattr(self, option)}"
            raise ConfigError(f"{type(self).__name__}: {given} given; {expected} expected")

    @torch.no_grad()
    def step(self, weight: float = 1.0) -> Reduced:
        """Moves the parameters by the gradients of the last backward passes of all ranks.

        Every rank must call it. ``weight``: of this rank in the mean, as its number of samples where batches
        differ. A rank whose gradient is not finite is left out, and named in the result; where nobody's is
        finite, nothing moves and the step is not counted. Raises what :class:`Compressed` raises.
        """
        self._own_gradient()
        self._held = []
        reduced = self._advance(weight)
        if reduced.weight > 0:
            self._release()
            self.steps += 1
            self.ages[:, 0] += torch.tensor(self.model.has_grad)
            self.model.publish()
        return reduced

    @abstractmethod
    def _advance(self, weight: float) -> Reduced:
        """One step with this rank's gradient in ``model.grads``, which may be overwritten; leaves everything
        as it is where the reduction has no weight.
        """

    def _refresh(self, weight: float) -> Reduced:
        """Both moments, from the dense mean gradient."""
        gradient = self.model.grads
        reduced = self.dense.allreduce(gradient, weight, self.steps, self._note())
        if reduced.weight > 0:
            self._hear(reduced)
            self._hold(self.momentum)
            self._transforms.aggregate({GRADIENT: gradient})
            self.momentum.lerp_(gradient, 1 - self.betas[0])
            self._take_in(gradient)
            self._release()
            self._idle = None
            self._spread(self.denominator)
        return reduced

    def _take_in(self, gradient: Tensor) -> None:
        """One gradient more in the variance."""
        self.variance.mul_(self.betas[1]).addcmul_(gradient, gradient, value=1 - self.betas[1])
        self.refreshes += 1
        self.ages[:, 1] += torch.tensor(self.model.has_grad)

    def _hold(self, *more: Tensor) -> None:
        """Remembers, of the parameters without a gradient, what this step is not to change."""
        absent = [s for s, has in zip(self.model.segments, self.model.has_grad, strict=True) if not has]
        parts = [s.of(x) for s in absent for x in (self.model.params, self.variance, *more)]
        self._held = [(part, part.clone()) for part in parts]

    def _release(self) -> None:
        """Puts back what :meth:`_hold` has remembered."""
        for part, before in self._held:
            part.copy_(before)

    def _by_age(self, x: Tensor, column: int) -> list[tuple[Tensor, int]]:
        """Parts of ``x`` (trainable,) whose parameters have the same entry in that column of ``ages``."""
        ages = self.ages[:, column].tolist()
        if len(set(ages)) == 1:
            return [(x, ages[0])]
        return [(segment.of(x), age) for segment, age in zip(self.model.segments, ages, strict=True)]

    def _spread(self, out: Tensor) -> Tensor:
        """d of the variance as it is, in ``out``."""
        torch.sqrt(self.variance, out=out)
        for part, age in self._by_age(out, 1):
            part.div_(sqrt(1 - self.betas[1] ** max(1, age)))
        return out.add_(self.eps)

    @property
    def _rate(self) -> float:
        """What m / d is multiplied by in this step."""
        return self.lr / (1 - self.betas[0] ** (self.steps + 1))

    @property
    def _kept(self) -> float:
        """What weight decay leaves of the parameters in this step."""
        return 1 - self.lr * self.weight_decay

    def _walk(self) -> None:
        """Moves the parameters by this step, along m / d."""
        tensors = self.model.params, self.momentum, self.denominator
        for (params, age), (m, _), (d, _) in zip(*(self._by_age(x, 0) for x in tensors), strict=True):
            params.mul_(self._kept).addcdiv_(m, d, value=-self.lr / (1 - self.betas[0] ** (age + 1)))

    @property
    def idle(self) -> Tensor:
        """The indices of the elements that no gradient has reached (int64): they stay where they are.

        Without a variance there is no step for them, and an encoding without a zero (1 bit) would give them
        one. Their ``denominator`` is infinite.
        """
        if self._idle is None:
            self._idle = (self.variance == 0).nonzero().squeeze(1)
            self.denominator.index_fill_(0, self._idle, inf)
        return self._idle

    def _mixed(self) -> Tensor:
        """This rank's momentum with its gradient in it, in place of the gradient (trainable,)."""
        return self.model.grads.mul_(1 - self.betas[0]).add_(self.momentum, alpha=self.betas[0])

    def _exchange(self, momentum: Tensor, weight: float, *, frozen: bool = True) -> Reduced:
        """Overwrites a rank's ``momentum`` (trainable,) by the mean, encoded on the way; 0 where idle.
        ``frozen``: whether the variance takes in no gradients any more.
        """
        idle = self.idle
        if frozen:
            self._notice(momentum)
        self._scale_units(momentum, Tensor.div_)
        reduced = self.compressed.allreduce(momentum, weight, self.steps, self._note())
        self._scale_units(momentum, Tensor.mul_)
        if reduced.weight > 0:
            self._hear(reduced)
            self._hold()
            self._transforms.aggregate({"momentum": momentum})
        momentum.index_fill_(0, idle, 0.0)
        if reduced.weight > 0:
            self._admit(reduced)
        return reduced

    def _stay(self, momentum: Tensor) -> None:
        """Where no rank has a gradient, puts this rank's momentum into the mean ``momentum``; what the
        encoding has brought beside it stays in it, as error feedback has counted it as sent.
        """
        for segment, has in zip(self.model.segments, self.model.has_grad, strict=True):
            if not has:
                segment.of(momentum).add_(segment.of(self.momentum), alpha=1 - self.betas[0])

    def _note(self) -> bytes:
        """Also the elements that have got their first gradient since the variance is frozen."""
        has = self.model.has_grad
        return bytes(has) + self._late.tobytes() if len(self._late) else super()._note()

    def _notice(self, x: Tensor) -> None:
        """Notes the idle elements for which ``x`` (trainable,) has something."""
        late = self.idle[x[self.idle] != 0]
        if len(late):
            self._late = np.union1d(self._late, late.cpu().numpy())

    def _admit(self, reduced: Reduced) -> None:
        """Lets the elements train that some rank has noted, from the next step on."""
        segments = self.model.segments
        self._late = np.empty(0, np.int64)
        late = noted(reduced, len(segments))
        if not len(late):
            return
        ages = {segment.name: age for segment, (_, age) in zip(segments, self.ages.tolist(), strict=True)}
        found = mean_variances(self.variance, segments, late)
        for name, places, mean in found:
            self.variance[places] = mean
            self.denominator[places] = sqrt(mean / (1 - self.betas[1] ** max(1, ages[name]))) + self.eps
        self._idle = self.denominator.isinf().nonzero().squeeze(1)
        rank = getattr(getattr(self.compressed, "transport", None), "rank", self.rank or 0)
        if found and rank == 0 and not self._said:
            self._said = True
            say_late(type(self).__name__, [name for name, _, _ in found], len(late))

    def _scale_units(self, momentum: Tensor, scale: Callable[[Tensor, Tensor], Tensor]) -> None:
        """Divides ``momentum`` by the units in which it travels, or multiplies it by them, in place."""
        if self.preconditioned:
            scale(momentum, self.denominator)

    def state_dict(self) -> dict[str, Tensor]:
        """Copies of what is kept between steps, also by the reductions for this rank; not the parameters."""
        kept = {_STEPS: torch.tensor([self.steps, self.refreshes])} | self._state()
        kept |= flatten_state({"dense": self.dense.state(), "compressed": self.compressed.state()})
        return {name: tensor.detach().clone() for name, tensor in kept.items()}

    def load_state_dict(self, first: Mapping[str, Tensor], *others: Mapping[str, Tensor]) -> None:
        """Takes over :meth:`state_dict` of this rank, or, in a smaller world, of several ranks: what is the
        same on all comes from the first, what the reductions kept is added up.

        In a larger world, new ranks load one without the entries ``compressed.*`` and ``dense.*``. Raises
        :class:`CheckpointError` for entries that are missing or of another shape; nothing is changed then.
        """
        own = self._state()
        counts = torch.zeros(2, dtype=torch.int64)
        if _STEPS in first:  # states of earlier versions have no ages
            first = {"ages": first[_STEPS].expand_as(self.ages), **first}
        self._fill({_STEPS: counts, **own}, first)
        self.steps, self.refreshes = counts.tolist()
        endless = self.denominator.isinf()
        self._idle = endless.nonzero().squeeze(1) if bool(endless.any()) else None
        self.dense.restore(*(substate(state, "dense") for state in (first, *others)))
        self.compressed.restore(*(substate(state, "compressed") for state in (first, *others)))

    def _state(self) -> dict[str, Tensor]:
        """What is kept beside the reductions: the tensors themselves."""
        moments = {"momentum": self.momentum, "variance": self.variance, "denominator": self.denominator}
        return moments | {"ages": self.ages}
