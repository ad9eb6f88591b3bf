"""A step of many parties as one traced graph of batched operations.

Training a small model is bounded by the interpreter, not by arithmetic: a step of logistic regression is 0.1
ms of products and 0.5 ms of Python. So the step of B parties is traced once into a flat list of batched
operations (``torch.func.vmap`` for the forward pass, autograd for the backward pass, ``make_fx`` to record
both), cleaned of operations that do nothing, and replayed.
"""

import random
from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, fx
from torch.func import functional_call, vmap
from torch.fx.experimental.proxy_tensor import make_fx

from hpc_fl.data.parties import PartyStore
from hpc_fl.errors import ModelError
from hpc_fl.flat import FlatModel
from hpc_fl.training.determinism import default_generators
from hpc_fl.training.losses import Loss, batch_loss
from hpc_fl.training.rewrite import Descent, replayable, simplify

_SAMPLES: Final = 5
_FILLERS: Final = 27

_NOISE: Final = 0.02
"""Added to the initial values: a last layer that begins at zero would hide what happens before it."""

_SAME: Final = 1e-5
_ROUNDING: Final = 1e-3
"""Of the largest gradient: what other fillers may change, and what batched products may."""


class PartySteps:
    """Local steps of B parties, each at its own parameters and on its own batch.

    Parameters are given as one tensor (B, *shape) for each of the model's segments. What a step keeps of its
    losses, :meth:`losses` makes values of: for many steps at once.

    Traced once for each (B, batch shape): callers keep the number of different shapes small. Raises
    :class:`ModelError` for a model with control flow on data, or other operations that cannot be batched;
    :func:`check_batchable` finds those that would give other results.
    """

    def __init__(self, model: FlatModel, loss: Loss) -> None:
        self._model = model
        self._loss = loss
        self._gradients: dict[tuple[object, ...], Callable[..., Any]] = {}
        self._descents: dict[tuple[object, ...], Descent] = {}
        self._closed = True

    def targets(self, y: Tensor, weights: Tensor) -> tuple[Tensor, ...]:
        """``y`` (..., b, *target) and ``weights`` (..., b) as the loss wants them, leading dimensions kept.

        A sample's weight is its share in its party's loss: 1/b in a full batch, 0 for filler.
        """
        prepared = self._loss.prepare(y, weights)
        self._closed = prepared is not None
        return (y, weights) if prepared is None else prepared

    def gradients(
        self, parameters: Sequence[Tensor], x: Tensor, targets: Sequence[Tensor]
    ) -> tuple[Tensor, list[Tensor | None]]:
        """What is kept of the losses, and the gradient of each parameter (B, *shape); None where it has none.

        ``x`` (B, b, ...); ``targets``: this step's, from :meth:`targets`.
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
        """A step of plain SGD for batches like this one: (x, *targets) -> what is kept of the losses.

        It changes ``parameters`` in place by -``lr`` times their gradients: contiguous ones in the pass that
        makes the gradient.
        """
        signature = (x.shape, targets[0].shape)
        descent = self._descents.get(signature)
        if descent is None:
            graph = self._trace(parameters, x, targets)
            descent = self._descents[signature] = Descent(graph, parameters)
        return descent.bind(parameters, lr)

    def losses(self, kept: Sequence[Tensor], targets: Sequence[Tensor]) -> Tensor:
        """The sum over S steps of each party's loss, (B,). ``targets``: theirs, (S, B, b, ...) each."""
        together = torch.stack(list(kept))
        return self._loss.value(together, *targets) if self._closed else together.sum(0)

    @torch.inference_mode(False)
    @torch.enable_grad()
    def _trace(self, parameters: Sequence[Tensor], x: Tensor, targets: Sequence[Tensor]) -> fx.GraphModule:
        """(x, *targets, *parameters) -> (kept, *gradients), simplified."""
        # Where the caller is in inference mode, autograd needs tensors that are not of it.
        inputs = tuple(t.clone() if t.is_inference() else t for t in (x, *targets, *parameters))
        self._model.module.train()
        try:
            graph = make_fx(self._step)(*inputs)
        except (RuntimeError, NotImplementedError, torch.fx.proxy.TraceError) as error:
            reason = str(error).strip().splitlines()[0]
            raise ModelError(
                f"the model cannot train many parties at once ({reason}); use training.executor: loop"
            ) from error
        simplify(graph)
        return graph

    def _step(self, x: Tensor, *rest: Tensor) -> tuple[Tensor | None, ...]:
        names = [segment.name for segment in self._model.segments]
        targets, parameters = rest[: -len(names)], rest[-len(names) :]

        def outputs_of(one: tuple[Tensor, ...], samples: Tensor) -> Any:
            return functional_call(self._model.module, dict(zip(names, one, strict=True)), (samples,))

        leaves = tuple(p.detach().requires_grad_() for p in parameters)
        outputs = vmap(outputs_of)(leaves, x)
        if self._closed:
            kept, gradient = self._loss.gradient(outputs.detach(), *targets)
            return kept, *torch.autograd.grad(outputs, leaves, gradient, allow_unused=True)
        y, weights = targets
        loss = (vmap(self._loss.per_sample)(outputs, y) * weights).sum(1)
        return loss.detach(), *torch.autograd.grad(loss.sum(), leaves, allow_unused=True)


