"""Finds out how a module takes a batch and what its own loss means, by calling it on a few samples.

Nothing here knows a model library. The parameters of ``forward`` suggest how to pass the inputs and the
labels, and the loss's response to chosen labels shows whether they are shifted and how they are weighted.

A *convention* is a :class:`ModelCall`: one way to pass a batch to the module and to read its result.

If the loss is a mean over labels or samples, batches are weighted by that number, so that accumulated batches
equal one large batch. Otherwise the reported loss depends on the batches.

If the model shifts its labels, as causal language models do, metrics get aligned logits and labels. Arrays
whose y holds the next tokens are not shifted again, and ``data.local`` requires that form.

A loss counts as the model's own if it depends on the targets, also if these are optional or if the model
returns it only in training mode.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import replace
from inspect import Parameter
from math import isclose, isfinite, isnan, nan
from typing import Final

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.nn.parameter import is_lazy

from hpc_fl.core.backends import agrees_despite_tf32
from hpc_fl.core.forward import (
    PLAIN_CALL,
    Labelled,
    ModelCall,
    Output,
    names_logits,
    read_by_convention,
    read_output,
    scalars_in,
)
from hpc_fl.core.generators import restored_generators
from hpc_fl.core.input_gradients import lacks_gradients
from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.core.signatures import signature
from hpc_fl.data.batch import TARGET_KEYS, Batch
from hpc_fl.data.loading.reading import describe
from hpc_fl.errors import DataError, ModelError
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.hub_kernels import fetch_hub_kernels
from hpc_fl.models.state import undo
from hpc_fl.models.state.preserve import preserved_buffers
from hpc_fl.training.objectives.losses import IGNORED, LOSSES, batch_loss, scores_classes
from hpc_fl.training.objectives.target_shapes import BROADCAST_ADVICE, BroadcastWatch, is_column

_Reader = Callable[[object], Output]

_NAMED: Final = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
_CONVOLUTIONS: Final = (
    nn.Conv1d,
    nn.Conv2d,
    nn.Conv3d,
    nn.ConvTranspose1d,
    nn.ConvTranspose2d,
    nn.ConvTranspose3d,
)
_ROUNDINGS: Final = 4
"""Two losses count as equal within this many epsilons of the model's dtype, or within ``_TOLERANCE``."""
_TOLERANCE: Final = 1e-4
_NOISE: Final = 1e-6
"""The relative difference that two calls with equal arguments may have."""
_NO_OUTPUT: Final = Output(None, None)
_RARER_LABEL_NAMES: Final = ("y_true", "gt", "ground_truth")
_UNNAMED_SCALARS: Final = "returns scalars for its targets, but none of them is named loss"


@torch.no_grad()
def find_call(
    module: nn.Module, batch: Batch, loss: str = "auto", *, as_format_14: bool = False
) -> ModelCall:
    """Return the convention by which ``module`` takes batches like ``batch``. The module is unchanged.

    If no convention works, the most likely one is returned, and the trial forward pass reports its error.

    Args:
        module: The module.
        batch: Two or more samples on the module's device.
        loss: The value of ``training.loss``. Under ``cross_entropy``, a module gets soft labels only if it
            needs them, because it may take them for those of another task, and then refuse classes.
        as_format_14: Whether to ignore the loss of a module that works without it, as stored runs have.

    Raises:
        ModelError: If the module's loss compares each sample's output with the targets of all samples, or if
            its kernels cannot be fetched from the Hugging Face Hub.
    """
    fetch_hub_kernels(module)
    candidates = list(_candidates(module, batch))
    if candidates == [PLAIN_CALL] and batch.targets is not None and not _may_hide_classes(module, batch):
        return PLAIN_CALL
    withholds_labels = (
        loss == "cross_entropy" and batch.targets is not None and batch.targets.is_floating_point()
    )
    if withholds_labels:
        candidates.sort(key=lambda candidate: candidate.label_key is not None)
    takes_targets = batch.targets is not None and any(candidate.label_key for candidate in candidates)
    seeks_loss = takes_targets and loss == "auto" and not as_format_14

    modes = {layer: layer.training for layer in module.modules()}
    with GLOBAL_GENERATORS, restored_generators():
        module.eval()
        lazy = any(map(is_lazy, module.buffers()))  # Such buffers have no values to preserve yet.
        with nullcontext() if lazy else preserved_buffers(module):
            call, output = _chosen(module, batch, candidates, loss, seeks_loss=seeks_loss)
            if call.own_loss and call.label_key is not None and is_column(batch.targets):
                call = _without_broadcast(module, call, batch)
                output = attempt(module, call, batch)
            if _may_hide_classes(module, batch):
                call = replace(call, classes_first=_convolves_classes(module, call, batch))
            if call.own_loss:
                call = _LossProbe(module, call, batch, output).described()
                if seeks_loss and (output.logits is None or call.logits_apart):
                    with undo.trial(module, weights=False):
                        call = replace(call, later_loss=_has_later_loss(module, call, batch))
            elif call.label_key is not None:
                with undo.trial(module, weights=False):
                    call = replace(call, may_return_losses=_may_return_losses(module, call, batch))
                    if seeks_loss and _returns_terms(module, replace(call, trains_for_loss=True), batch):
                        call = replace(call, unused_labels=_UNNAMED_SCALARS)
            elif seeks_loss:
                with undo.trial(module, weights=False):
                    call = replace(call, unused_labels=_effect_of_labels(module, batch, call, candidates))
    for layer, training in modes.items():
        layer.training = training
    return call


