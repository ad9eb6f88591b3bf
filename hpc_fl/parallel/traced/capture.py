"""Trace a module's forward pass into a sequence of operations that can be cut into pipeline stages.

``torch.export`` runs the module on an example and records the operations, whatever Python code chooses them.
If that fails, ``torch.fx`` traces the code symbolically. In both cases parameters and buffers become ordinary
inputs of the operations, so an operation depends only on its arguments.
"""

import warnings
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, is_dataclass, replace
from functools import cached_property, partial, wraps
from inspect import Parameter, Signature
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, fx, nn
from torch._subclasses import FakeTensorMode
from torch.autograd.function import BackwardCFunction
from torch.export import Dim, ShapesCollection, export
from torch.export.graph_signature import InputKind
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from hpc_fl.core.forward import Arguments, split_keywords
from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.core.signatures import has_undefined_annotation, signature
from hpc_fl.core.slots import named_tensors, named_weights, replace_tensors
from hpc_fl.errors import ModelError, TraceError
from hpc_fl.models.compiled import EAGER, disable_compilation, uncompiled_name
from hpc_fl.models.deferred import deferred_tensors
from hpc_fl.models.state import undo
from hpc_fl.parallel.options import BatchDim
from hpc_fl.parallel.traced.aliases import reached_by_gradients
from hpc_fl.parallel.traced.failures import (
    describe,
    first_sentence,
    is_out_of_memory,
    without_torch_diagnostics,
)
from hpc_fl.parallel.traced.parameter_writes import NoDataAssignments, preserved_parameters
from hpc_fl.parallel.traced.python_state import PythonState
from hpc_fl.parallel.traced.randomness import is_random
from hpc_fl.parallel.traced.rewrite import (
    ContiguousPairs,
    assignments_as_copies,
    disable_metadata_checks,
    inline_no_grad_blocks,
    keep_values_before_assignments,
    read_parameters_after_writes,
)
from hpc_fl.parallel.traced.samples import (
    batch_symbols,
    divide,
    find_batched_inputs,
    find_output_dim,
    leaf_dims,
    microbatch_sizes,
)
from hpc_fl.parallel.traced.snapshots import Snapshot, comparable

_IMAGE_DIMENSIONS: Final = 4

TRACING: Final = GLOBAL_GENERATORS
"""A lock around tracing, which patches all modules of the process and restores its generators."""


class SizedTrace(NamedTuple):
    """A trace for other batch sizes, and whether it has the same operations as the general trace.

    ``trace`` is None if the module could not be traced for a single sample.
    """

    trace: "Capture | None"
    is_same: bool


