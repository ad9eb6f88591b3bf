"""0/1 Adam: increasingly rare variance updates (refreshes), then local steps between 1-bit exchanges.

Lu, Li, Zhang, De Sa, He: Maximizing Communication Efficiency for Large-scale Training via 0/1 Adam, ICLR
2023. With rho = lr / (1 - beta1^t), on rank i:

    refresh   g dense, a step of Adam: m and v
    else      m_i <- beta1 m_i + (1 - beta1) g_i       u_i <- u_i + rho m_i
      local     x_i <- (1 - lr * decay) x_i - rho m_i / d
      exchange  u <- the mean of all u_i, encoded with error feedback;   m <- u / (sum of rho)
                x <- (product of 1 - lr * decay) x_then - u / d,   sums and product since the last exchange

Refreshes are at steps k_0 = 0, k_(j+1) = k_j + 2^floor(j / kappa), until ``freeze``. From there on ranks
exchange every 1, 2, 4, ... steps up to ``longest``, which doubles every ``doubling`` steps. As in the
authors' own code, a refresh has no second exchange for m, whose mean follows from that of g.
"""

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Final

import torch
from torch import Tensor

from hpc_fl.collectives.collective import Reduced
from hpc_fl.optimizers.onebit.moments import Moments

_AFTER_EXCHANGE: Final = (0.0, 0.0, 1.0, 0.0)
"""The counters just after an exchange: local steps, sum of rho, product of 1 - lr * decay, sum of weights."""


