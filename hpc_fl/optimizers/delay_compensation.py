"""Compression that keeps the loss of optimisers with momentum, by compensating error feedback's delay.

Error feedback delays a gradient by a step or more. Momentum is a second delay, and together they make the
weights oscillate in directions of high curvature. The remedy is to damp that oscillation: a share of each
step follows the newest gradient g instead of the momentum m::

    step = (1 - share) m + share g = m + share (g - m)

Since g - m is proportional to the last change of m, this extrapolates the weights by a few steps. The
optimiser's own step is the first term, and a hook adds the second, so the method has no state of its own.
Residuals that outweigh the new gradient are damped as well: see :func:`residual_damping`.

The update is the quasi-hyperbolic momentum of Ma, Yarats: Quasi-Hyperbolic Momentum and Adam for Deep
Learning, ICLR 2019.
"""

import inspect
import math
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final, Self

import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer

from hpc_fl.compression import Chunks, Codec, OneBit
from hpc_fl.errors import CodecError, ModelError

DEFAULT_RATIO: Final = 1 / 20
LEAST_RATIO: Final = 1 / 100
_HEADROOM: Final = 1.01
"""Reserves bytes for the messages' headers."""
_BLOCKS: Final = (32, 64, 128)
_CHUNKS: Final = (512, 1024)
"""The longer chunks cost more loss, and serve only where the shorter ones would keep too few elements."""
_LEAST_KEEP: Final = 16
_CHUNKS_SHARE: Final = 0.95
"""The most that chunks take of the bytes. The rest is for the smallest tensors."""
_DAMPING_LEVELS: Final = 16
"""The damping is rounded to so many levels, so that it rarely depends on how a device rounds a norm."""
_MOST_SHARE: Final = 0.5
"""A larger share leaves too little momentum for high learning rates."""
_LEAST_FP16_ROOT: Final = 2.0**-12
_SLICE: Final = {"cpu": 1 << 17, "cuda": 1 << 24}
"""The elements that are corrected at once: few enough for a CPU's cache, or for a small part of a GPU."""


