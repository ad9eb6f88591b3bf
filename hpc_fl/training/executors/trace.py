"""A step of many parties as one traced graph of batched operations.

Training a small model is bounded by the interpreter, not by arithmetic: a step of logistic regression is 0.1
ms of products and 0.5 ms of Python. So the step of B parties is traced once into a flat list of batched
operations (``torch.func.vmap`` for the forward pass, autograd for the backward pass, ``make_fx`` to record
both), cleaned of operations that do nothing, and replayed.
"""

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from threading import Lock
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, fx
from torch.func import functional_call, vmap
from torch.fx.experimental.proxy_tensor import make_fx
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from hpc_fl.core.backends import agrees_despite_tf32, batchable_attention
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.flat.segments import Segment
from hpc_fl.core.forward import logits_of
from hpc_fl.core.generators import restored_generators
from hpc_fl.core.gradients import gradients_of
from hpc_fl.core.rng import GLOBAL_GENERATORS, Int64Array, Words
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import ModelError
from hpc_fl.models.state.object_state import ObjectState
from hpc_fl.training.determinism import default_generators
from hpc_fl.training.executors.dropout import Draw, GroupMasks, given_masks, without_padding
from hpc_fl.training.executors.rewrite import Descent, replayable, simplify
from hpc_fl.training.objectives.losses import IGNORED, Loss, batch_loss

_TRACING: Final = Lock()
"""``make_fx`` patches ``nn.Module`` for the whole process, so only one thread may trace at a time."""

_SAMPLES: Final = 5
_FILLERS: Final = 27
CHECKED_SAMPLES: Final = _SAMPLES + _FILLERS
_VARYING_DROPOUT: Final = "its dropout depends on the size of the batch, and batches are padded"
_MASK_SEED: Final = 0

_NOISE: Final = 0.02
"""Noise for the trial's parameters, because a zero-initialised last layer would hide the layers before it."""

_PADDING_TOLERANCE: Final = 1e-5
_EXECUTOR_TOLERANCE: Final = 1e-3
"""Tolerances, relative to the largest gradient, for the effect of padding and of batched arithmetic."""


class _WithoutChannelsLast(TorchFunctionMode):
    """Ignores requests for the channels-last layouts, which vmap lacks and which change no value."""

    was_requested = False

    def __torch_function__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = dict(kwargs or {})
        if kwargs.get("memory_format") in (torch.channels_last, torch.channels_last_3d):
            del kwargs["memory_format"]
            self.was_requested = True
        return func(*args, **kwargs)