def labels_repeat_inputs(batch: Batch) -> bool | None:
    """Return whether the targets of pairs (x, y) are the tokens of x, as opposed to the next tokens.

    Returns None if the batch does not show it: it has another form, no labels, or only runs of one token.
    """
    x, y = batch.inputs, batch.targets
    if not isinstance(x, Tensor) or y is None or x.shape != y.shape or x.dim() != 2:
        return None
    changes = x[:, 1:] != x[:, :-1]
    if not changes.numel():
        return None
    # Where a token equals the next one, both readings give the same label.
    informative = torch.cat([changes, changes[:, -1:]], 1) & (y != IGNORED)
    if not informative.any():
        return None
    return bool((x == y)[informative].float().mean() > 0.5)


def _parameters(module: nn.Module) -> list[Parameter]:
    try:
        return list(signature(module.forward).parameters.values())
    except ValueError:  # A compiled method may have no signature.
        return []


def _candidates(module: nn.Module, batch: Batch) -> Iterator[ModelCall]:
    """Yield the conventions that the signature of ``forward`` allows, the most likely first."""
    parameters = _parameters(module)
    labelled = batch.targets is not None
    if isinstance(batch.inputs, Labelled):
        batch = replace(batch, inputs=batch.inputs.inputs)
        labelled = True
    for call, taken in _ways_to_pass_inputs(parameters, batch):
        if labelled and (key := _label_key(parameters, batch, call, taken)) is not None:
            yield replace(call, label_key=key, flat_labels=batch.flat_targets)
            if is_column(batch.targets):
                yield replace(call, label_key=key, flat_labels=not batch.flat_targets)
        yield call


def _ways_to_pass_inputs(parameters: Sequence[Parameter], batch: Batch) -> Iterator[tuple[ModelCall, int]]:
    """Yield conventions without labels, each with its number of positional arguments."""
    inputs = batch.inputs
    if not isinstance(inputs, dict):
        yield PLAIN_CALL, len(inputs) if isinstance(inputs, tuple) else 1
        return
    names = {parameter.name for parameter in parameters if parameter.kind in _NAMED}
    non_tensors = frozenset(name for name, value in inputs.items() if not isinstance(value, Tensor))

    # In order: all entries as keywords, only some of them, the only tensor by position, the whole dictionary.
    if _takes_any_keyword(parameters):
        yield PLAIN_CALL, 0
        yield ModelCall(dropped=non_tensors - names), 0
    if names & inputs.keys():
        yield ModelCall(dropped=frozenset(inputs) - names), 0
    if len(inputs) - len(non_tensors) == 1:
        yield ModelCall("positional", non_tensors), 1
    yield ModelCall("whole"), 1


def _takes_any_keyword(parameters: Sequence[Parameter]) -> bool:
    return any(parameter.kind is Parameter.VAR_KEYWORD for parameter in parameters)