@dataclass(frozen=True, eq=False)
class Capture:
    """A traced forward pass.

    Attributes:
        operations: The operations in execution order.
        inputs: The nodes of the call's arguments, in the order in which ``torch.utils._pytree`` flattens
            them.
        tensors: For each other input node, the name of its parameter or buffer, or a constant tensor.
        outputs: The module's return value, with nodes in place of tensors.
        root: The graph module that owns the nodes.
        python: The Python values that the pass read, which are constants of the trace.
        untraced: The kinds of code in the pass whose gradients a trace may get wrong.
        snapshot: The values of ``python`` for which the trace holds.
        constants: For each input, a copy of its value, or None if it is a tensor.
        collated: Whether the trace was made for sequences of any length.
        batch_dim: The batch dimension of the arguments, as the user gave it.
        dims: The dimension in which each input may have its samples.
        lengths: The size of that dimension in each example input, or 0 if it has none.
        samples: The names of the inputs that have a batch dimension, if the user gave them.
        device: The device on which the module was traced.
        any_shape: Whether the trace was made for other sizes in all dimensions.
        by_size: The traces that were made for batch sizes for which this one is not known to hold.
        verdicts: Whether the trace holds, for the shapes that have been checked.
        written: The parameters that the operations change in place, once the gradients have been checked.
        written_buffers: The buffers that the checks have seen a forward pass write to.
        advancing: The buffers that each micro-batch would change again, once the samples have been checked.
    """

    operations: tuple[fx.Node, ...]
    inputs: tuple[fx.Node, ...]
    tensors: dict[fx.Node, str | Tensor]
    outputs: Any
    root: fx.GraphModule
    python: PythonState
    untraced: frozenset[str] = frozenset()
    snapshot: Snapshot = field(default_factory=dict)
    constants: tuple[Any, ...] = ()
    collated: bool = False
    batch_dim: BatchDim = 0
    dims: tuple[int, ...] = ()
    lengths: tuple[int, ...] = ()
    samples: tuple[str, ...] = ()
    device: torch.device = field(default_factory=lambda: torch.device("cpu"))
    any_shape: bool = False
    by_size: list[SizedTrace] = field(default_factory=list)
    verdicts: dict[tuple[Any, ...], bool] = field(default_factory=dict)
    written: set[str] = field(default_factory=set)
    written_buffers: set[str] = field(default_factory=set)
    advancing: set[str] = field(default_factory=set)

    def path(self, node: fx.Node) -> str:
        """Return the name of the innermost submodule that contains the operation; "" for the root module."""
        stack = [str(path) for path, _ in (node.meta.get("nn_module_stack") or {}).values()]
        path = uncompiled_name(stack[-1]) if stack else ""
        return "" if path.startswith("_") else path

    def uses_weights(self, node: fx.Node) -> bool:
        """Return whether the operation uses a parameter or buffer of the module."""
        return bool(self.weights_of(node))

    def weights_of(self, node: fx.Node) -> list[str]:
        """Return the names of the parameters and buffers that the operation uses."""
        return [name for given in node.all_input_nodes if isinstance(name := self.tensors.get(given), str)]

    def named(self, arguments: Arguments) -> Iterator[tuple[str, Any]]:
        """Pair the flattened arguments of a call with the names of their input nodes."""
        return zip((node.name for node in self.inputs), pytree.tree_leaves(arguments), strict=True)

    @property
    def returned(self) -> tuple[str, ...]:
        """The names of the values that the module returns."""
        return tuple(dict.fromkeys(leaf.name for leaf in self._results if isinstance(leaf, fx.Node)))

    @property
    def _results(self) -> list[Any]:
        return pytree.tree_leaves(self.outputs)

    @cached_property
    def input_dims(self) -> tuple[int | None, ...]:
        """For each input, the dimension along which it is split into micro-batches, or None."""
        results = [leaf for leaf in self._results if isinstance(leaf, fx.Node)]
        batched = find_batched_inputs(self.inputs, results, self.lengths, self.samples, self.dims)
        return tuple(dim if is_batched else None for dim, is_batched in zip(self.dims, batched, strict=True))

    @cached_property
    def output_dims(self) -> tuple[int | None, ...]:
        """For each output, its batch dimension, or None."""
        inputs = list(zip(self.inputs, self.input_dims, strict=True))
        batch = frozenset[Any]().union(*(batch_symbols(node, dim) for node, dim in inputs if dim is not None))
        others = frozenset[Any]().union(*map(batch_symbols, self.inputs, self.dims))
        return tuple(find_output_dim(leaf, batch, others) for leaf in self._results)

    def divide(self, arguments: Arguments, number: int) -> tuple[list[int], list[Arguments]]:
        """Split a call into at most ``number`` micro-batches; return their sizes and arguments."""
        if number == 1:
            return [1], [arguments]
        sizes = microbatch_sizes(arguments, self.input_dims, number)
        return sizes, divide(arguments, self.input_dims, sizes)

    def outputs_of(self, values: Mapping[str, Any]) -> Any:
        """Rebuild the module's return value from the :attr:`returned` values, given by name."""
        return pytree.tree_map(
            lambda leaf: values[leaf.name] if isinstance(leaf, fx.Node) else leaf, self.outputs
        )

    def differentiable(self, module: nn.Module) -> frozenset[str]:
        """Return the names of the values that depend on a parameter that currently requires gradients."""
        parameters = module.named_parameters(remove_duplicate=False)
        trained = frozenset(name for name, parameter in parameters if parameter.requires_grad)
        if trained not in self._differentiable:
            nodes = [node for node, name in self.tensors.items() if isinstance(name, str) and name in trained]
            reached = reached_by_gradients(self.operations, nodes)
            self._differentiable[trained] = frozenset(node.name for node in reached)
        return self._differentiable[trained]

    @cached_property
    def _differentiable(self) -> dict[frozenset[str], frozenset[str]]:
        return {}