class _FrozenPaddingRows(TorchFunctionMode):
    """Keeps the gradient from each party's ``padding_idx`` row.

    vmap joins the parties' tables into one, in which that index is only the first party's row.
    """

    def __torch_function__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        if func is not functional.embedding or kwargs.get("padding_idx") is None:
            return result
        tokens, table = args
        is_padding = tokens == kwargs["padding_idx"] % len(table)
        return torch.where(is_padding.unsqueeze(-1), result.detach(), result)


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
        self.ignored_channels_last = False
        self.frozen: list[Segment] = []
        """The parameters that were frozen when the last step was traced."""
        self._closed_form = True
        self._is_random: bool | None = None
        self._draws: dict[int, tuple[Draw, ...]] = {}

    def draws(self, samples: Tensor, size: int) -> tuple[Draw, ...]:
        """Return the dropout masks that one party's forward pass draws for ``size`` of the ``samples``."""
        if size not in self._draws:
            self._draws[size] = () if self._is_random is False else self._record_draws(samples, size)
            # All batch sizes so far must have the same number of masks, with the same probabilities.
            if len({tuple(draw.keep for draw in draws) for draws in self._draws.values()}) > 1:
                raise _refusal(_VARYING_DROPOUT)
        return self._draws[size]

    def require_same_dropout(self, samples: Tensor, sizes: Iterable[int]) -> None:
        """Raise :class:`ModelError` unless batches of these sizes have the dropout of those seen so far."""
        for size in sizes:
            if self._is_random:
                self.draws(samples, size)
                continue
            is_random = False
            with suppress(Exception):  # The model need not take this size, because batches are padded.
                is_random = draws_random_numbers(self._model, first_rows(samples, size))
            if is_random:
                raise _refusal(_VARYING_DROPOUT)

    @torch.inference_mode(False)
    @torch.enable_grad()
    def _record_draws(self, samples: Tensor, size: int) -> tuple[Draw, ...]:
        x = first_rows(samples, size)
        self._is_random = self._is_random or draws_random_numbers(self._model, x)
        if not self._is_random:
            return ()
        self._model.module.train()
        with _tracing(x.device), given_masks(None) as draws:
            self._model(x)
        return tuple(draws)

    def masks(self, samples: Tensor, keys: Words, sizes: Int64Array, x: Tensor) -> GroupMasks:
        """Return the :class:`GroupMasks` of a group that trains on ``samples``."""
        return GroupMasks(partial(self.draws, samples), keys, sizes, x)

    def targets(self, y: Tensor, weights: Tensor) -> tuple[Tensor, ...]:
        """Convert labels ``y`` (..., b, *target) and sample ``weights`` (..., b) into the loss's inputs.

        A sample's weight is 1/b in a full batch and 0 for padding. Leading dimensions are kept.
        """
        prepared = self._loss.prepare(y, weights)
        if prepared is None and y.dim() == weights.dim() and not self._loss.counts_every_row:
            # Spread each batch's total weight over the samples whose label is not ignored.
            counted = weights * (self._loss.masked(y) != IGNORED)
            factor = weights.sum(-1, keepdim=True) / counted.sum(-1, keepdim=True)
            weights = counted * factor.nan_to_num(nan=0, posinf=0)
        self._closed_form = prepared is not None
        return (y, weights) if prepared is None else prepared

    def gradients(
        self, parameters: Sequence[Tensor], x: Tensor, targets: Sequence[Tensor]
    ) -> tuple[Tensor, list[Tensor | None]]:
        """Return the intermediate loss tensor, and each parameter's gradient (B, *shape).

        A frozen or unused parameter has None. ``x`` has shape (B, b, ...), and ``targets`` is this step's
        part of :meth:`targets`, followed by its dropout masks.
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
        stacked = torch.stack(list(kept))
        return self._loss.value(stacked, *targets) if self._closed_form else stacked.sum(0)

    @torch.inference_mode(False)
    @torch.enable_grad()
    def _trace(self, parameters: Sequence[Tensor], x: Tensor, targets: Sequence[Tensor]) -> fx.GraphModule:
        """Trace and simplify the graph (x, *targets, *parameters) -> (kept, *gradients)."""
        # Autograd cannot use inference-mode tensors, and the model may overwrite x, so those are cloned.
        inputs = (tensor.clone() if tensor.is_inference() else tensor for tensor in (*targets, *parameters))
        self._model.module.train()
        pairs = zip(self._model.segments, self._model.parameters, strict=True)
        self.frozen = [segment for segment, parameter in pairs if not parameter.requires_grad]
        with _tracing(x.device):
            graph = make_fx(self._step)(x.clone(), *inputs)
        simplify(graph)
        return graph

    def _step(self, x: Tensor, *rest: Tensor) -> tuple[Tensor | None, ...]:
        """Return a group's loss terms and parameter gradients for one batch. This is the traced function."""
        names = [segment.name for segment in self._model.segments]
        # ``rest`` is (*targets, *masks, *parameters), and is divided from its end.
        first_mask = -len(names) - len(self._draws.get(x.shape[1], ()))
        targets = rest[:first_mask]
        masks = rest[first_mask : -len(names)]
        parameters = rest[-len(names) :]

        def outputs_of(party_values: tuple[Tensor, ...], samples: Tensor) -> Any:
            values = dict(zip(names, party_values, strict=True))
            return logits_of(functional_call(self._model.module, values, (samples,)))

        pairs = zip(parameters, self._model.parameters, strict=True)
        leaves = tuple(rows.detach().requires_grad_(parameter.requires_grad) for rows, parameter in pairs)
        with (
            _WithoutChannelsLast() as layout,
            _FrozenPaddingRows(),
            given_masks(masks) if masks else nullcontext(),
        ):
            outputs = vmap(outputs_of, randomness="different" if masks else "error")(leaves, x)
        self.ignored_channels_last |= layout.was_requested

        # A loss with a closed form gives the outputs' gradient directly. Any other goes through autograd.
        if self._closed_form:
            kept, gradient = self._loss.gradient(outputs.detach(), *targets)
            return kept, *gradients_of(outputs, leaves, gradient)
        y, weights = targets
        loss = (vmap(self._loss.per_sample)(outputs, y) * weights).sum(1)
        return loss.detach(), *gradients_of(loss.sum(), leaves)