def flattened(gradients: Sequence[Tensor | None], parameters: Sequence[Tensor]) -> list[Tensor]:
    """The gradients of ``parameters`` (B, *shape) as rows, zeros where there is none; not to be written."""
    found = zip(gradients, parameters, strict=True)
    return [p.new_zeros(1, 1).expand(len(p), p[0].numel()) if g is None else g.flatten(1) for g, p in found]


def check_batchable(model: FlatModel, loss: Loss, steps: PartySteps, store: PartyStore) -> None:
    """Raises :class:`ModelError` where a step of ``steps`` is not that of the loop, with the reason.

    There a batch is filled up with samples that have no weight: they must not change what the others give. So
    a few samples of ``store`` take a step in the loop, and two batched ones with different fillers. Nothing
    is compared where the store has no samples. The model's values are left as they are.
    """
    if not model.plain or model.has_local_state or model.buffer_segments:
        raise _refusal("it is for float32 models whose buffers stay as they are (no BatchNorm)")
    if not len(store.x):
        return
    before = model.values.clone()
    noise = torch.randn(model.n, generator=torch.Generator().manual_seed(0))
    model.load(before + _NOISE * noise.to(model.device))
    try:
        _compare(model, loss, steps, store)
    finally:
        model.load(before)


def _compare(model: FlatModel, loss: Loss, steps: PartySteps, store: PartyStore) -> None:
    rows = torch.arange(_SAMPLES + _FILLERS, device=store.x.device) % len(store.x)
    real = rows[:_SAMPLES]
    expected = _step_of_loop(model, loss, store.x[real], store.y[real])
    filled = torch.stack([rows, rows, torch.cat([real, real[:1].expand(_FILLERS)])])
    x, weights = store.x[filled], torch.zeros(filled.shape, device=rows.device)
    if x.is_floating_point():
        x[1, _SAMPLES:] *= 10  # beyond all samples, for what takes the largest of a batch
    weights[:, :_SAMPLES] = 1 / _SAMPLES
    targets, values = steps.targets(store.y[filled], weights), model.params.repeat(len(filled), 1)
    views = [segment.of(values) for segment in model.segments]
    kept, gradients = steps.gradients(views, x, targets)
    losses = steps.losses([kept], [target.unsqueeze(0) for target in targets])
    found = torch.cat([losses.unsqueeze(1), *flattened(gradients, views)], 1)
    by_filler, by_executor = (found - found[0]).abs().max(), (found - expected).abs().max()
    if by_filler > _SAME * expected.abs().max() or by_executor > _ROUNDING * expected.abs().max():
        raise _refusal(
            "what a sample gives depends on the others of its batch (BatchNorm without running statistics, a "
            "contrastive loss), and batches are filled up"
        )


def _step_of_loop(model: FlatModel, loss: Loss, x: Tensor, y: Tensor) -> Tensor:
    """The loss, and behind it its gradient at all parameters. Raises :class:`ModelError` where the model
    draws random numbers or changes itself: a traced step would repeat the first.
    """
    model.module.train()
    model(x)  # what modules make at their first use is there then
    drawn, kept = _drawn(model.device), [dict(vars(module)) for module in model.module.modules()]
    value = batch_loss(loss, model(x), y)
    if _drawn(model.device) != drawn:
        raise _refusal("the model draws random numbers in training (dropout), and parties draw their own")
    for (name, module), before in zip(model.module.named_modules(), kept, strict=True):
        for attribute, now in vars(module).items():
            if now is not before.get(attribute):
                raise _refusal(
                    f"the model changes its attribute {f'{name}.{attribute}'.strip('.')} in each step"
                )
    gradients = torch.autograd.grad(value, model.parameters, materialize_grads=True)
    return torch.cat([value.detach().reshape(1), *(g.flatten() for g in gradients)])


def _drawn(device: torch.device) -> tuple[Any, ...]:
    """Return the states of all random generators that a module on ``device`` may draw from."""
    states = [generator.get_state().tolist() for generator in default_generators([device])]
    return random.getstate(), repr(np.random.get_state()), states  # noqa: NPY002


def _refusal(reason: str) -> ModelError:
    return ModelError(f"executor vmap cannot train this model: {reason}; use training.executor: loop")
