"""1-bit Adam: an Adam warm-up, then 1-bit compressed momentum with a frozen variance.

Tang, Gan, Awan, Rajbhandari, Li, Lian, Liu, Zhang, He: 1-bit Adam: Communication Efficient Large-Scale
Training with Adam's Convergence Speed, ICML 2021. After the warm-up, on rank i:

    m_i = beta1 m + (1 - beta1) g_i       m <- the mean of all m_i, encoded with error feedback
    x <- (1 - lr * decay) x - lr / (1 - beta1^t) * m / d,     d as the warm-up left it

The variance is frozen because error feedback compensates only an update that is linear in the compressed
quantity. Adam's update is linear in m, but not in v.
"""

from dataclasses import KW_ONLY, dataclass

from hpc_fl.collectives.collective import Reduced
from hpc_fl.optimizers.onebit.moments import Moments


@dataclass(eq=False)
class OneBitAdam(Moments):
    """1-bit Adam: dense Adam steps, then compressed momentum with a frozen variance.

    :class:`Moments` describes the other fields.

    Attributes:
        warmup: The number of dense Adam steps, at least 1. A fifth of all steps is typical.

    Example:
        ```python
        optimizer = OneBitAdam(model, reduction(world), reduction(world, OneBit()), warmup=100)
        ```
    """

    _: KW_ONLY
    warmup: int

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_option("warmup", self.warmup >= 1, "1 or more (steps that measure the variance)")

    def _advance(self, weight: float) -> Reduced:
        reduced = self._refresh(weight) if self.steps < self.warmup else self._compressed_step(weight)
        if reduced.weight > 0:
            self._apply_update()
        return reduced

    def _compressed_step(self, weight: float) -> Reduced:
        momentum = self._local_momentum()
        reduced = self._exchange(momentum, weight)
        if reduced.weight > 0:
            self._preserve_unused(momentum)
            self.momentum.copy_(momentum)
        return reduced