@contextmanager
def _tracing(device: torch.device) -> Iterator[None]:
    """Hold the lock for tracing, unfuse attention, and turn a failed forward pass into a ModelError."""
    try:
        with _TRACING, batchable_attention(device):
            yield
    except Exception as error:  # A model's own code may raise anything when it meets a batched tensor.
        reason = str(error).strip().partition("\n")[0] or type(error).__name__
        raise ModelError(
            f"the model cannot train many parties at once ({reason}); use training.executor: loop"
        ) from error


def first_rows(samples: Tensor, count: int) -> Tensor:
    """Return a copy of the first ``count`` rows, which repeat if there are fewer."""
    return samples.index_select(0, torch.arange(count, device=samples.device) % len(samples))


def flattened(gradients: Sequence[Tensor | None], parameters: Sequence[Tensor]) -> list[Tensor]:
    """Flatten each gradient (B, *shape) into read-only rows, with zeros for a missing gradient."""
    rows = []
    for gradient, parameter in zip(gradients, parameters, strict=True):
        shape = (len(parameter), parameter[0].numel())
        rows.append(parameter.new_zeros(1, 1).expand(shape) if gradient is None else gradient.reshape(shape))
    return rows


def require_stateless(model: FlatModel) -> None:
    """Raise :class:`ModelError` unless training changes only the model's shared float32 parameters."""
    if model.changing_frozen:
        raise _refusal(f"forward changes the frozen parameter {model.changing_frozen[0]}")
    if not model.plain or model.dtype != torch.float32 or model.has_local_state or model.buffer_segments:
        raise _refusal("it is for float32 models whose buffers stay as they are (no BatchNorm)")


def check_batchable(model: FlatModel, loss: Loss, steps: PartySteps, store: PartyStore) -> None:
    """Raise :class:`ModelError`, with the reason, if a batched step differs from the loop executor's.

    Batches are padded with samples of weight 0, which must not affect the others. A few samples of ``store``
    therefore take one reference step and three batched steps with different padding. Nothing is compared if
    the store is empty. The model's values are preserved.
    """
    if not len(store.x):
        return
    before = model.values.clone()
    noise = torch.randn(model.n, dtype=torch.float32, generator=torch.Generator().manual_seed(0))
    model.load(before + _NOISE * noise.to(model.device))
    tracers = iter((steps, PartySteps(model, loss)))  # A trace may hold the kernels that its settings chose.
    try:
        # On a GPU, a failed comparison is repeated without TF32, and then takes the second tracer.
        if not agrees_despite_tf32(model.device, lambda: _matches_loop(model, loss, next(tracers), store)):
            or_masks = " or its dropout mask does" if steps.draws(store.x, _SAMPLES) else ""
            raise _refusal(
                "a sample's loss depends on the others of its batch (BatchNorm without running statistics, a "
                f"contrastive loss){or_masks}, and batches are padded"
            )
    finally:
        model.load(before)


