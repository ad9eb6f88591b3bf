"""A step of many parties as one traced graph of batched operations.

Training a small model is bounded by the interpreter, not by arithmetic: a step of logistic regression is 0.1
ms of products and 0.5 ms of Python. So the step of B parties is traced once into a flat list of batched
operations (``torch.func.vmap`` for the forward pass, autograd for the backward pass, ``make_fx`` to record
both), cleaned of operations that do nothing, and replayed.
"""

import random
from collections.abc import Callable, Sequence
from threading import Lock
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, fx
from torch.func import functional_call, vmap
from torch.fx.experimental.proxy_tensor import make_fx

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import logits_of
from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import ModelError
from hpc_fl.training.determinism import default_generators
from hpc_fl.training.executors.rewrite import Descent, replayable, simplify
from hpc_fl.training.objectives.losses import Loss, batch_loss

_TRACING: Final = Lock()
"""``make_fx`` patches ``nn.Module`` for the whole process, so only one thread may trace at a time."""

_SAMPLES: Final = 5
_FILLERS: Final = 27

_NOISE: Final = 0.02
"""Noise for the trial's parameters, because a zero-initialised last layer would hide the layers before it."""

_PADDING_TOLERANCE: Final = 1e-5
_EXECUTOR_TOLERANCE: Final = 1e-3
"""Tolerances, relative to the largest gradient, for the effect of padding and of batched arithmetic."""


class PartySteps:
    """Traces and replays one local step of B parties, each with its own parameters and batch.

    Parameters are passed as one tensor (B, *shape) per model segment. A step returns an intermediate loss
    tensor (``kept``), and :meth:`losses` turns those of many steps into loss values at once. A graph is
    traced for each (B, batch shape), so callers must keep the number of distinct shapes small.

    Tracing raises :class:`ModelError` for data-dependent control flow and other operations that cannot be
    batched. :func:`check_batchable` finds models that trace but would give different results.
    """

    def __init__(self, model: FlatModel, loss: Loss) -> None:
        self._model = model
        self._loss = loss
        self._gradients: dict[tuple[object, ...], Callable[..., Any]] = {}
        self._descents: dict[tuple[object, ...], Descent] = {}
        self._closed_form = True

    def targets(self, y: Tensor, weights: Tensor) -> tuple[Tensor, ...]:
        """Convert labels ``y`` (..., b, *target) and sample ``weights`` (..., b) into the loss's inputs.

        A sample's weight is 1/b in a full batch and 0 for padding. Leading dimensions are kept.
        """
        prepared = self._loss.prepare(y, weights)
        self._closed_form = prepared is not None
        return (y, weights) if prepared is None else prepared

    def gradients(
        self, parameters: Sequence[Tensor], x: Tensor, targets: Sequence[Tensor]
    ) -> tuple[Tensor, list[Tensor | None]]:
        """Return the intermediate loss tensor, and each parameter's gradient (B, *shape) or None if unused.

        ``x`` has shape (B, b, ...), and ``targets`` is this step's part of :meth:`targets`.
        """
        signature = (x.shape, targets[0].shape, parameters[0].stride(0))
        gradients = self._gradients.get(signature)
        if gradients is None:
            graph = self._trace(parameters, x, targets)
            gradients = self._gradients[signature] = replayable(graph)
        kept, *grads = gradients(x, *targets, *parameters)
        return kept, grads

    def descent(
        self, parameters: Sequence[Tensor], x: Tensor, targets: Sequence[Tensor], lr: float
    ) -> Callable[..., Tensor]:
        """Return a fused SGD step for batches of this shape: (x, *targets) -> intermediate loss tensor.

        The step updates ``parameters`` in place, contiguous ones in the operation that computes the gradient.
        """
        signature = (x.shape, targets[0].shape)
        descent = self._descents.get(signature)
        if descent is None:
            graph = self._trace(parameters, x, targets)
            descent = self._descents[signature] = Descent(graph, parameters)
        return descent.bind(parameters, lr)

    def losses(self, kept: Sequence[Tensor], targets: Sequence[Tensor]) -> Tensor:
        """Return each party's loss (B,) summed over S steps, given their ``targets`` (S, B, b, ...)."""
        together = torch.stack(list(kept))
        return self._loss.value(together, *targets) if self._closed_form else together.sum(0)

    @torch.inference_mode(False)
    @torch.enable_grad()
    def _trace(self, parameters: Sequence[Tensor], x: Tensor, targets: Sequence[Tensor]) -> fx.GraphModule:
        """Trace and simplify the graph (x, *targets, *parameters) -> (kept, *gradients)."""
        # Autograd cannot use inference-mode tensors, so those are cloned.
        inputs = tuple(t.clone() if t.is_inference() else t for t in (x, *targets, *parameters))
        self._model.module.train()
        try:
            with _TRACING:
                graph = make_fx(self._step)(*inputs)
        except (RuntimeError, NotImplementedError, torch.fx.proxy.TraceError) as error:
            reason = str(error).strip().splitlines()[0]
            raise ModelError(
                f"the model cannot train many parties at once ({reason}); use training.executor: loop"
            ) from error
        simplify(graph)
        return graph

    def _step(self, x: Tensor, *rest: Tensor) -> tuple[Tensor | None, ...]:
        """Return a group's loss terms and parameter gradients for one batch. This is the traced function."""
        names = [segment.name for segment in self._model.segments]
        targets, parameters = rest[: -len(names)], rest[-len(names) :]

        def outputs_of(one: tuple[Tensor, ...], samples: Tensor) -> Any:
            values = dict(zip(names, one, strict=True))
            return logits_of(functional_call(self._model.module, values, (samples,)))

        leaves = tuple(p.detach().requires_grad_() for p in parameters)
        outputs = vmap(outputs_of)(leaves, x)
        if self._closed_form:
            kept, gradient = self._loss.gradient(outputs.detach(), *targets)
            return kept, *torch.autograd.grad(outputs, leaves, gradient, allow_unused=True)
        y, weights = targets
        loss = (vmap(self._loss.per_sample)(outputs, y) * weights).sum(1)
        return loss.detach(), *torch.autograd.grad(loss.sum(), leaves, allow_unused=True)


