"""1-bit LAMB: a LAMB warm-up, then 1-bit compressed momentum with adaptive layer-wise scaling.

You et al.: Large Batch Optimization for Deep Learning: Training BERT in 76 minutes, ICLR 2020; Li, Awan,
Tang, Rajbhandari, He: 1-bit LAMB: Communication Efficient Large-Scale Large-Batch Training with LAMB's
Convergence Speed, HiPC 2022. With u = m / ((1 - beta1^t) d), by layer:

    warm-up   c = |x| / |u + decay x|, clipped to 0.01..10        a <- beta3 a + (1 - beta3) c
              x <- x - lr * c * (u + decay x)
    then      m as in 1-bit Adam; the gradient it stands for, (m - beta1 m_before) / (1 - beta1), goes into v
              r = max over the layer of (d at the end of the warm-up / d of v now)
              with decay, s = min(1, |u| / |u + decay x|) and r <- s r + 1 - s
              r clipped to 0.5..4, and within a tenth of the r before
              x <- x - lr * r * a * (u + decay x)
"""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Final

import torch
from torch import Tensor

from hpc_fl.collectives.collective import Reduced
from hpc_fl.optimizers.onebit.moments import Moments

RATIOS: Final = (0.01, 10.0)
FACTORS: Final = (0.5, 4.0)
CHANGE: Final = 0.1
"""The bounds of c and of r, and how much r may change in a step; all as in the paper."""
_ROW: Final = 4096
"""The elements per partial norm. torch splits one reduction across threads only from 32,768 elements."""