def _matches_loop(model: FlatModel, loss: Loss, steps: PartySteps, store: PartyStore) -> bool:
    """Return whether a batched step has the loop's loss and gradient, whatever pads its batches."""
    # Three parties have the same real samples. They are padded with other samples, with those samples
    # enlarged, and with copies of the first sample.
    rows = torch.arange(CHECKED_SAMPLES, device=store.x.device) % len(store.x)
    real = rows[:_SAMPLES]
    filled = torch.stack([rows, rows, torch.cat([real, real[:1].expand(_FILLERS)])])
    x = store.x[filled]
    weights = torch.zeros(filled.shape, dtype=torch.float32, device=rows.device)
    if x.is_floating_point():
        x[1, _SAMPLES:] *= 10  # larger than any sample, to expose a maximum over the batch
    weights[:, :_SAMPLES] = 1 / _SAMPLES
    targets = steps.targets(store.y[filled], weights)
    values = model.params.repeat(len(filled), 1)
    views = [segment.of(values) for segment in model.segments]

    masks = list[Tensor]()
    unpadded_masks = list[Tensor]()
    if draws := steps.draws(store.x, _SAMPLES):
        keys = np.full(len(x), _MASK_SEED, np.uint64)
        sizes = np.full((1, len(x)), _SAMPLES)
        masks = steps.masks(store.x, keys, sizes, x).draw(0, len(x))
        unpadded_masks = [
            without_padding(mask[0], draw.shape) for mask, draw in zip(masks, draws, strict=True)
        ]

    expected = _reference_step(model, loss, store.x[real], store.y[real], unpadded_masks)
    kept, gradients = steps.gradients(views, x, (*targets, *masks))
    losses = steps.losses([kept], [target.unsqueeze(0) for target in targets])
    # (3, 1 + trainable): each party's loss, followed by its gradient.
    actual = torch.cat([losses.unsqueeze(1), *flattened(gradients, views)], 1)
    padding_error = (actual - actual[0]).abs().max()
    executor_error = (actual - expected).abs().max()
    return not (
        padding_error > _PADDING_TOLERANCE * expected.abs().max()
        or executor_error > _EXECUTOR_TOLERANCE * expected.abs().max()
    )


def _reference_step(model: FlatModel, loss: Loss, x: Tensor, y: Tensor, masks: Sequence[Tensor]) -> Tensor:
    """Return the loss followed by the flat gradient, as the loop executor computes them.

    Raises:
        ModelError: If the model draws more than the dropout ``masks`` or mutates itself, which a trace cannot
            replay.
    """
    model.module.train()
    with preserved_generators():
        model(x.clone())  # lets modules create their lazy attributes first
        attributes = ObjectState(model.module, light=True)
        rng_before = _rng_states(model.device)
        with _tracing(x.device), given_masks(masks) if masks else nullcontext():
            outputs = model(x.clone())
        mean_loss = batch_loss(loss, outputs, y)
        if _rng_states(model.device) != rng_before:
            raise _refusal("the model or the loss draws random numbers other than the model's dropout masks")
        if masks and x.is_cpu:  # Here the masks must also be those that the model draws by itself.
            torch.default_generator.manual_seed(_MASK_SEED)
            mean_loss = batch_loss(loss, model(x), y)

    if changed := attributes.changes():
        raise _refusal(f"the model changes its attribute {next(iter(changed))} in each step")
    pairs = zip(gradients_of(mean_loss, model.parameters), model.parameters, strict=True)
    gradients = [torch.zeros_like(parameter) if grad is None else grad for grad, parameter in pairs]
    return torch.cat([mean_loss.detach().reshape(1), *(grad.flatten() for grad in gradients)])


@torch.no_grad()
def draws_random_numbers(model: FlatModel, x: Tensor) -> bool:
    """Return whether a forward pass in training mode draws from a global generator."""
    model.module.train()
    with preserved_generators():
        before = _rng_states(model.device)
        model(x.clone())
        return _rng_states(model.device) != before


@contextmanager
def preserved_generators() -> Iterator[None]:
    """Restore the global generators after the block, during which no other thread's rank seeds them."""
    with GLOBAL_GENERATORS, restored_generators():
        yield


def _rng_states(device: torch.device) -> tuple[Any, ...]:
    """Return the states of all random generators that a module on ``device`` may draw from."""
    states = [generator.get_state().tolist() for generator in default_generators([device])]
    return random.getstate(), repr(np.random.get_state()), states  # noqa: NPY002


def _refusal(reason: str) -> ModelError:
    return ModelError(f"executor vmap cannot train this model: {reason}; use training.executor: loop")
