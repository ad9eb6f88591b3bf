"""Check that a captured graph gives the same gradients as the module.

``torch.export`` traces the forward pass of a custom ``autograd.Function`` and drops its backward pass, so a
straight-through estimator would silently stop learning.
"""

import warnings
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, fx, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils import _pytree as pytree

from hpc_fl.core.forward import Arguments, invoke
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.errors import TraceError
from hpc_fl.models.state import undo
from hpc_fl.models.state.preserve import preserved_buffers
from hpc_fl.parallel.traced.batch_sizes import trace_for_batch
from hpc_fl.parallel.traced.capture import Capture, without_compilation
from hpc_fl.parallel.traced.cut import Layer, compile_stages
from hpc_fl.parallel.traced.failures import as_trace_error
from hpc_fl.parallel.traced.parameter_writes import ParameterWrites, preserved_parameters
from hpc_fl.parallel.traced.python_state import changing_state_error
from hpc_fl.parallel.traced.snapshots import differences

_TOLERANCE: Final = 1e-2
_ROUNDINGS: Final = 32
"""The tolerance for 16-bit weights in units of their epsilon, as a trace may use other kernels."""
_ROUNDING: Final = 1e-3


def settle_python_state(capture: Capture, module: nn.Module, example: Arguments) -> bool:
    """Run the module if the traced pass changed a Python value that it reads, as one that fills a cache does.

    Returns:
        Whether the module has changed, and needs another trace.

    Raises:
        TraceError: If every pass changes such a value, as counting calls or drawing from NumPy does. The
            module is then unchanged.
    """
    python = capture.python
    if not python.changed:
        return False
    before = python.snapshot() | python.generators()
    writes = ParameterWrites(module)
    with undo.trial(module, weights=False, keeps_success=True), as_trace_error(), ExitStack() as on_failure:
        on_failure.callback(writes.undo)
        # The first pass may fill a cache. If the second changes a value too, every pass is taken to.
        for passes in range(2):
            with (
                without_compilation(module),
                preserved_buffers(module),
                python.counting_new_generators(),
                writes,
            ):
                seeded_outputs(torch.no_grad()(lambda: invoke(module, example)), capture.device)
            after = python.snapshot() | python.generators()
            if not (changing := differences(before, after)):
                on_failure.pop_all()  # A first pass may also initialise parameters from the data.
                return passes > 0
            before = after
        raise changing_state_error(changing)


def warn_of_stored_tensors(capture: Capture) -> None:
    """Warn if the forward pass leaves tensors on its layers, such as an auxiliary loss."""
    if stored := capture.python.stored:
        text = (
            f"the model's forward pass stores a tensor in {min(stored)}, which the steps of a split model do "
            "not update. If the loss or your script needs that tensor, return it from forward."
        )
        warnings.warn(recorded(text), RuntimeWarning, stacklevel=2)


def as_function(
    capture: Capture, module: nn.Module, replaced: Mapping[str, Tensor]
) -> Callable[[Arguments], dict[str, Any]]:
    """Compile the whole trace into a function from a call's arguments to its values by name.

    It uses the module's parameters and buffers, apart from those that are ``replaced``.
    """
    (part,) = compile_stages(capture, [Layer("", 0, len(capture.operations))], [1], lambda _: {})
    # Detached, so that buffers which the captured operations change do not keep their history.
    buffers = {name: buffer.detach() for name, buffer in module.named_buffers()}
    by_name = {**dict(module.named_parameters()), **buffers, **replaced}
    tensors = [by_name[source] if isinstance(source, str) else source for source in part.tensors]

    def forward(arguments: Arguments) -> dict[str, Any]:
        named = dict(capture.named(arguments))
        values = part.run(None, *(named[name] for name in part.takes), *tensors)
        return {**named, **dict(zip(part.gives, values, strict=True))}

    return forward


def require_same_gradients(capture: Capture, module: nn.Module, example: Arguments) -> None:
    """Run the graph and the module on ``example`` with the same random numbers; the module is unchanged.

    Raises:
        TraceError: If the gradients differ, or the graph loses a write to a tensor. The message names it.
    """
    with undo.trial(module, weights=False, keeps_success=True), as_trace_error():
        trace = trace_for_batch(capture, module, example, "batch sizes above 1")
        differing = _differing_gradient(trace, module, example)
        if differing and _has_attention(trace):
            # A trace may pass a mask where the module passes none. That selects another attention kernel,
            # which draws other dropout. The plain kernel serves both, but needs more memory.
            with sdpa_kernel(SDPBackend.MATH):
                differing = _differing_gradient(trace, module, example)
        if differing:
            raise TraceError(
                f"the gradients of {differing} would differ",
                "The backward pass of a custom autograd.Function is lost, and no_grad() may be: use torch's "
                "own operations and detach(). Random numbers must come from torch's default generator.",
            )
    capture.written.update(trace.written)
    capture.written_buffers.update(trace.written_buffers)


def _has_attention(capture: Capture) -> bool:
    graphs = (child.graph for child in capture.root.modules() if isinstance(child, fx.GraphModule))
    return any("scaled_dot_product_attention" in str(node.target) for graph in graphs for node in graph.nodes)