@dataclass(eq=False)
class OneBitLamb(Moments):
    """1-bit LAMB: dense LAMB steps, then compressed momentum. Each parameter tensor is one layer.

    Unless ``preconditioned`` is set, momentum is divided before compression by its layer's root mean square
    at the end of the warm-up, as in the paper. The per-layer float64 state is ``ratios`` (the averaged trust
    ratios), ``factors`` (their corrections) and ``magnitudes`` (the root mean squares). :class:`Moments`
    describes the other fields.

    Attributes:
        warmup: The number of dense LAMB steps, at least 1.
        beta3: The decay rate of the moving average of the trust ratios.
    """

    _: KW_ONLY
    warmup: int
    beta3: float = 0.9

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_option("warmup", self.warmup >= 1, "1 or more (steps that measure variance and ratios)")
        self._check_option("beta3", 0 <= self.beta3 < 1, "0 or more and below 1")

        segments = self.model.segments
        self._layers = [
            slice(segment.start, segment.stop) for segment in segments if segment.stop > segment.start
        ]
        shape = (len(self._layers),)
        self.ratios = torch.full(shape, 0.0, dtype=torch.float64, device=self.model.device)
        self.factors = torch.full(shape, 1.0, dtype=torch.float64, device=self.model.device)
        self.magnitudes = torch.full(shape, 1.0, dtype=torch.float64, device=self.model.device)

    def _advance(self, weight: float) -> Reduced:
        in_warmup = self.steps < self.warmup
        reduced = self._refresh(weight) if in_warmup else self._compressed_step(weight)
        if reduced.weight > 0:
            # The letters are those of the module's docstring. _growth uses ``model.grads`` as scratch memory,
            # so it must run before u is written there.
            growth = None if in_warmup else self._growth()
            direction = torch.div(self.momentum, self.denominator, out=self.model.grads)
            # Correct the bias of the momentum. Column 0 of the ages counts each parameter's steps.
            for part, age in self._by_age(direction, column=0):
                part.div_(1 - self.betas[0] ** (age + 1))

            # Each layer's step is u + decay x, times c in the warm-up and times r * a afterwards.
            plain_norms = decayed_norms = self._norms(direction)
            if self.weight_decay:
                decayed_norms = self._norms(direction.add_(self.model.params, alpha=self.weight_decay))
            if growth is None:
                scales = self._ratio(decayed_norms)
            else:
                scales = self._scale(growth, plain_norms, decayed_norms)

            for layer, scale in zip(self._layers, scales.float(), strict=True):
                direction[layer].mul_(scale)
            self.model.params.add_(direction, alpha=-self.lr)
        return reduced

    def _save_unused(self, *more: Tensor) -> None:
        super()._save_unused(*more)
        segments = zip(self.model.segments, self.model.has_grad, strict=True)
        unused_starts = {segment.start for segment, has_grad in segments if not has_grad}
        for number, layer in enumerate(self._layers):
            if layer.start in unused_starts:
                parts = self.ratios[number : number + 1], self.factors[number : number + 1]
                self._saved += [(part, part.clone()) for part in parts]

    def _compressed_step(self, weight: float) -> Reduced:
        """Exchange compressed momentum, and update the variance with the gradient that its change implies."""
        if self.steps == self.warmup:  # The first such step fixes each layer's root mean square of momentum.
            sizes = torch.tensor([layer.stop - layer.start for layer in self._layers])
            magnitudes = self._norms(self.momentum) / sizes.sqrt().to(self.magnitudes)
            self.magnitudes.copy_(torch.where(magnitudes > 0, magnitudes, 1.0))

        momentum = self._local_momentum()
        beta1 = self.betas[0]
        reduced = self._exchange(momentum, weight)
        if reduced.weight > 0:
            self._preserve_unused(momentum)
            # g = (m - beta1 m_before) / (1 - beta1), computed in the memory of m_before.
            self._update_variance(self.momentum.mul_(-beta1).add_(momentum).div_(1 - beta1))
            self.momentum.copy_(momentum)
        return reduced

    def _ratio(self, norms: Tensor) -> Tensor:
        """Return each layer's trust ratio and update its average. A zero norm gives 1 and no update."""
        weight_norms = self._norms(self.model.params)
        known = (weight_norms > 0) & (norms > 0)
        ratio = torch.where(known, (weight_norms / norms).clamp(*RATIOS), 1.0)
        average = torch.where(self.ratios > 0, self.ratios.lerp(ratio, 1 - self.beta3), ratio)
        self.ratios.copy_(torch.where(known, average, self.ratios))
        return ratio

    def _growth(self) -> Tensor:
        """Return each layer's largest ratio of the frozen denominator to the current one."""
        growth = torch.div(
            self.denominator, self._compute_denominator(self.model.grads), out=self.model.grads
        )
        growth.index_fill_(0, self.idle, 0.0)
        return torch.stack([growth[layer].amax() for layer in self._layers]).double()

    def _scale(self, growth: Tensor, before: Tensor, after: Tensor) -> Tensor:
        """Update r and return r * a per layer, given the update's norms before and after weight decay."""
        share = torch.where(after > 0, before / after, 1.0).clamp(max=1.0)
        factor = (share * growth + (1 - share)).clamp(*FACTORS)
        self.factors.copy_(factor.clamp(self.factors * (1 - CHANGE), self.factors * (1 + CHANGE)))
        # A layer that was frozen during the warm-up has no ratio, and takes the mean of the others.
        known = self.ratios > 0
        mean = torch.where(known.any(), self.ratios.sum() / known.sum(), 1.0)
        return self.factors * torch.where(known, self.ratios, mean)

    def _norms(self, x: Tensor) -> Tensor:
        return torch.stack([norm(x[layer]) for layer in self._layers])

    def _scale_units(self, momentum: Tensor, scale: Callable[[Tensor, Tensor], Tensor]) -> None:
        super()._scale_units(momentum, scale)
        if not self.preconditioned:
            for layer, magnitude in zip(self._layers, self.magnitudes.float(), strict=True):
                scale(momentum[layer], magnitude)

    def _state(self) -> dict[str, Tensor]:
        by_layer = {"ratios": self.ratios, "factors": self.factors, "magnitudes": self.magnitudes}
        return super()._state() | by_layer


def norm(x: Tensor) -> Tensor:
    """Return the L2 norm of float32 ``x`` as a float64 scalar, bitwise identical for any thread count."""
    full_rows_end = x.numel() // _ROW * _ROW
    parts = [torch.linalg.vector_norm(x[full_rows_end:]).reshape(1)]
    if full_rows_end:
        # torch distributes the rows over threads, but never splits a row.
        parts.append(torch.linalg.vector_norm(x[:full_rows_end].view(-1, _ROW), dim=1))
    joined = torch.cat(parts)
    return norm(joined).double() if joined.numel() > _ROW else torch.linalg.vector_norm(joined.double())