def _label_key(parameters: Sequence[Parameter], batch: Batch, call: ModelCall, taken: int) -> str | None:
    """Return the name under which the module may take the targets after ``taken`` positional arguments."""
    if call.entries == "whole":
        return batch.target_key or TARGET_KEYS[0]
    given = batch.inputs.keys() if isinstance(batch.inputs, dict) and not taken else ()
    free = {
        parameter.name: parameter
        for parameter in parameters[taken:]
        if parameter.kind in _NAMED and parameter.name not in given
    }
    required = [name for name, parameter in free.items() if parameter.default is Parameter.empty]
    # Prefer a usual name for labels, then the only argument that is still required, then ``**kwargs``.
    known = next((name for name in (batch.target_key, *TARGET_KEYS) if name in free), None)
    if known is None and taken and len(required) == 1:
        return required[0]
    known = known or next((name for name in _RARER_LABEL_NAMES if name in free), None)
    return known or (TARGET_KEYS[0] if _takes_any_keyword(parameters) else None)


def _chosen(
    module: nn.Module, batch: Batch, candidates: Sequence[ModelCall], loss: str, *, seeks_loss: bool
) -> tuple[ModelCall, Output]:
    """Like :func:`_first_working`. With ``seeks_loss``, a module's own loss counts even if it is optional."""
    if not seeks_loss and _maps_to_tensor(module, batch):
        return PLAIN_CALL, _NO_OUTPUT
    call, output = _first_working(module, batch, candidates)
    if loss != "auto" and call.own_loss and output.logits is None and _predicts(module, call, batch):
        return _without_targets(call), _NO_OUTPUT

    # Some models, such as detectors, return their loss only in training mode.
    if (seeks_loss or isinstance(batch.inputs, Labelled)) and not call.own_loss:
        in_training = [replace(candidate, trains_for_loss=True) for candidate in candidates]
        with undo.trial(module, weights=False):  # Its training passes must not advance a step counter.
            training_call, training_output = _first_working(module, batch, in_training)
        if training_call.own_loss:
            call = training_call
            output = training_output

    lacks_logits = call.trains_for_loss or (output.logits is None and isinstance(batch.inputs, Tensor))
    if seeks_loss and call.own_loss and lacks_logits and _predicts(module, call, batch):
        call = replace(call, logits_apart=True)
        output = attempt(module, call, batch)
    return call, output


def _maps_to_tensor(module: nn.Module, batch: Batch) -> bool:
    """Return whether the batch is a pair (x, y), and the module maps x to a tensor other than a scalar."""
    if isinstance(batch.inputs, Tensor) and batch.targets is not None:
        with suppress(Exception):
            returned = PLAIN_CALL(module, batch.inputs.clone())
            return isinstance(returned, Tensor) and returned.dim() > 0
    return False


def _without_targets(call: ModelCall) -> ModelCall:
    return ModelCall(call.entries, call.dropped)


def _predicts(module: nn.Module, call: ModelCall, batch: Batch) -> bool:
    """Return whether the module gives logits for a batch with targets if it does not get these."""
    logits = None if batch.targets is None else attempt(module, _without_targets(call), batch).logits
    return logits is not None and logits.is_floating_point()


def _first_working(
    module: nn.Module, batch: Batch, candidates: Sequence[ModelCall]
) -> tuple[ModelCall, Output]:
    """Return the first convention that works, and its output if that has the module's own loss.

    The targets are passed only for a loss, or if they must be.
    """
    for call in candidates:
        output = attempt(module, call, batch)
        if output.loss is not None and (
            batch.targets is None or output.logits is None or _loss_uses_targets(module, call, batch)
        ):
            return replace(call, own_loss=True), output
        if output.logits is not None:
            if _trades_prediction_for_loss(module, call, batch):
                return call, _NO_OUTPUT
            without_labels = replace(call, label_key=None, flat_labels=False)
            needs_labels = (
                call.label_key is not None and attempt(module, without_labels, batch).logits is None
            )
            working = call if needs_labels else without_labels
            return working, _NO_OUTPUT
    return candidates[0], _NO_OUTPUT