def flattened(gradients: Sequence[Tensor | None], parameters: Sequence[Tensor]) -> list[Tensor]:
    """Flatten each gradient (B, *shape) into read-only rows, with zeros for a missing gradient."""
    found = zip(gradients, parameters, strict=True)
    return [p.new_zeros(1, 1).expand(len(p), p[0].numel()) if g is None else g.flatten(1) for g, p in found]


def check_batchable(model: FlatModel, loss: Loss, steps: PartySteps, store: PartyStore) -> None:
    """Raise :class:`ModelError`, with the reason, if a batched step differs from the loop executor's.

    Batches are padded with samples of weight 0, which must not affect the others. A few samples of ``store``
    therefore take one reference step and three batched steps with different padding. Nothing is compared if
    the store is empty. The model's values are preserved.
    """
    if model.changing_frozen:
        raise _refusal(f"forward changes the frozen parameter {model.changing_frozen[0]}")
    if not model.plain or model.has_local_state or model.buffer_segments:
        raise _refusal("it is for float32 models whose buffers stay as they are (no BatchNorm)")
    if not len(store.x):
        return
    before = model.values.clone()
    noise = torch.randn(model.n, generator=torch.Generator().manual_seed(0))
    model.load(before + _NOISE * noise.to(model.device))
    try:
        _compare_with_loop(model, loss, steps, store)
    finally:
        model.load(before)


def _compare_with_loop(model: FlatModel, loss: Loss, steps: PartySteps, store: PartyStore) -> None:
    rows = torch.arange(_SAMPLES + _FILLERS, device=store.x.device) % len(store.x)
    real = rows[:_SAMPLES]
    expected = _reference_step(model, loss, store.x[real], store.y[real])
    filled = torch.stack([rows, rows, torch.cat([real, real[:1].expand(_FILLERS)])])
    x, weights = store.x[filled], torch.zeros(filled.shape, device=rows.device)
    if x.is_floating_point():
        x[1, _SAMPLES:] *= 10  # larger than any sample, to expose a maximum over the batch
    weights[:, :_SAMPLES] = 1 / _SAMPLES
    targets, values = steps.targets(store.y[filled], weights), model.params.repeat(len(filled), 1)
    views = [segment.of(values) for segment in model.segments]
    kept, gradients = steps.gradients(views, x, targets)
    losses = steps.losses([kept], [target.unsqueeze(0) for target in targets])
    found = torch.cat([losses.unsqueeze(1), *flattened(gradients, views)], 1)
    by_filler, by_executor = (found - found[0]).abs().max(), (found - expected).abs().max()
    if (
        by_filler > _PADDING_TOLERANCE * expected.abs().max()
        or by_executor > _EXECUTOR_TOLERANCE * expected.abs().max()
    ):
        raise _refusal(
            "a sample's loss depends on the others of its batch (BatchNorm without running statistics, a "
            "contrastive loss), and batches are padded"
        )


def _reference_step(model: FlatModel, loss: Loss, x: Tensor, y: Tensor) -> Tensor:
    """Return the loss followed by the flat gradient, as the loop executor computes them.

    Raises:
        ModelError: If the model draws random numbers or mutates itself, which a trace cannot replay.
    """
    model.module.train()
    model(x)  # lets modules create their lazy attributes first
    kept = [dict(vars(module)) for module in model.module.modules()]
    with GLOBAL_GENERATORS:  # Another thread's rank may still be seeding its model.
        rng_before = _rng_states(model.device)
        value = batch_loss(loss, model(x), y)
        drew = _rng_states(model.device) != rng_before
    if drew:
        raise _refusal("the model draws random numbers in training (dropout), and parties draw their own")
    for (name, module), before in zip(model.module.named_modules(), kept, strict=True):
        for attribute, now in vars(module).items():
            if now is not before.get(attribute):
                raise _refusal(
                    f"the model changes its attribute {f'{name}.{attribute}'.strip('.')} in each step"
                )
    gradients = torch.autograd.grad(value, model.parameters, materialize_grads=True)
    return torch.cat([value.detach().reshape(1), *(g.flatten() for g in gradients)])


def _rng_states(device: torch.device) -> tuple[Any, ...]:
    """Return the states of all random generators that a module on ``device`` may draw from."""
    states = [generator.get_state().tolist() for generator in default_generators([device])]
    return random.getstate(), repr(np.random.get_state()), states  # noqa: NPY002


def _refusal(reason: str) -> ModelError:
    return ModelError(f"executor vmap cannot train this model: {reason}; use training.executor: loop")