def capture(
    module: nn.Module,
    example: Arguments,
    samples: Sequence[str] = (),
    *,
    batch_dim: BatchDim = 0,
    collated: bool = False,
    any_shape: bool = False,
    placed: bool = False,
    one_size: bool = False,
) -> Capture:
    """Trace ``module`` in its current mode (training or evaluation), for the batch sizes that it allows.

    Args:
        module: The module to trace.
        example: The arguments of a typical call.
        samples: The names of the arguments that have a batch dimension, if tracing cannot tell.
        batch_dim: The batch dimension of all arguments, or of each one.
        collated: Whether all tensors as long as the first have a batch dimension, and the trace should also
            hold for other sequence lengths, as far as the module's code allows.
        any_shape: Whether the trace should hold for other sizes in all dimensions, as far as the code allows.
        placed: Whether the module's tensors are on several devices or ranks. It is then traced as if all were
            on the device of the example.
        one_size: Whether to accept a trace that holds only for the example's batch size.

    Raises:
        TraceError: If both torch.export and torch.fx fail. The module is unchanged.
    """
    leaves = pytree.tree_leaves(example)
    given_dims = leaf_dims(example, batch_dim)
    lengths = tuple(
        0 if dim is None else leaf.shape[dim] for leaf, dim in zip(leaves, given_dims, strict=True)
    )
    dims = tuple(dim or 0 for dim in given_dims)
    device = next((leaf.device for leaf in leaves if isinstance(leaf, Tensor)), torch.device("cpu"))

    exports = [partial(_trace_with_export, module, example, dims, one_size=one_size)]
    if collated or any_shape:
        exports.insert(0, partial(exports[0], any_length=True, any_image=any_shape))
    with TRACING, without_compilation(module), without_torch_diagnostics():
        traced = _first_trace(
            module, exports, partial(_trace_with_fx, module, example, dims), device if placed else None
        )

    # Name the batched inputs where the options determine them. Otherwise they are inferred later.
    if isinstance(batch_dim, Sequence):
        samples = [node.name for node, dim in zip(traced.inputs, given_dims, strict=True) if dim is not None]
    elif collated and not samples:
        size = next(filter(None, lengths))
        samples = [node.name for node, rows in zip(traced.inputs, lengths, strict=True) if rows == size]
    return replace(
        traced,
        snapshot=traced.python.snapshot(),
        constants=tuple(None if isinstance(leaf, Tensor) else comparable(leaf) for leaf in leaves),
        collated=collated,
        batch_dim=batch_dim,
        dims=dims,
        lengths=lengths,
        samples=tuple(samples),
        device=device,
        any_shape=any_shape,
    )


def capture_like(
    first: Capture, module: nn.Module, arguments: Arguments, *, any_shape: bool, placed: bool
) -> Capture:
    """Trace ``module`` again, with the options of its ``first`` trace and the sizes of ``arguments``.

    The trace may hold for no other batch size. See :func:`capture` for the other arguments.
    """
    samples = [node.name for node, dim in zip(first.inputs, first.input_dims, strict=True) if dim is not None]
    # A trace reads no data.
    example = pytree.tree_map_only(
        Tensor, lambda leaf: torch.zeros(leaf.shape, dtype=leaf.dtype, device=first.device), arguments
    )
    with TRACING, torch.enable_grad(), torch.autocast(first.device.type, enabled=False):
        return capture(
            module,
            example,
            samples,
            batch_dim=first.batch_dim,
            any_shape=any_shape,
            collated=first.collated,
            placed=placed,
            one_size=True,
        )