def _trades_prediction_for_loss(module: nn.Module, call: ModelCall, batch: Batch) -> bool:
    """Return whether the module gives a loss in training mode, in place of a tensor with a name of its own.

    Such a module needs its targets, although its output in evaluation mode does not depend on them.
    """
    if call.label_key is None or attempt(module, call, batch, read_by_convention).logits is not None:
        return False
    return attempt(module, replace(call, trains_for_loss=True), batch).loss is not None


def _without_broadcast(module: nn.Module, call: ModelCall, batch: Batch) -> ModelCall:
    """Return the convention whose shape of targets, (b,) or (b, 1), the module's loss does not broadcast."""
    # In a larger batch too, since another dimension may have the size of the batch.
    doubled = batch.map(lambda part: torch.cat([part, part]) if part.shape[:1] == (batch.rows,) else part)
    problem = _broadcast(module, call, batch)
    if problem is None:
        return call
    if _broadcast(module, call, doubled) is None and attempt(module, call, doubled).loss is not None:
        return call

    other = replace(call, flat_labels=not call.flat_labels)
    if _broadcast(module, other, batch) is not None or attempt(module, other, batch).loss is None:
        raise ModelError(f"the model's own loss cannot be used: {problem}. {BROADCAST_ADVICE}")
    return other


def _broadcast(module: nn.Module, call: ModelCall, batch: Batch) -> str | None:
    """Describe how the call broadcasts the targets across the samples, or return None if it does not."""
    assert batch.targets is not None
    watch = BroadcastWatch(batch.targets)
    with watch:
        attempt(module, call, batch)
    return watch.first_broadcast


def _may_hide_classes(module: nn.Module, batch: Batch) -> bool:
    """Return whether logits (b, C, C, ...) of a convolution could have their classes first or last."""
    targets = batch.targets
    square = targets is not None and not targets.is_floating_point() and len({*targets.shape[1:]}) == 1
    return square and any(isinstance(layer, _CONVOLUTIONS) for layer in module.modules())


def _convolves_classes(module: nn.Module, call: ModelCall, batch: Batch) -> bool:
    """Return whether the channels of the last convolution become the second dimension of square logits.

    Raising its first channel changes the logits of one class at all positions, whichever way they lie.
    """
    layers = [layer for layer in module.modules() if isinstance(layer, (*_CONVOLUTIONS, nn.Linear))]
    called: list[nn.Module] = []
    with eager_trial(), ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_hook(lambda module, *_: called.append(module)))
        logits = attempt(module, call, batch).logits
    if logits is None or batch.targets is None or not called or isinstance(called[-1], nn.Linear):
        return False
    if not all(scores_classes(logits, batch.targets, dim) for dim in (1, -1)):
        return False

    with (
        eager_trial(),
        called[-1].register_forward_hook(
            lambda _layer, _inputs, output: torch.cat([output[:, :1] + 1, output[:, 1:]], 1)
        ),
    ):
        raised = attempt(module, call, batch).logits
    if raised is None:
        return False
    # Class 0 stands out from the mean change only along the dimension that really holds the classes.
    change = (raised - logits).float()
    effect_if_first, effect_if_last = (
        float((change.select(dim, 0).mean() - change.mean()).abs()) for dim in (1, -1)
    )
    return effect_if_first > effect_if_last


def _loss_uses_targets(module: nn.Module, call: ModelCall, batch: Batch) -> bool:
    """Return whether the loss changes without the targets or with others, unlike an auxiliary penalty."""
    if call.label_key is None or batch.targets is None:
        return False

    def loss_with(targets: Tensor | None) -> float:
        loss = attempt(module, call, replace(batch, targets=targets)).loss
        return nan if loss is None else float(loss)

    without_targets = loss_with(None)
    if isnan(without_targets):
        return True
    # An earlier call is no reference, because a first call may have initialised the module.
    reference = loss_with(batch.targets)
    if not isclose(reference, without_targets, rel_tol=_NOISE):
        return True
    other_targets = (batch.targets == 0).to(batch.targets.dtype)
    return not isclose(reference, loss_with(other_targets), rel_tol=_NOISE)


