"""Test a model with a trial forward pass before training."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils import _pytree as pytree

from hpc_fl.core.forward import (
    OWN_FUNCTIONS_ADVICE,
    PLAIN_CALL,
    Arguments,
    ModelCall,
    Output,
    describe_inputs,
    invoke,
    names_logits,
    read_output,
)
from hpc_fl.core.input_gradients import lacks_gradients
from hpc_fl.core.slots import input_dtype, named_tensors
from hpc_fl.errors import ModelError, few
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.hub_kernels import fetch_hub_kernels
from hpc_fl.models.state.first_call import FIRST_CALL_ADVICE
from hpc_fl.models.state.preserve import preserved_buffers


@dataclass(frozen=True)
class TrialResult:
    """The result of a trial forward pass in training mode.

    Attributes:
        outputs: The module's logits, which are empty if it returns only a loss.
        changing: The names of the buffers that the pass changed.
        smallest_batch: 2 if the module cannot train on a single sample (BatchNorm over (b, C)), otherwise 1.
        call: How the module took the batch.
        targets: The targets of the batch, if it had any.
        other_outputs: The tensors with dimensions that follow the logits in a tuple, without their values.
        probabilities: The modes, of "eval" and "train", in which the outputs are known to be probabilities.
        calls_bce: Whether such a module computes torch's ``binary_cross_entropy`` itself.
        may_be_hidden_states: Whether the outputs have no name, and the width of the module's embeddings.
        head_outputs: Those of the ``other_outputs`` that further parameters compute from the outputs.
    """

    outputs: Tensor
    changing: frozenset[str]
    smallest_batch: int
    call: ModelCall = PLAIN_CALL
    targets: Tensor | None = None
    other_outputs: tuple[Tensor, ...] = ()
    probabilities: tuple[str, ...] = ()
    calls_bce: bool = False
    may_be_hidden_states: bool = False
    head_outputs: tuple[Tensor, ...] = ()


@torch.no_grad()
def trial_forward(
    module: nn.Module,
    x: Any,
    targets: Tensor | None = None,
    call: ModelCall = PLAIN_CALL,
    single: tuple[Any, Tensor | None] | None = None,
) -> TrialResult:
    """Run a trial forward pass in training mode, and restore the buffers, the mode and the random state.

    Two effects remain: lazy modules take their shapes from ``x``, and a module that changes its input in
    place receives copies of its inputs from now on.

    Args:
        module: The module to test.
        x: The inputs of a batch of at least two samples: a tensor, a tuple or a dictionary.
        targets: The targets of the batch.
        call: How the module takes the batch.
        single: The inputs and targets of a batch of one sample. The default is the first row of ``x``.

    Raises:
        ModelError: If the forward pass fails (the message names the layer), or returns neither logits nor
            a loss.
    """
    was_training = module.training
    x = pytree.tree_map_only(Tensor, _not_all_zero, x)
    gpus = list({leaf.device for leaf in pytree.tree_leaves(x) if isinstance(leaf, Tensor) and leaf.is_cuda})
    with torch.random.fork_rng(devices=gpus):
        if any(is_lazy(tensor) for tensor in (*module.parameters(), *module.buffers())):
            _forward(module.eval(), call, x, targets)  # initialises lazy layers, but no running statistics
        with preserved_buffers(module) as changed:
            returned, (logits, loss), call = _forward(module.train(), call, x, targets)
            smallest_batch = 1
            try:
                call(module, *(single or (x[:1], None)))
            except Exception:  # the full batch worked, so the cause is the batch size
                smallest_batch = 2
            if call.logits_apart:
                returned, (logits, _), _ = _forward(module.eval(), call, x, None)
    module.train(was_training)

    if loss is not None and not call.own_loss:  # The module has computed it without the targets.
        call = replace(call, own_loss=logits is None, unused_loss=logits is not None)
    outputs = torch.zeros(0, dtype=torch.float32) if logits is None else logits
    is_unnamed = not isinstance(returned, Tensor) and not names_logits(returned)
    return TrialResult(
        outputs,
        frozenset(changed),
        smallest_batch,
        call,
        targets,
        _other_outputs(returned),
        may_be_hidden_states=is_unnamed and _has_embedding_width(module, outputs),
    )


def without_trial(module: nn.Module) -> TrialResult:
    """Return what is known of a module that only the user's own functions call.

    Raises:
        ModelError: If the module has lazy layers, whose weights do not exist yet, or if its kernels cannot be
            fetched from the Hugging Face Hub.
    """
    if lazy := [name for name, tensor in named_tensors(module).items() if is_lazy(tensor)]:
        raise ModelError(
            f"the model creates {few(lazy)} at its first call, which no run makes with both local= and "
            f"evaluate=. {FIRST_CALL_ADVICE}"
        )
    fetch_hub_kernels(module)
    # BatchNorm1d may get a single value of each feature from a sample.
    smallest_batch = 2 if any(isinstance(layer, nn.BatchNorm1d) for layer in module.modules()) else 1
    no_outputs = torch.zeros(0, dtype=torch.float32)
    return TrialResult(no_outputs, frozenset(), smallest_batch, replace(PLAIN_CALL, own_loss=True))


def _not_all_zero(x: Tensor) -> Tensor:
    """Add noise to floating-point zeros, which would leave many running statistics unchanged."""
    if x.is_floating_point() and not x.any():
        return x + torch.rand(x.shape, dtype=torch.float32, generator=torch.Generator().manual_seed(0)).to(x)
    return x


def _column_advice(x: Any, call: ModelCall) -> str:
    """Return a sentence for an error message if the inputs are several named columns, or else no text."""
    passed = [repr(name) for name in x if name not in call.dropped] if isinstance(x, dict) else []
    if len(passed) < 2:
        return ""
    return f". If one of the columns {', '.join(passed)} is no input, such as an id, remove that column"


def _forward(
    module: nn.Module, call: ModelCall, x: Any, targets: Tensor | None
) -> tuple[object, Output, ModelCall]:
    """Return what the module returns, the output that is read from it, and the convention that has worked."""
    given = f"samples of shape {tuple(x.shape[1:])}" if isinstance(x, Tensor) else describe_inputs(x)
    arguments = call.arguments(x, targets, input_dtype(module))
    versions = [(leaf, leaf._version) for leaf in arguments if isinstance(leaf, Tensor)]
    try:
        returned = call.run(module, arguments)
    except Exception as error:
        if lacks_gradients(error) and not call.differentiates:
            return _forward(module, replace(call, differentiates=True), x, targets)
        reason = _first_line(error).rstrip(".") or type(error).__name__
        cause = _describe_failing_layer(module, arguments) + reason
        raise ModelError(
            f"the model cannot take {given}: {cause}{_column_advice(x, call)}. {OWN_FUNCTIONS_ADVICE}"
        ) from error

    if isinstance(returned, Tensor) and not call.own_loss:
        output = Output(returned, None)
    else:
        output = read_output(returned)
    if output.logits is None and output.loss is None:
        raise ModelError(
            f"the model gives a {type(returned).__name__} without logits for {given}; expected a tensor, a "
            "tuple of tensors, or a mapping or dataclass with 'logits', with 'loss' or with only one "
            f"tensor. {OWN_FUNCTIONS_ADVICE}"
        )
    if any(leaf._version != version for leaf, version in versions):
        give_copies_of_inputs(module)  # the module would overwrite the stored samples
    return returned, output, call


def _other_outputs(returned: object) -> tuple[Tensor, ...]:
    # In a plain tuple, the first tensor with dimensions is the logits. Keep the shapes of the others.
    unnamed = returned if isinstance(returned, tuple | list) and not hasattr(returned, "logits") else ()
    shapes = [
        item.shape for item in unnamed if isinstance(item, Tensor) and item.dim() and not item.is_nested
    ]
    return tuple(torch.empty(shape, dtype=torch.float32, device="meta") for shape in shapes[1:])


def copies_inputs(module: nn.Module) -> bool:
    """Return whether :func:`trial_forward` has found that the module changes its inputs in place."""
    return _copy_inputs in module._forward_pre_hooks.values()


def give_copies_of_inputs(module: nn.Module) -> None:
    """Let the module get copies of its inputs from now on."""
    if not copies_inputs(module):
        module.register_forward_pre_hook(_copy_inputs)


def _has_embedding_width(module: nn.Module, outputs: Tensor) -> bool:
    """Return whether outputs (b, positions, width) are as wide as an embedding, and not as a vocabulary."""
    tables = [layer for layer in module.modules() if isinstance(layer, nn.Embedding)]
    widths = {table.embedding_dim for table in tables} - {table.num_embeddings for table in tables}
    return outputs.dim() == 3 and outputs.size(-1) in widths


def _copy_inputs(_module: nn.Module, inputs: tuple[object, ...]) -> tuple[object, ...]:
    return tuple(value.clone() if isinstance(value, Tensor) else value for value in inputs)


def _describe_failing_layer(module: nn.Module, arguments: Arguments) -> str:
    """Describe the layer that fails and its input shapes; empty if the failure does not recur."""
    call_stack: list[tuple[str, nn.Module, tuple[object, ...]]] = []

    def entered(name: str) -> Callable[[nn.Module, tuple[object, ...]], None]:
        return lambda layer, inputs: call_stack.append((name, layer, inputs))

    handles = []
    for name, layer in module.named_modules():
        handles.append(layer.register_forward_pre_hook(entered(name)))
        # The hook must return None, because any other value would replace the layer's output.
        handles.append(layer.register_forward_hook(lambda *_: call_stack.pop() and None))
    with suppress(Exception), eager_trial():
        invoke(module, arguments)
    for handle in handles:
        handle.remove()
    if not call_stack:
        return ""
    # The innermost layer that was entered and never left is the one that has failed.
    name, layer, inputs = call_stack[-1]
    shapes = " and ".join(str(tuple(value.shape)) for value in inputs if isinstance(value, Tensor))
    return f"layer {name or 'forward()'}, {_first_line(layer)}, was given {shapes or 'keywords'}: "


def _first_line(value: object) -> str:
    return str(value).strip().partition("\n")[0]