def _first_trace(
    module: nn.Module,
    exports: Sequence[Callable[[], Capture]],
    with_fx: Callable[[], Capture],
    device: torch.device | None,
) -> Capture:
    """Return the first trace that succeeds, with the placeholders on ``device``, or raise TraceError."""
    errors: dict[Callable[[], Capture], Exception] = {}

    def attempt(traces: Sequence[Callable[[], Capture]], *, strided: bool) -> Capture | None:
        for trace in traces:
            try:
                with undo.trial(module, weights=False), _placeholders(module, device, strided=strided):
                    return trace()
            except Exception as error:  # Tracing raises many types.
                if is_out_of_memory(error):
                    raise
                errors[trace] = error
        return None

    traced = attempt([*exports, with_fx], strided=False)
    # Some operators, such as the grouped product of experts, refuse strides of 0. Real strides come second,
    # because they drop contiguous() from a trace, and the seeds of dropout follow the operations' numbers.
    if traced is None and "stride" in str(errors[exports[-1]]):
        traced = attempt(exports, strided=True)
    if traced is not None:
        return traced

    error = errors[exports[-1]]
    if "Cache'> in output" in str(error):
        raise TraceError("it returns a key-value cache, which use_cache=False turns off") from error
    raise TraceError(
        f"torch.export failed {describe(error)}", f"torch.fx failed too ({first_sentence(errors[with_fx])})."
    ) from error


@contextmanager
def without_compilation(module: nn.Module) -> Iterator[None]:
    """Run compiled modules and functions as the Python code that they are. Hold :data:`TRACING` meanwhile."""
    with ExitStack() as stack:
        stack.callback(disable_compilation(module))
        stack.enter_context(EAGER)
        # Some versions of torch refuse to trace a compiled function, even though that runs eagerly.
        stack.enter_context(torch._dynamo.config.patch(error_on_nested_fx_trace=False))
        yield


@contextmanager
def _placeholders(module: nn.Module, device: torch.device | None, *, strided: bool) -> Iterator[None]:
    """Replace tensors with ones that take no memory; a trace reads only their shapes.

    These are the deferred tensors, or all tensors if they are to appear on one ``device``. With ``strided``,
    the weights keep their strides too.
    """
    originals: Mapping[str, Tensor] = deferred_tensors(module) if device is None else named_tensors(module)
    weights = named_weights(module)
    # A weight becomes one zero, expanded to its shape. The other buffers get their full size.
    zeros = {
        name: torch.zeros(
            () if name in weights else tensor.shape, dtype=tensor.dtype, device=device or tensor.device
        ).expand(tensor.shape)
        for name, tensor in originals.items()
    }
    if strided:
        with FakeTensorMode():
            for name in zeros.keys() & weights.keys():
                zero = zeros[name]
                strides = originals[name].stride()
                zeros[name] = torch.empty_strided(zero.shape, strides, dtype=zero.dtype, device=zero.device)
    replace_tensors(module, zeros)
    try:
        yield
    finally:
        replace_tensors(module, originals)