def _may_return_losses(module: nn.Module, call: ModelCall, batch: Batch) -> bool:
    """Return whether the module's unnamed output has a value for each sample or target that depends on it."""
    if batch.targets is None:
        return False
    in_training = replace(call, trains_for_loss=True)

    def read_unnamed(returned: object) -> Output:
        return _NO_OUTPUT if names_logits(returned) else read_output(returned)

    values = attempt(module, in_training, batch, read_unnamed).logits
    if values is None or values.numel() not in (batch.rows, batch.targets.numel()):
        return False
    other_targets = (batch.targets == 0).to(batch.targets.dtype)
    if values.numel() > batch.rows:
        # Only each sample's last target changes, on which no teacher-forced prediction depends.
        other_targets = torch.cat([batch.targets[:, :-1], other_targets[:, -1:]], 1)
    other_values = attempt(module, in_training, replace(batch, targets=other_targets)).logits
    if other_values is None or other_values.shape != values.shape:
        return False
    return not torch.allclose(values, other_values, rtol=_NOISE, atol=0, equal_nan=True)


def _effect_of_labels(
    module: nn.Module, batch: Batch, call: ModelCall, tried: Sequence[ModelCall]
) -> str | None:
    """Describe what ``forward`` does with the optional targets that ``call`` leaves out, if anything.

    This leaves the module in training mode.
    """
    names = {parameter.name for parameter in _parameters(module)}
    alike = (
        candidate
        for candidate in tried
        if (candidate.entries, candidate.dropped) == (call.entries, call.dropped)
    )
    if (labelled := next((candidate for candidate in alike if candidate.label_key in names), None)) is None:
        return None
    for layer in module.modules():
        layer.training = True
    try:
        with_labels = _output(module, labelled, batch).logits
    except Exception as error:
        return f"fails with {labelled.label_key!r} ({describe(error)})"
    if _returns_terms(module, labelled, batch):
        return _UNNAMED_SCALARS
    without_labels = attempt(module, call, batch).logits
    if with_labels is None or without_labels is None:
        return None
    if with_labels.shape == without_labels.shape and _are_close(with_labels, without_labels):
        return None
    return f"gives another output with {labelled.label_key!r}, but no loss"


def _returns_terms(module: nn.Module, call: ModelCall, batch: Batch) -> bool:
    """Return whether the call returns scalars that change with the targets, as the terms of a loss do."""
    assert batch.targets is not None
    values: list[Tensor] = []

    def read(returned: object) -> Output:
        values.append(torch.tensor([float(scalar) for scalar in scalars_in(returned)], dtype=torch.float64))
        return _NO_OUTPUT

    for targets in (batch.targets, (batch.targets == 0).to(batch.targets.dtype)):
        attempt(module, call, replace(batch, targets=targets), read)
    return bool(values) and values[0].shape == values[-1].shape and not _are_close(values[0], values[-1])


def _has_later_loss(module: nn.Module, call: ModelCall, batch: Batch) -> bool:
    """Return whether a tuple's first scalar ignores the targets, and a later one that can train does not."""
    assert batch.targets is not None
    values: list[list[float]] = []

    def read(returned: object) -> Output:
        if isinstance(returned, tuple | list) and not hasattr(returned, "loss"):
            first, *later = scalars_in(returned)
            # A score such as the accuracy has no gradient, and may change while a fresh model's loss stays.
            values.append([term.item() for term in (first, *(term for term in later if term.requires_grad))])
        return _NO_OUTPUT

    attempt_with_graph(module, call, batch, read)
    if values:
        other_targets = (batch.targets == 0).to(batch.targets.dtype)
        attempt_with_graph(module, call, replace(batch, targets=other_targets), read)
    if len(values) < 2 or values[0][0] != values[1][0]:
        return False
    return any(abs(given - other) > 0 for given, other in zip(*values, strict=False))  # NaN proves nothing.


def _are_close(first: Tensor, second: Tensor) -> bool:
    return torch.allclose(first, second.to(first), rtol=_TOLERANCE, atol=_NOISE, equal_nan=True)


