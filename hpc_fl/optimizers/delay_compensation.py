"""Compression that keeps the loss of optimisers with momentum, by compensating error feedback's delay.

Error feedback delays a gradient by a step or more. Momentum is a second delay, and together they make the
weights oscillate in directions of high curvature. The remedy is to damp that oscillation: a share of each
step follows the newest gradient g instead of the momentum m::

    step = (1 - share) m + share g = m + share (g - m)

Since g - m is proportional to the last change of m, this extrapolates the weights by a few steps. The
optimiser's own step is the first term, and a hook adds the second, so the method has no state of its own.
Under a ``ratio``, residuals that outweigh the new gradient are damped as well: see :func:`residual_damping`.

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

from hpc_fl.errors import ModelError
from hpc_fl.optimizers.dtensors import is_dtensor, local_part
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

States = list[tuple[Tensor, Mapping[str, Tensor]]]
"""Parameters with their optimiser states. A dictionary would call Python to hash each tensor."""
_Tensors = tuple[Tensor, ...]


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
    inner = _unwrapped(optimizer)
    supported_steps = [inspect.unwrap(kind.step) for kind in (SGD, Adam, AdamW)]
    return isinstance(inner, Optimizer) and inspect.unwrap(type(inner).step) in supported_steps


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
    # A group's momentum is Adam's first beta that is not 0, or SGD's momentum. Adam with beta1 = 0 still lags
    # through its second moment.
    momenta = (next(filter(None, group.get("betas", ())), group.get("momentum", 0)) for group in groups)
    return max(map(float, momenta), default=0.0)


def needs_correction(codec: object, optimizer: Optimizer) -> bool:
    """Return whether the steps of ``optimizer`` are corrected under a codec that the script has chosen."""
    is_delayed = getattr(codec, "coarse", False) and getattr(codec, "needs_feedback", False)
    return bool(is_delayed) and correctable_momentum(optimizer) > 0


class DelayCompensation:
    """An optimiser's post-step hook, which corrects the steps that use compressed gradients.

    Args:
        lookahead: The steps by which the weights are extrapolated.
        parameters: The parameters whose gradients are compressed, or None for all.

    Attributes:
        due: Set this after an exchange. The next step is then corrected, once.
        halvings: How often the correction is halved, because it has overshot.
    """

    def __init__(self, lookahead: float, parameters: Container[Tensor] | None = None) -> None:
        self._extrapolation = lookahead
        self._parameters = parameters
        self.due = False
        self.halvings = 0
        self._counted: dict[int, tuple[list[Tensor], list[float]]] = {}
        """For each parameter group, Adam's step counters and their values when the host last read them."""

    @classmethod
    def of(cls, method: Method, parameters: Container[Tensor] | None = None) -> Self:
        """Return the hook for a method that corrects steps."""
        return cls(method.lookahead, parameters)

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
        due = self.due
        self.due = False
        # A GradScaler calls a fused optimiser also after an overflow, and the optimiser skips the step.
        found_inf = getattr(optimizer, "found_inf", False)
        is_on_gpu = isinstance(found_inf, Tensor) and not found_inf.is_cpu
        if not due or (not is_on_gpu and found_inf):
            self._counted.clear()
            return

        # Reading a flag on the GPU would make the host wait, so it masks the correction there instead.
        skipped = torch.as_tensor(found_inf).bool().reshape(()) if is_on_gpu else None
        is_adam = isinstance(optimizer, Adam)
        for number, group in enumerate(optimizer.param_groups):
            momentum = float(group["betas"][0] if is_adam else group["momentum"])
            # With Nesterov's momentum, the share 1 - momentum of the step follows the gradient already.
            room = _MOST_SHARE - (1 - momentum if group.get("nesterov") else 0.0)
            if not 0 < momentum < 1 or room <= 0:
                continue

            compressed = filter(self._is_compressed, group["params"])
            if states := [(param, optimizer.state[param]) for param in compressed]:
                # Extrapolating by k steps takes the share k (1 - momentum).
                share = min(self._extrapolation * (1 - momentum), room) / 2**self.halvings
                if is_adam:
                    for same_step_states in self._by_step_count(number, states):
                        _correct_adam(group, same_step_states, share, skipped)
                else:
                    _correct_sgd(group, states, share, skipped)

    def _by_step_count(self, number: int, states: States) -> Iterable[States]:
        """Divide a group's parameters into those with equal step count, device and dtype.

        A fused optimiser counts on the GPU. Counts stay equal while the same parameters step, so the host
        waits to read them only when those change.
        """
        counters = [state["step"] for _, state in states]
        cached_counters, counts = self._counted.get(number, ([], []))
        if counters[0].is_cpu or list(map(id, counters)) != list(map(id, cached_counters)):
            counts = torch.stack([counter.to(counters[0]) for counter in counters]).tolist()
            self._counted[number] = counters, counts

        divided: dict[object, States] = {}
        for (parameter, state), count in zip(states, counts, strict=True):
            divided.setdefault((count, parameter.device, parameter.dtype), []).append((parameter, state))
        return divided.values()

    def _is_compressed(self, parameter: Tensor) -> bool:
        has_gradient = (grad := parameter.grad) is not None and not grad.is_sparse and parameter.numel() > 0
        return has_gradient and (self._parameters is None or parameter in self._parameters)