def _trace_with_export(
    module: nn.Module,
    example: Arguments,
    dims: Sequence[int],
    *,
    one_size: bool,
    any_length: bool = False,
    any_image: bool = False,
) -> Capture:
    """Trace with torch.export, with a symbolic size in each input's batch dimension, given by ``dims``.

    With ``any_length``, the other sizes of inputs with fewer than 4 dimensions are symbolic too. With
    ``any_image``, those of all inputs are. A size of 1 always stays constant. Without ``one_size``, some
    input must keep a symbolic batch size.
    """
    positional, keywords = split_keywords(example)
    shapes: Any = ShapesCollection()  # type: ignore[no-untyped-call]
    for x, batch_dim in zip(pytree.tree_leaves(example), dims, strict=True):
        if isinstance(x, Tensor) and x.dim() and x.shape[batch_dim] > 1:
            all_dynamic = any_image or (any_length and x.dim() < _IMAGE_DIMENSIONS)
            dynamic_dims = range(x.dim()) if all_dynamic else [batch_dim]
            shapes[x] = {dim: Dim.AUTO for dim in dynamic_dims if x.shape[dim] > 1}

    python = PythonState(module)
    untraced = set[str]()

    def end(_: nn.Module, __: Any, outputs: Any) -> None:
        python.end()
        if is_dataclass(outputs) and pytree.tree_structure(outputs).is_leaf():
            torch.export.register_dataclass(type(outputs))  # torch then finds its tensors, from now on.
        untraced.update(_custom_backward_passes(outputs))

    with (
        warnings.catch_warnings(),
        _readable_signature(module, len(positional), keywords),
        python.record(),
        ContiguousPairs(),
        NoDataAssignments(),
        assignments_as_copies(module) as assigned,
        module.register_forward_pre_hook(lambda *_: python.begin(), prepend=True),
        module.register_forward_hook(end),
    ):
        warnings.simplefilter("ignore")  # export warns about its temporary changes to recurrent layers
        program = export(module, positional, keywords, dynamic_shapes=shapes, strict=False)
    if program.graph_signature.buffers_to_mutate:
        raise ModelError("the module mutates buffers in a way that cannot be split into stages")

    # Sort the graph's inputs into the call's arguments, and the module's tensors and constants.
    nodes = list(program.graph.nodes)
    names = _first_names(module)
    placeholders = dict(zip((node.name for node in nodes), nodes, strict=True))
    inputs = []
    tensors = dict[fx.Node, str | Tensor]()
    for spec in program.graph_signature.input_specs:
        node = placeholders[spec.arg.name]
        if spec.kind == InputKind.USER_INPUT:
            inputs.append(node)
        elif spec.kind in (InputKind.PARAMETER, InputKind.BUFFER):
            tensors[node] = names[str(spec.target)]
        else:
            tensors[node] = program.constants[str(spec.target)]
    if any(isinstance(value, torch.Generator) for value in tensors.values()):
        raise ModelError("a torch.Generator would be a constant (draw from torch's default generator)")
    if not one_size and not any(map(batch_symbols, inputs, dims)):
        raise ModelError(
            "the code takes batches of one size only (write x.shape[0] instead of len(x)), the example "
            "has a single sample, or the arguments have their samples in other dimensions than batch_dim"
        )

    # Adapt the graph in place, so that it can be cut and run on other devices.
    module_tensors = named_tensors(module)
    keep_values_before_assignments(
        program.graph, [node for node, name in tensors.items() if isinstance(name, str) and name in assigned]
    )
    weights = {node: module_tensors[name] for node, name in tensors.items() if isinstance(name, str)}
    inline_no_grad_blocks(program.graph_module, weights)
    trained = {node for node, weight in weights.items() if weight.requires_grad}
    read_parameters_after_writes(program.graph_module, trained)
    disable_metadata_checks(program.graph_module)

    nodes = list(program.graph.nodes)
    operations = tuple(node for node in nodes if node.op not in ("placeholder", "output"))
    # The last node is the output node, whose argument lists the returned values.
    returned: Any = nodes[-1].args[0]
    assert program.call_spec.out_spec is not None
    outputs = pytree.tree_unflatten(list(returned), program.call_spec.out_spec)
    return Capture(
        operations, tuple(inputs), tensors, outputs, program.graph_module, python, frozenset(untraced)
    )