def _output(module: nn.Module, call: ModelCall, batch: Batch, read: _Reader = read_output) -> Output:
    """Return the module's output for a copy of the batch. Every such call draws the same random numbers."""
    copied = batch.map(torch.clone)
    try:
        with GLOBAL_GENERATORS, restored_generators():
            with call.scoring(module):
                output = read(call(module, copied.inputs, copied.targets))
            if call.logits_apart:
                return Output(read(call(module, batch.map(torch.clone).inputs)).logits, output.loss)
            return output
    except RuntimeError as error:
        if call.differentiates or not lacks_gradients(error):
            raise
    # The forward pass itself needs gradients, so try again with them.
    return _output(module, replace(call, differentiates=True), batch, read)


def attempt(module: nn.Module, call: ModelCall, batch: Batch, read: _Reader = read_output) -> Output:
    """Like :func:`_output`, but return an empty output if the call fails."""
    try:
        with warnings.catch_warnings(action="ignore"):  # They would be about calls that the run never makes.
            return _output(module, call, batch, read)
    except Exception:
        return _NO_OUTPUT


def attempt_with_graph(module: nn.Module, call: ModelCall, batch: Batch, read: _Reader = read_output) -> None:
    """Call the module once with autograd. The graph keeps no activations, unless ``forward`` needs them."""
    dropping = saved_tensors_hooks(lambda _: None, lambda _: torch.empty(0, dtype=torch.float32))
    with torch.enable_grad(), eager_trial(), nullcontext() if call.differentiates else dropping:
        attempt(module, replace(call, logits_apart=False), batch, read)