def refreshes(step: int, kappa: int) -> bool:
    """Return whether the variance is updated in ``step``. The interval doubles every kappa updates."""
    level = (step // kappa + 1).bit_length() - 1
    # Each level has kappa refreshes, 2^level steps apart, and starts where the previous level ends.
    return (step - kappa * ((1 << level) - 1)) % (1 << level) == 0


def exchanges(since: int, doubling: int, longest: int) -> bool:
    """Return whether the ranks synchronise in step ``since``, counted from 0 at the variance freeze."""
    level = min(since // doubling, longest.bit_length())
    return (since + 1) % min(1 << level, longest) == 0


@dataclass(eq=False)
class ZeroOneAdam(Moments):
    """0/1 Adam: compressed momentum with a rarely updated variance, and optional local steps.

    Between exchanges each rank has its own parameters and momentum, so evaluate and save only when
    ``local_steps`` is 0. The additional state is ``anchor`` (the parameters at the last exchange) and
    ``gathered`` (the accumulated update). :meth:`step` raises :class:`ConfigError` if ``lr`` is 0 outside a
    variance update, because momentum is recovered by dividing by it. :class:`Moments` describes the other
    fields.

    Attributes:
        kappa: The number of variance updates after which their interval doubles.
        freeze: The step (at least 1) at which the variance is frozen and local steps begin. None keeps
            updating the variance and takes no local steps.
        doubling: The number of steps after which the interval between exchanges doubles.
        longest: The maximum interval between exchanges. 1 disables local steps.
    """

    _: KW_ONLY
    kappa: int = 16
    freeze: int | None = None
    doubling: int = 32768
    longest: int = 16

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_option("kappa", self.kappa >= 1, "1 or more")
        self._check_option("freeze", self.freeze is None or self.freeze >= 1, "1 or more, or None,")
        self._check_option("doubling", self.doubling >= 1, "1 or more")
        self._check_option("longest", self.longest >= 1, "1 or more")

        size = 0 if self.freeze is None or self.longest == 1 else self.momentum.numel()
        self.anchor = torch.zeros(size, dtype=torch.float32, device=self.model.device)
        self.gathered = torch.zeros(size, dtype=torch.float32, device=self.model.device)
        self._since = torch.tensor(_AFTER_EXCHANGE, dtype=torch.float64)
        self._had_grad = [False] * len(self.model.segments)

    @property
    def local_steps(self) -> int:
        """The number of local steps since the last exchange. It is the same on all ranks."""
        return int(self._since[0])

    def _advance(self, weight: float) -> Reduced:
        frozen = self.freeze is not None and self.steps >= self.freeze
        if not frozen and refreshes(self.steps, self.kappa):
            return self._adam_step(weight)
        self._check_option("lr", self.lr > 0, "above 0 (m is found by a division by it)")
        if not frozen or exchanges(self.steps - (self.freeze or 0), self.doubling, self.longest):
            return self._exchange_step(weight, frozen)
        return self._local_step(weight)

    def _adam_step(self, weight: float) -> Reduced:
        reduced = self._refresh(weight)
        if reduced.weight > 0:
            self._apply_update()
        return reduced

    def _exchange_step(self, weight: float, frozen: bool) -> Reduced:
        """Average u, the sum of rho * m since the last exchange, and redo those steps with the mean."""
        params = self.model.params
        rate = self._rate
        local_steps, rate_sum, decay_product, weight_sum = self._since.tolist()
        gathered = self._local_momentum().mul_(rate)
        if local_steps:
            gathered.add_(self.gathered)
        self.model.has_grad = [
            had or has for had, has in zip(self._had_grad, self.model.has_grad, strict=True)
        ]

        reduced = self._exchange(gathered, weight + weight_sum, frozen=frozen, unit=rate_sum + rate)
        if reduced.weight > 0:
            self._had_grad = [False] * len(self._had_grad)
            # Return to the parameters of the last exchange, which all ranks share.
            if local_steps:
                params.copy_(self.anchor)
                self._save_unused()
            self._preserve_unused(gathered)
            params.mul_(decay_product * self._decay_factor).addcdiv_(gathered, self.denominator, value=-1)
            torch.div(gathered, rate_sum + rate, out=self.momentum)
            self._since.copy_(torch.tensor(_AFTER_EXCHANGE, dtype=torch.float64))
        return reduced

    def _preserve_unused(self, momentum: Tensor) -> None:
        """Adjust the summed update so that parameters without gradients keep their last synchronised m."""
        local_steps, rate_sum, _, _ = self._since.tolist()
        decayed = self.betas[0] ** local_steps or 1.0  # without beta1 there is no m
        for segment, has_grad in zip(self.model.segments, self.model.has_grad, strict=True):
            if not has_grad:
                # Without gradients, m has only decayed, so the synchronised one is m / decayed. Replace what
                # the steps have added to the sum by that m times the sum of rho.
                gathered = segment.of(momentum)
                m = segment.of(self.momentum)
                gathered.add_(m, alpha=(rate_sum + self._rate) / decayed - self._rate * self.betas[0])
                if local_steps:
                    gathered.sub_(segment.of(self.gathered))

    def _local_step(self, weight: float) -> Reduced:
        """Take a step without communication.

        The step is counted whatever its weight, so that all ranks count alike. Which parameters had a
        gradient on any rank becomes known only at the next exchange.
        """
        rate = self._rate
        self._had_grad = [had or has for had, has in zip(self._had_grad, self.model.has_grad, strict=True)]
        frozen = [segment.of(self.model.params) for segment in self.model.frozen_segments()]
        self._saved = [(part, part.clone()) for part in frozen]
        self.model.has_grad = [True] * len(self._had_grad)
        if not self.local_steps:
            self.anchor.copy_(self.model.params)
            self.gathered.zero_()

        self.momentum.copy_(self._local_momentum())
        self._record_late(self.momentum)
        self.momentum.index_fill_(0, self.idle, 0.0)
        # Clamping would hide an infinity, which must exclude this rank from the exchange. The product is NaN
        # if the sum is not finite and 0 otherwise.
        not_finite = self.momentum.sum() * 0
        self._clamp(self.momentum, self._most_local_step)
        self.momentum[:1].add_(not_finite)

        self.gathered.add_(self.momentum, alpha=rate)
        self.model.params.mul_(self._decay_factor).addcdiv_(self.momentum, self.denominator, value=-rate)

        _, rate_sum, decay_product, weight_sum = self._since.tolist()
        counters = (
            self.local_steps + 1,
            rate_sum + rate,
            decay_product * self._decay_factor,
            weight_sum + weight,
        )
        self._since.copy_(torch.tensor(counters, dtype=torch.float64))
        return Reduced(1.0, ())

    def load_state_dict(self, first: Mapping[str, Tensor], *others: Mapping[str, Tensor]) -> None:
        super().load_state_dict(first, *others)
        self._had_grad = [self.local_steps > 0] * len(self._had_grad)  # the flags are not saved

    def _state(self) -> dict[str, Tensor]:
        return super()._state() | {"anchor": self.anchor, "gathered": self.gathered, "since": self._since}