@contextmanager
def _readable_signature(module: nn.Module, positional: int, keywords: Collection[str]) -> Iterator[None]:
    """Give ``forward`` a signature that torch.export can use.

    torch.export evaluates the annotations, which may name what only a type checker imports. It also cannot
    give a variable batch size to what ``**kwargs`` collects, as wrappers such as PEFT's have it.
    """
    forward, attributes = module.forward, vars(module)
    readable = signature(forward)
    if not set(keywords) <= set(readable.parameters):
        names = [*(f"input_{place}" for place in range(positional)), *keywords]
        readable = Signature([Parameter(name, Parameter.POSITIONAL_OR_KEYWORD) for name in names])
    elif not has_undefined_annotation(forward):
        yield
        return
    named: Any = wraps(forward)(lambda *args, **kwargs: forward(*args, **kwargs))  # noqa: PLW0108
    named.__signature__ = readable
    instance_override = {"forward": forward} if "forward" in attributes else {}
    attributes["forward"] = named
    try:
        yield
    finally:
        del attributes["forward"]
        attributes.update(instance_override)


def _custom_backward_passes(outputs: Any) -> Iterator[str]:
    """Yield the names of the autograd functions written in Python from which ``outputs`` come."""
    seen: set[Any] = {None}
    pending: list[Any] = [leaf.grad_fn for leaf in pytree.tree_leaves(outputs) if isinstance(leaf, Tensor)]
    while pending:
        if (step := pending.pop()) not in seen:
            seen.add(step)
            pending += [earlier for earlier, _ in step.next_functions]
            # A trace keeps the operators of torch.library, and with them their generated functions.
            if isinstance(step, BackwardCFunction) and not type(step).__name__.startswith("Generated"):
                yield f"the autograd function {type(step).__name__.removesuffix('Backward')}"


class _NoDraws(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Rejects the random numbers that torch.fx would compute once, because they depend on no input."""

    def __torch_dispatch__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if is_random(func):
            raise ModelError(
                f"a random number from {func} would be the same in every step (to skip a layer at random, "
                "multiply its output by a random mask)"
            )
        return func(*args, **(kwargs or {}))


class _InliningTracer(fx.Tracer):
    """A tracer that also enters torch's own modules, so that the graph has only tensor functions."""

    proxy_buffer_attributes = True

    def is_leaf_module(self, m: nn.Module, module_qualified_name: str) -> bool:
        return False


def _trace_with_fx(module: nn.Module, example: Arguments, dims: Sequence[int]) -> Capture:
    if any(dims):
        raise ModelError("it cannot follow a batch_dim other than 0 to the outputs")
    _, keywords = split_keywords(example)
    if keywords:
        raise ModelError("it cannot trace a call with keyword arguments")
    python = PythonState(module)
    # Code that goes through parameters() gets the real tensors, and may write to them.
    with python.record(), preserved_parameters(module), _NoDraws():  # type: ignore[no-untyped-call]
        python.begin()
        graph = _InliningTracer().trace(module)
        python.end()
    nodes = list(graph.nodes)
    names = _first_names(module)
    attribute_nodes = [node for node in nodes if node.op == "get_attr"]
    return Capture(
        tuple(node for node in nodes if node.op in ("call_function", "call_method")),
        tuple(node for node in nodes if node.op == "placeholder")[: len(example)],
        {node: names[str(node.target)] for node in attribute_nodes},
        nodes[-1].args[0],
        fx.GraphModule(module, graph),
        python,
        frozenset({"code that only torch.fx can trace"}),
    )


def _first_names(module: nn.Module) -> dict[str, str]:
    """Map every name of a parameter or buffer to the tensor's first name; tied weights have several."""
    name_by_id: dict[int, str] = {}
    tensors = (
        *module.named_parameters(remove_duplicate=False),
        *module.named_buffers(remove_duplicate=False),
    )
    return {name: name_by_id.setdefault(id(tensor), name) for name, tensor in tensors}