class _LossProbe:
    """Describes the own loss of a module in evaluation mode, which has given ``output`` for ``batch``."""

    def __init__(self, module: nn.Module, call: ModelCall, batch: Batch, output: Output) -> None:
        self._module = module
        self._call = call
        self._batch = replace(batch, size=batch.rows)
        self._has_sample_rows = batch.rows == len(batch) and not batch.has_objects
        self._output = output
        float_dtypes = {param.dtype for param in module.parameters() if param.is_floating_point()}
        dtypes = float_dtypes or {torch.float32}
        self._tolerance = max(_TOLERANCE, *(_ROUNDINGS * torch.finfo(dtype).eps for dtype in dtypes))

    def described(self) -> ModelCall:
        """Return the convention with the task, the shift and the weighting of the loss."""
        call = self._call
        targets = self._batch.targets
        if targets is None or call.label_key is None:
            # The weights are the numbers of samples in the two parts that _is_mean compares.
            return replace(call, additive=self._is_mean(targets, [1, len(self._batch) - 1]))
        call = replace(call, task=self._task(targets))
        if call.task == "cross_entropy" and (logits := self._output.logits) is not None:
            classes_first = call.classes_first or not scores_classes(logits, targets, -1)
            call = replace(call, classes_first=classes_first)
            # Labels that differ from each other reveal class weights, which equal ones would hide.
            places = torch.arange(targets.numel(), device=targets.device).view(targets.shape)
            targets = places % logits.shape[1 if classes_first else -1]

        if targets.is_floating_point() or call.task in ("bce", "mse"):
            return replace(call, additive=self._is_mean(targets, [1, len(targets) - 1]))
        has_ignored = bool((targets < 0).any())
        if has_ignored and not isfinite(self._loss(targets, (0, 1)) + self._loss(targets, (1, len(targets)))):
            targets = targets.clamp(min=0)  # A sample without labels would show nothing.
        call = replace(call, shifted=targets.dim() == 2 and self._shifts(targets))
        if call.shifted and self._already_shifted():
            return ModelCall(preshifted=True)
        return self._weighted(call, targets)

    def _loss(self, targets: Tensor | None, rows: tuple[int, int] | None = None) -> float:
        """Return the loss with other targets, of all samples or of a range. NaN if the module fails."""
        batch = replace(self._batch, targets=targets)
        try:
            loss = attempt(self._module, self._call, batch if rows is None else batch.narrow(*rows)).loss
        except DataError:
            return nan
        return nan if loss is None else float(loss)

    def _task(self, targets: Tensor) -> str | None:
        """Return the built-in loss whose notion of a prediction applies to the logits, if there is one."""
        logits, loss = self._output
        if logits is None or loss is None:
            return None
        if any(scores_classes(logits, targets, dim) for dim in (1, -1)):
            return "cross_entropy"
        if logits.numel() == targets.numel():
            for name in ("mse", "bce"):
                standard = batch_loss(LOSSES[name], logits.float(), targets.reshape(logits.shape).float())
                if isclose(float(standard), float(loss), rel_tol=self._tolerance):
                    return name
        return None

    def _shifts(self, targets: Tensor) -> bool:
        """Return whether the loss ignores the first label of each sample, which a shift discards."""
        logits = self._output.logits
        if targets.shape[1] < 2:
            return False
        only_first = torch.full_like(targets, IGNORED)
        without_first = targets.clone()
        only_first[:, 0] = targets[:, 0].clamp(min=0)
        without_first[:, 0] = IGNORED
        if isfinite(self._loss(without_first)):
            return not self._loss(only_first) > 0  # A mean over no labels is NaN, or 0 if it is guarded.
        if logits is None or logits.shape[:-1] != targets.shape or self._call.classes_first:
            return False

        # The module cannot ignore labels, so its loss is compared with both readings.
        own_loss = self._loss(targets)
        loss = LOSSES["cross_entropy"]
        readings = (
            replace(self._call, shifted=is_shifted).align(logits, targets) for is_shifted in (False, True)
        )
        as_given, shifted = (abs(float(batch_loss(loss, *reading)) - own_loss) for reading in readings)
        return shifted < as_given

    def _already_shifted(self) -> bool:
        """Return whether (x, y) pairs hold the next tokens as targets, which must not be shifted again."""
        x, y = self._batch.inputs, self._batch.targets
        paired = isinstance(x, Tensor) and y is not None and x.shape == y.shape
        return paired and not labels_repeat_inputs(self._batch)

    def _weighted(self, call: ModelCall, targets: Tensor) -> ModelCall:
        """Return ``call`` with the weights that combine the losses of two parts into that of the batch."""
        if not self._has_sample_rows and self._is_mean_of_labels(call, targets):
            return replace(call, per_label=True)

        # Leave the first sample two labels, so that a mean over labels differs from a mean over samples.
        uneven = targets.clone()
        if targets.dim() > 1:
            uneven[0].view(-1)[2:] = IGNORED
        uneven_loss = self._loss(uneven)
        if isfinite(uneven_loss):
            targets = uneven
        counted = call.predicted(targets) != IGNORED
        label_counts = [int(counted[:1].sum()), int(counted[1:].sum())]
        if len(targets) > 1 and self._is_mean(targets, label_counts, uneven_loss):
            return replace(call, per_label=True)
        by_sample = self._is_mean(targets, [1, len(targets) - 1])
        return replace(call, per_label=not by_sample, additive=by_sample)

    def _is_mean_of_labels(self, call: ModelCall, targets: Tensor) -> bool:
        """Like :meth:`_is_mean`, without cutting the batch: ignore a third of its labels, or all others."""
        is_third = torch.arange(targets.numel(), device=targets.device).view(targets.shape) % 3 == 1
        parts = [targets.where(mask, IGNORED) for mask in (is_third, ~is_third)]
        weights = [int((call.predicted(part) != IGNORED).sum()) for part in parts]
        total = sum(weight * self._loss(part) for weight, part in zip(weights, parts, strict=True) if weight)
        return isclose(total / max(1, sum(weights)), self._loss(targets), rel_tol=self._tolerance)

    def _is_mean(self, targets: Tensor | None, weights: Sequence[int], known_loss: float = nan) -> bool:
        """Return whether the batch's loss is the weighted mean of the first sample's and the others'.

        A finite ``known_loss`` is the batch's loss with these targets, which saves a call.
        """
        known = [known_loss] if isfinite(known_loss) else []

        def compare() -> bool:
            whole = known.pop() if known else self._loss(targets)  # A repetition has another precision.
            parts = self._loss(targets, (0, 1)), self._loss(targets, (1, len(self._batch)))
            total = sum(weight * part for weight, part in zip(weights, parts, strict=True) if weight)
            return isclose(total / max(1, sum(weights)), whole, rel_tol=self._tolerance)

        return agrees_despite_tf32(next(self._module.parameters()).device, compare)