def _differing_gradient(capture: Capture, module: nn.Module, example: Arguments) -> str | None:
    """Return the parameter whose gradient the trace gets most wrong, if any. Raise if it loses a write."""
    forward = as_function(capture, module, {})
    with preserved_buffers(module) as updated, preserved_parameters(module) as replayed:
        actual = _gradient_sketches(lambda: capture.outputs_of(forward(example)), module)
    with (
        without_compilation(module),
        preserved_buffers(module) as changed,
        preserved_parameters(module) as writes,
    ):
        expected = _gradient_sketches(lambda: invoke(module, example), module)
        capture.written_buffers.update(writes.written_buffers())
    capture.written.update(replayed.written)
    capture.written_buffers.update(changed)  # Some operators, such as instance_norm, do not declare a write.

    if lost := changed - updated:
        raise TraceError(
            f"its trace loses the update of the buffer {min(lost)}",
            "Keep the buffer's shape, and write to it in place with copy_().",
        )
    if lost := writes.assigned | (writes.written - replayed.written):
        raise TraceError(
            f"its forward pass assigns to the parameter {min(lost)} or its data, which a trace loses",
            "Write to the parameter in place, with copy_() under torch.no_grad().",
        )
    if unfrozen := expected.keys() - actual.keys():
        raise TraceError(
            f"its trace loses the no_grad() around a write to the frozen parameter {min(unfrozen)}",
            "Call detach() on the value that is written.",
        )

    total = torch.stack([sketch.norm().double() for sketch in expected.values()]).norm()
    # The second term tolerates gradients that are zero up to rounding, such as a bias before BatchNorm has.
    errors = {
        name: float((actual[name] - sketch).norm() / (sketch.norm() + _ROUNDING * total))
        for name, sketch in expected.items()
        if sketch.isfinite().all() and total > 0
    }
    tensors = (*module.parameters(), *module.buffers())
    epsilon = max(
        torch.finfo(tensor.dtype).eps
        for tensor in tensors
        if tensor.is_floating_point() and tensor.itemsize > 1
    )
    worst = max(errors, key=errors.__getitem__, default="")
    return worst if worst and errors[worst] > max(_TOLERANCE, _ROUNDINGS * epsilon) else None


def _gradient_sketches(run: Callable[[], Any], module: nn.Module) -> dict[str, Tensor]:
    """Return a small projection of each trainable parameter's gradient, holding one gradient at a time."""
    outputs = seeded_outputs(run, next(param for param in module.parameters() if param.requires_grad).device)
    # The pass may have frozen some.
    trained = {name: param for name, param in module.named_parameters() if param.requires_grad}
    if not outputs:
        raise TraceError(
            "nothing that it returns depends on its parameters when it is traced",
            "If it uses torch.utils.checkpoint, remove that or pass use_reentrant=False, and set "
            "parallel.checkpointing to save memory.",
        )
    sketches = dict.fromkeys(trained, torch.zeros((), dtype=torch.float32))

    def keep_sketch(name: str, gradient: Tensor | None) -> Tensor | None:
        if gradient is None:
            return None
        sketches[name] = _sketch(gradient.to_dense())
        # autograd.grad keeps what the hook returns, so return zeros that take no memory.
        return gradient if gradient.is_sparse else gradient.new_zeros(()).expand(gradient.shape)

    # Unequal values, because ones would give no gradient through outputs with a constant sum (softmax).
    output_grads = [
        torch.linspace(0.5, 1.5, output.numel(), dtype=torch.float32).view(output.shape).to(output)
        for output in outputs
    ]
    with ExitStack() as hooks:
        for name, parameter in trained.items():
            hooks.enter_context(parameter.register_hook(partial(keep_sketch, name)))  # type: ignore[no-untyped-call]
        torch.autograd.grad(outputs, list(trained.values()), output_grads, allow_unused=True)
    return sketches


def seeded_outputs(run: Callable[[], Any], device: torch.device) -> list[Tensor]:
    """Return the differentiable outputs of ``run``; the activations it saves wait in host memory."""
    gpus = [device.index] if device.type == "cuda" else []

    def offload(tensor: Tensor) -> tuple[Tensor, torch.device]:
        # A deferred weight holds no data, so it stays as it is.
        stored = tensor.detach().cpu() if type(tensor) is Tensor else tensor.detach()
        return stored, tensor.device

    def reload(saved: tuple[Tensor, torch.device]) -> Tensor:
        tensor, home = saved
        return tensor.to(home)

    with (
        torch.random.fork_rng(devices=gpus),
        torch.autograd.graph.saved_tensors_hooks(offload, reload),
    ):
        for generator in (torch.default_generator, *(torch.cuda.default_generators[gpu] for gpu in gpus)):
            generator.manual_seed(0)
        return [leaf for leaf in pytree.tree_leaves(run()) if isinstance(leaf, Tensor) and leaf.requires_grad]


def _sketch(gradient: Tensor) -> Tensor:
    """Project each row on one fixed random direction, which preserves norms in expectation."""
    gradient = gradient.to(torch.promote_types(gradient.dtype, torch.float32))
    if gradient.dim() < 2:
        return gradient.cpu()
    rows = gradient.flatten(1)
    direction = torch.randn(rows.shape[1], dtype=torch.float32, generator=torch.Generator().manual_seed(0))
    return (rows @ direction.to(rows)).cpu()
