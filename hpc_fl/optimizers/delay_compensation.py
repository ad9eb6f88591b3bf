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
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any, Final, Self

import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer
from torch.utils.hooks import RemovableHandle

from hpc_fl.compression.specs import is_coarse
from hpc_fl.errors import ModelError
from hpc_fl.optimizers.dtensors import local_part
from hpc_fl.optimizers.method import DEFAULT_RATIO, LEAST_RATIO, Method

__all__ = [
    "DEFAULT_RATIO",
    "LEAST_RATIO",
    "DelayCompensation",
    "Method",
    "require_supported",
    "residual_damping",
]

_DAMPING_LEVELS: Final = 16
"""The damping is rounded to so many levels, so that it rarely depends on how a device rounds a norm."""
_MOST_SHARE: Final = 0.5
"""A larger share leaves too little momentum for high learning rates."""
_LEAST_FP16_ROOT: Final = 2.0**-12
_SLICE: Final = {"cpu": 1 << 17, "cuda": 1 << 24}
"""The elements that are corrected at once: few enough for a CPU's cache, or for a small part of a GPU."""


def residual_damping(ranks: float, mean: float) -> float:
    """Return a factor for the residuals, given the mean norm of the ranks' gradients and the result's norm.

    By the triangle inequality, a true mean is never longer than ``ranks``, however the ranks' data differ. A
    longer result consists mostly of outdated residuals, as after a spike or in the first steps from scratch,
    and would dominate many further steps.
    """
    if not 0 < ranks < mean < math.inf:
        return 1.0
    return round(_DAMPING_LEVELS * (ranks / mean) ** 2) / _DAMPING_LEVELS


def _unwrapped(optimizer: object) -> object:
    while isinstance(getattr(optimizer, "optimizer", None), Optimizer):  # Accelerate's and Lightning's
        optimizer = optimizer.optimizer  # type: ignore[attr-defined]
    return optimizer


def is_supported(optimizer: object) -> bool:
    """Return whether this is torch's SGD, Adam or AdamW, possibly inside a framework's wrapper."""
    inner, known = _unwrapped(optimizer), [inspect.unwrap(kind.step) for kind in (SGD, Adam, AdamW)]
    return isinstance(inner, Optimizer) and inspect.unwrap(type(inner).step) in known


def require_supported(optimizer: object) -> Optimizer:
    """Return torch's SGD, Adam or AdamW, also from inside a framework's wrapper, or raise ModelError."""
    inner = _unwrapped(optimizer)
    if not (isinstance(inner, Optimizer) and is_supported(inner)):
        raise ModelError(
            f"optimizer: got {type(inner).__name__}, but at this ratio compression must correct the steps, "
            "which it can only for torch.optim.SGD, Adam and AdamW. Use ratio=1/15 or more, which works "
            "with any optimiser."
        )
    return inner


def correctable_momentum(optimizer: Optimizer) -> float:
    """Return the optimiser's highest momentum, or 0 if its steps cannot be corrected."""
    groups = optimizer.param_groups if is_supported(optimizer) else []
    # Adam without a first moment still lags through its second.
    momenta = (next(filter(None, one.get("betas", ())), one.get("momentum", 0)) for one in groups)
    return max(map(float, momenta), default=0.0)


def needs_correction(codec: object, optimizer: Optimizer) -> bool:
    """Return whether the steps of ``optimizer`` are corrected under a codec that the script has chosen."""
    is_delayed = is_coarse(codec) and getattr(codec, "needs_feedback", False)
    return is_delayed and correctable_momentum(optimizer) > 0


class DelayCompensation:
    """An optimiser's post-step hook, which corrects the steps that use compressed gradients.

    Args:
        lookahead: The steps by which the weights are extrapolated.
        parameters: The parameters whose gradients are compressed, or None for all.
        nesterov: Whether to correct SGD with Nesterov's momentum too.

    Attributes:
        due: Set this after an exchange. The next step is then corrected, once.
        halvings: How often the correction is halved, because it has overshot.
    """

    def __init__(
        self, lookahead: float, parameters: Container[Tensor] | None = None, *, nesterov: bool = True
    ) -> None:
        self._lookahead, self._parameters, self._nesterov = lookahead, parameters, nesterov
        self.due, self.halvings = False, 0

    @classmethod
    def of(cls, method: Method, parameters: Container[Tensor] | None = None) -> Self:
        """Return the hook for a method that corrects steps."""
        return cls(method.lookahead, parameters, nesterov=not method.as_released)

    def attach(self, optimizer: Optimizer) -> RemovableHandle:
        """Run before the optimiser's other post-step hooks, which may mask, clamp or average the weights."""
        handle = optimizer.register_step_post_hook(self)
        optimizer._optimizer_step_post_hooks.move_to_end(handle.id, last=False)  # type: ignore[attr-defined]
        return handle

    # Tracing would compile a step again for each step count. torch.compiler.disable imports dynamo at once.
    @torch._disable_dynamo  # type: ignore[attr-defined]
    @torch.no_grad()
    def __call__(self, optimizer: Optimizer, *_: object) -> None:
        """Correct the step that ``optimizer`` has just taken."""
        due, self.due = self.due, False
        # A GradScaler calls a fused optimiser also after an overflow, and the optimiser skips the step.
        found_inf = getattr(optimizer, "found_inf", False)
        is_on_gpu = isinstance(found_inf, Tensor) and not found_inf.is_cpu
        if not due or (not is_on_gpu and found_inf):
            return
        skipped = torch.as_tensor(found_inf).bool().reshape(()) if is_on_gpu else None
        # In torch 2.6, AdamW is no subclass of Adam, and its groups lack this key.
        is_adam = isinstance(optimizer, Adam | AdamW)
        defaults = {"decoupled_weight_decay": isinstance(optimizer, AdamW)}
        for group in optimizer.param_groups:
            momentum = float(group["betas"][0] if is_adam else group["momentum"])
            # With Nesterov's momentum, the share 1 - momentum of the step follows the gradient already.
            room = _MOST_SHARE - (1 - momentum if group.get("nesterov") else 0.0)
            if not 0 < momentum < 1 or room <= 0 or (group.get("nesterov") and not self._nesterov):
                continue
            if states := {one: optimizer.state[one] for one in group["params"] if self._is_compressed(one)}:
                correct = _correct_adam if is_adam else _correct_sgd
                share = min(self._lookahead * (1 - momentum), room) / 2**self.halvings
                correct(defaults | group, states, share, skipped)

    def _is_compressed(self, parameter: Tensor) -> bool:
        has_gradient = parameter.grad is not None and not parameter.grad.is_sparse and parameter.numel() > 0
        return has_gradient and (self._parameters is None or parameter in self._parameters)