@dataclass(frozen=True)
class Method:
    """A codec, and the settings that keep the loss with it.

    Attributes:
        codec: The codec of each gradient bucket.
        decay: The factor by which the error-feedback residual shrinks in each step.
        lookahead: The steps by which the weights are extrapolated.
        small_share: The share of all elements that may bypass the codec, in whole tensors of bf16.
    """

    codec: Codec
    decay: float
    lookahead: float
    small_share: float = 0.0

    @classmethod
    def within(cls, ratio: float) -> Self:
        """Return the most accurate method that sends at most ``ratio`` of the bytes of float32 gradients.

        Raises:
            CodecError: If ``ratio`` is not between ``LEAST_RATIO`` and 1.
        """
        if not (isinstance(ratio, int | float) and LEAST_RATIO <= ratio <= 1):
            raise CodecError(
                f"ratio: got {ratio!r}, expected the share of the uncompressed bytes to send, from "
                f"{LEAST_RATIO} to 1. To send less, use hpc_fl.optimizers.DiLoCo."
            )
        bits = 32 * ratio / _HEADROOM
        for block in _BLOCKS:
            if 1 + 32 / block <= bits:
                return cls(OneBit(block=block), 1.0, 3.0)
        fitting = (
            Chunks(size, keep, 1) for size in _CHUNKS for keep in range(size // 4, _LEAST_KEEP - 1, -8)
        )
        codec = next(one for one in fitting if _bits_of(one) <= _CHUNKS_SHARE * bits)
        # An element of a sparse gradient waits several steps. The decay keeps stale parts from being sent.
        return cls(codec, 0.9, 5.0, (bits - _bits_of(codec)) / 16)

    def smallest(self, parameters: Sequence[Tensor]) -> set[Tensor]:
        """Return the smallest tensors that fit into ``small_share``. Ties go to the earlier one.

        Biases, norms and a new output layer have consistent gradients, whose sparse form slows Adam down.
        """
        ordered = sorted(parameters, key=torch.numel)
        room = self.small_share * sum(map(torch.numel, ordered))
        totals = accumulate(map(torch.numel, ordered))
        return {one for one, total in zip(ordered, totals, strict=True) if 0 < total <= room}


def _bits_of(codec: Chunks) -> float:
    """Return the most bits that ``codec`` sends per element."""
    return 8 * codec.nbytes(codec.size) / codec.size


def residual_damping(own: float, mean: float) -> float:
    """Return a factor for a rank's residuals, given the norms of its gradient and of the compressed mean.

    A true mean is rarely longer than one rank's gradient. A longer one consists mostly of outdated residuals,
    as after a spike or in the first steps from scratch, and would dominate many further steps.
    """
    if not 0 < own < mean < math.inf:
        return 1.0
    return round(_DAMPING_LEVELS * (own / mean) ** 2) / _DAMPING_LEVELS


def require_supported(optimizer: object) -> Optimizer:
    """Return torch's SGD, Adam or AdamW, also from inside a framework's wrapper, or raise ModelError."""
    inner = optimizer
    while isinstance(getattr(inner, "optimizer", None), Optimizer):  # Accelerate's and Lightning's wrappers
        inner = inner.optimizer  # type: ignore[attr-defined]
    known = [inspect.unwrap(kind.step) for kind in (SGD, Adam, AdamW)]
    if not (isinstance(inner, Optimizer) and inspect.unwrap(type(inner).step) in known):
        raise ModelError(
            f"optimizer: got {type(inner).__name__}, but compression can correct only the steps of "
            "torch.optim.SGD, Adam and AdamW. Choose a codec without error feedback instead, such as bf16, "
            "fp16 or qsgd."
        )
    return inner


class DelayCompensation:
    """An optimiser's post-step hook, which corrects the steps that use compressed gradients.

    Args:
        lookahead: The steps by which the weights are extrapolated.
        parameters: The parameters whose gradients are compressed, or None for all.

    Attributes:
        due: Set this after an exchange. The next step is then corrected, once.
    """

    def __init__(self, lookahead: float, parameters: Container[Tensor] | None = None) -> None:
        self._lookahead, self._parameters = lookahead, parameters
        self.due = False

    @torch.no_grad()
    def __call__(self, optimizer: Optimizer, *_: object) -> None:
        """Correct the step that ``optimizer`` has just taken."""
        due, self.due = self.due, False
        # A GradScaler calls a fused optimiser also after an overflow, and the optimiser skips the step.
        if not due or getattr(optimizer, "found_inf", False):
            return
        # In torch 2.6, AdamW is no subclass of Adam, and its groups lack this key.
        is_adam = isinstance(optimizer, Adam | AdamW)
        defaults = {"decoupled_weight_decay": isinstance(optimizer, AdamW)}
        for group in optimizer.param_groups:
            momentum = float(group["betas"][0] if is_adam else group["momentum"])
            if not 0 < momentum < 1 or group.get("nesterov"):  # Nesterov's momentum already looks ahead.
                continue
            if states := {one: optimizer.state[one] for one in group["params"] if self._is_compressed(one)}:
                correct = _correct_adam if is_adam else _correct_sgd
                correct(defaults | group, states, min(self._lookahead * (1 - momentum), _MOST_SHARE))

    def _is_compressed(self, parameter: Tensor) -> bool:
        has_gradient = parameter.grad is not None and not parameter.grad.is_sparse and parameter.numel() > 0
        return has_gradient and (self._parameters is None or parameter in self._parameters)


States = Mapping[Tensor, Mapping[str, Tensor]]


def _correct_adam(group: Mapping[str, Any], states: States, share: float) -> None:
    lr, (beta1, beta2) = float(group["lr"]), map(float, group["betas"])
    coupled_decay = 0.0 if group["decoupled_weight_decay"] else group["weight_decay"]
    counters = [state["step"] for state in states.values()]
    steps = torch.stack([one.to(counters[0]) for one in counters]).tolist()  # A GPU is waited for only once.
    for (parameter, state), step in zip(states.items(), steps, strict=True):
        debias, root_debias = 1 - beta1**step, math.sqrt(1 - beta2**step)
        variance = state["max_exp_avg_sq" if group["amsgrad"] else "exp_avg_sq"]
        for weights, gradient, momentum, squares in _slices(parameter, state["exp_avg"], variance):
            seen = _gradient_seen(weights, gradient, coupled_decay, maximize=group["maximize"])
            # MKL's sqrt is 20 times slower on zeros, of which embeddings have many.
            ahead, root = seen.sub(momentum, alpha=1 / debias), squares.rsqrt().reciprocal_()
            if root.dtype == torch.float16:  # The stored squares may have underflowed, and so would eps.
                root = root.float().clamp_(min=_LEAST_FP16_ROOT)
            weights.addcdiv_(ahead, root.add_(group["eps"] * root_debias), value=-lr * share * root_debias)


def _correct_sgd(group: Mapping[str, Any], states: States, share: float) -> None:
    # SGD's buffer is a sum of gradients, not their mean.
    lr, gain = float(group["lr"]), (1 - group["dampening"]) / (1 - group["momentum"])
    for parameter, state in states.items():
        for weights, gradient, momentum in _slices(parameter, state["momentum_buffer"]):
            seen = _gradient_seen(weights, gradient, group["weight_decay"], maximize=group["maximize"])
            weights.add_(momentum.sub(seen, alpha=gain), alpha=lr * share)


def _gradient_seen(weights: Tensor, gradient: Tensor, decay: float, *, maximize: bool) -> Tensor:
    """Return the gradient as the optimiser has added it to its momentum."""
    gradient = -gradient if maximize else gradient
    return gradient.add(weights, alpha=float(decay)) if decay else gradient


def _slices(parameter: Tensor, *state: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Yield the same rows of a parameter, its gradient and its state, so that temporaries stay small."""
    assert parameter.grad is not None
    tensors, most = (parameter, parameter.grad, *state), _SLICE.get(parameter.device.type, _SLICE["cuda"])
    if parameter.numel() <= most:
        yield tensors
    else:
        rows = max(1, most * len(parameter) // parameter.numel())
        yield from zip(*(one.split(rows) for one in tensors), strict=True)  # type: ignore[no-untyped-call]