def _correct_adam(group: Mapping[str, Any], states: States, share: float, skipped: Tensor | None) -> None:
    """Correct parameters that have the same step count, device and dtype."""
    lr = float(group["lr"])
    beta1, beta2 = map(float, group["betas"])
    coupled_decay = 0.0 if group["decoupled_weight_decay"] else group["weight_decay"]
    first_param, first_state = states[0]
    counter = first_state["step"]
    # A step count on the GPU stays a tensor there, so that the host does not wait for it.
    step: Any = counter.item() if counter.is_cpu else counter.to(first_param.device)
    debias = 1 - beta1**step
    root_debias = math.sqrt(1 - beta2**step) if counter.is_cpu else (1 - beta2**step) ** 0.5
    variance_key = "max_exp_avg_sq" if group["amsgrad"] else "exp_avg_sq"

    # weights -= lr * share * (gradient - momentum / debias) / (sqrt(variance) / root_debias + eps)
    for weights, gradients, momenta, squares in _batches(states, "exp_avg", variance_key):
        seen = _gradients_seen(weights, gradients, coupled_decay, maximize=group["maximize"])
        if squares[0].is_cpu:  # MKL's sqrt is 20 times slower on zeros, of which embeddings have many.
            roots = tuple(square.rsqrt().reciprocal_() for square in squares)
        else:
            roots = torch._foreach_sqrt(squares)
        if roots[0].dtype == torch.float16:  # The stored squares may have underflowed, and so would eps.
            roots = tuple(root.float().clamp_(min=_LEAST_FP16_ROOT) for root in roots)

        if counter.is_cpu:
            # Numerator and denominator are multiplied by root_debias, which saves a pass.
            ahead = torch._foreach_sub(seen, momenta, alpha=1 / debias)
            rate = lr * share * root_debias
            torch._foreach_add_(roots, group["eps"] * root_debias)
        else:
            # `debias` is a tensor, and so cannot be an `alpha`. Subtracting in place gives `ahead` the
            # opposite sign, which `rate` undoes.
            ahead = torch._foreach_div(momenta, debias)
            rate = -lr * share
            torch._foreach_sub_(ahead, seen)
            torch._foreach_div_(roots, root_debias)
            torch._foreach_add_(roots, group["eps"])
        torch._foreach_addcdiv_(weights, _unless(skipped, ahead, 0.0), _unless(skipped, roots, 1.0), -rate)


def _correct_sgd(group: Mapping[str, Any], states: States, share: float, skipped: Tensor | None) -> None:
    """Apply weights -= lr * share * (gain * gradient - momentum buffer)."""
    lr = float(group["lr"])
    # SGD's buffer is a sum of gradients, not their mean. A steady gradient makes it `gain` times as large.
    gain = (1 - group["dampening"]) / (1 - group["momentum"])
    for weights, gradients, momenta in _batches(states, "momentum_buffer"):
        seen = _gradients_seen(weights, gradients, group["weight_decay"], maximize=group["maximize"])
        behind = torch._foreach_sub(momenta, seen, alpha=gain)
        torch._foreach_add_(weights, _unless(skipped, behind, 0.0), alpha=lr * share)


def _unless(skipped: Tensor | None, terms: _Tensors, neutral: float) -> _Tensors:
    """Overwrite ``terms`` with ``neutral`` if a flag on the GPU is set, without waiting for the flag."""
    if skipped is not None:
        for term in terms:
            term.masked_fill_(skipped.to(term.device), neutral)
    return terms


def _gradients_seen(weights: _Tensors, gradients: _Tensors, decay: float, *, maximize: bool) -> _Tensors:
    """Return the gradients as the optimiser has added them to its momentum."""
    gradients = torch._foreach_neg(gradients) if maximize else gradients
    return torch._foreach_add(gradients, weights, alpha=float(decay)) if decay else gradients


def _batches(states: States, *names: str) -> Iterator[tuple[_Tensors, ...]]:
    """Yield the weights, gradients and named states of as many parameters as one GPU launch should take."""
    # A row is (weights, gradient, *states) of one slice. Each yield transposes the rows into those kinds.
    rows: list[_Tensors] = []
    elements = 0
    max_elements = _SLICE.get(states[0][0].device.type, _SLICE["cuda"])
    for parameter, state in states:
        for row in _slices(max_elements, parameter, *map(state.__getitem__, names)):
            size = row[0].numel()
            if rows and elements + size > max_elements:
                yield tuple(zip(*rows, strict=True))
                rows = []
                elements = 0
            rows.append(row)
            elements += size
    yield tuple(zip(*rows, strict=True))


def _slices(most: int, parameter: Tensor, *state: Tensor) -> Iterator[_Tensors]:
    """Yield the same rows of a parameter, its gradient and its state, so that temporaries stay small."""
    assert parameter.grad is not None
    tensors: _Tensors = (parameter, parameter.grad, *state)
    if is_dtensor(parameter):
        tensors = tuple(map(local_part, tensors))

    weights = tensors[0]
    if weights.numel() <= most:
        yield tensors
    else:
        rows = max(1, most * len(weights) // weights.numel())
        yield from zip(*(tensor.split(rows) for tensor in tensors), strict=True)  # type: ignore[no-untyped-call]