States = Mapping[Tensor, Mapping[str, Tensor]]


def _correct_adam(group: Mapping[str, Any], states: States, share: float, skipped: Tensor | None) -> None:
    lr, (beta1, beta2) = float(group["lr"]), map(float, group["betas"])
    coupled_decay = 0.0 if group["decoupled_weight_decay"] else group["weight_decay"]
    counters = [state["step"] for state in states.values()]
    steps = torch.stack([one.to(counters[0]) for one in counters])
    corrections: Iterable[tuple[Any, Any]]
    if steps.is_cpu:
        corrections = ((1 - beta1**step, math.sqrt(1 - beta2**step)) for step in steps.tolist())
    else:  # A fused optimiser counts on the GPU, for which the host must not wait.
        corrections = zip(1 - beta1**steps, (1 - beta2**steps).sqrt(), strict=True)
    for (parameter, state), (debias, root_debias) in zip(states.items(), corrections, strict=True):
        variance = state["max_exp_avg_sq" if group["amsgrad"] else "exp_avg_sq"]
        for weights, gradient, momentum, squares in _slices(parameter, state["exp_avg"], variance):
            seen = _gradient_seen(weights, gradient, coupled_decay, maximize=group["maximize"])
            # MKL's sqrt is 20 times slower on zeros, of which embeddings have many.
            root = squares.rsqrt().reciprocal_()
            if root.dtype == torch.float16:  # The stored squares may have underflowed, and so would eps.
                root = root.float().clamp_(min=_LEAST_FP16_ROOT)
            if steps.is_cpu:
                ahead, rate = seen.sub(momentum, alpha=1 / debias), lr * share * root_debias
                root.add_(group["eps"] * root_debias)
            else:
                ahead, rate = seen.addcdiv(momentum, debias.to(root.device), value=-1), lr * share
                root.div_(root_debias.to(root.device)).add_(group["eps"])
            weights.addcdiv_(_unless(skipped, ahead, 0.0), _unless(skipped, root, 1.0), value=-rate)


def _correct_sgd(group: Mapping[str, Any], states: States, share: float, skipped: Tensor | None) -> None:
    # SGD's buffer is a sum of gradients, not their mean.
    lr, gain = float(group["lr"]), (1 - group["dampening"]) / (1 - group["momentum"])
    for parameter, state in states.items():
        for weights, gradient, momentum in _slices(parameter, state["momentum_buffer"]):
            seen = _gradient_seen(weights, gradient, group["weight_decay"], maximize=group["maximize"])
            weights.add_(_unless(skipped, momentum.sub(seen, alpha=gain), 0.0), alpha=lr * share)


def _unless(skipped: Tensor | None, term: Tensor, neutral: float) -> Tensor:
    """Overwrite ``term`` with ``neutral`` if a flag on the GPU is set, without waiting for the flag."""
    return term if skipped is None else term.masked_fill_(skipped.to(term.device), neutral)


def _gradient_seen(weights: Tensor, gradient: Tensor, decay: float, *, maximize: bool) -> Tensor:
    """Return the gradient as the optimiser has added it to its momentum."""
    gradient = -gradient if maximize else gradient
    return gradient.add(weights, alpha=float(decay)) if decay else gradient


def _slices(parameter: Tensor, *state: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Yield the same rows of a parameter, its gradient and its state, so that temporaries stay small."""
    assert parameter.grad is not None
    tensors = tuple(map(local_part, (parameter, parameter.grad, *state)))
    weights, most = tensors[0], _SLICE.get(parameter.device.type, _SLICE["cuda"])
    if weights.numel() <= most:
        yield tensors
    else:
        rows = max(1, most * len(weights) // weights.numel())
        yield from zip(*(one.split(rows) for one in tensors), strict=True)  # type: ignore[no-untyped-call]
