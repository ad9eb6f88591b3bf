"""Check that micro-batches give the outputs of the whole batch, which fails if the samples interact.

The trace runs on two micro-batches together, and on each of them alone. BatchNorm and random layers are known
to depend on the batch, so they are replaced by functions that do not. Running statistics that a model keeps
in buffers of its own act like BatchNorm, and are left to the warning of ``buffer_updates``.

The outputs may differ by rounding: 0.01% in float32 on CPUs, 0.4% on GPUs and 3% in bf16. A retrace repeats
the check, unless the weights are already on their devices.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, fx, nn
from torch._ops import OpOverload
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree

from hpc_fl.core.backends import agrees_despite_tf32
from hpc_fl.core.forward import Arguments
from hpc_fl.errors import MicrobatchError, TraceError
from hpc_fl.models.deferred import materialize
from hpc_fl.models.state.preserve import preserved_buffers
from hpc_fl.parallel.traced.batch_sizes import trace_for_batch
from hpc_fl.parallel.traced.capture import Capture
from hpc_fl.parallel.traced.failures import as_trace_error
from hpc_fl.parallel.traced.parameter_writes import preserved_parameters
from hpc_fl.parallel.traced.randomness import ConstantDraws
from hpc_fl.parallel.traced.trace_check import as_function

_TOLERANCE: Final = 1e-4
_ROUNDINGS: Final = 4
"""The tolerance in units of the coarsest dtype's epsilon, as the batch size may select other kernels."""
_TF32_EPSILON: Final = 2.0**-10
"""GPUs convolve float32 tensors with this precision by default."""
_NOISE_MARGIN: Final = 3
"""How much more than two equal calls the micro-batches may differ, if an unknown operator is random."""
BATCH_NORMS: Final = (torch.ops.aten.batch_norm.default, functional.batch_norm, torch.batch_norm)
_SAMPLES_INTERACT: Final = (
    "parallel.microbatches: the model compares the samples of a batch with each other, or uses their number "
    "or order, so micro-batches would give other outputs and gradients than the whole batch. If it takes "
    "(time, batch, ...), as torch's transformer and recurrent layers do by default, give those layers "
    "batch_first=True, or pass batch_dim=1 to split() and keep time and batch apart in the outputs. "
    "Otherwise set microbatches to 1."
)

_Statistics = tuple[Tensor, Tensor]
"""A BatchNorm call's mean of each channel and its one scale."""


@torch.no_grad()
def require_independent_samples(capture: Capture, module: nn.Module, batches: Sequence[Arguments]) -> None:
    """Raise MicrobatchError unless the trace treats each sample by itself. The module is unchanged.

    Args:
        capture: The trace.
        module: The traced module, on one device.
        batches: The arguments of one or more micro-batches of the same sample shape.

    Raises:
        TraceError: If the trace cannot be replayed, or each micro-batch would change a parameter again.
    """
    with as_trace_error():
        first, second = two_different(capture, batches)
        _require_settling_writes(capture, module, first)
        _require_equal_outputs(capture, module, first, second)


def _require_settling_writes(capture: Capture, module: nn.Module, arguments: Arguments) -> None:
    """Raise TraceError if a second pass changes a trained parameter again, which a constraint does not."""
    written = {name: module.get_parameter(name) for name in sorted(capture.written)}
    trained = {name: param for name, param in written.items() if param.requires_grad}
    if not trained:
        return
    copies = {name: materialize(param).to(param.device, copy=True) for name, param in written.items()}
    forward = as_function(trace_for_batch(capture, module, arguments, "batch sizes above 1"), module, copies)
    with preserved_buffers(module), _forked_generators(capture.device):
        forward(arguments)
        after_one = {name: copies[name].clone() for name in trained}
        forward(arguments)
    for name, value in after_one.items():
        rounding = _ROUNDINGS * torch.finfo(value.dtype).eps
        if (copies[name] - value).abs().max() > rounding * value.abs().max():
            raise TraceError(
                f"its forward pass changes the parameter {name} in every call, so once for each micro-batch",
                "Set microbatches to 1.",
            )


def _forked_generators(device: torch.device) -> AbstractContextManager[None]:
    return torch.random.fork_rng(devices=[device] if device.type == "cuda" else [])


def _require_equal_outputs(capture: Capture, module: nn.Module, first: Arguments, second: Arguments) -> None:
    compare = partial(_outputs_agree, capture, module, first, second)
    if agrees_despite_tf32(capture.device, partial(compare, frozen={})):
        return
    buffers = {name: buffer.detach() for name, buffer in module.named_buffers()}
    if not buffers or not agrees_despite_tf32(capture.device, partial(compare, frozen=buffers)):
        raise MicrobatchError(_SAMPLES_INTERACT)


def _outputs_agree(
    capture: Capture, module: nn.Module, first: Arguments, second: Arguments, frozen: Mapping[str, Tensor]
) -> bool:
    """Compare two micro-batches together with each alone, ignoring writes to the ``frozen`` buffers."""
    leaves = zip(pytree.tree_leaves(first), pytree.tree_leaves(second), capture.input_dims, strict=True)
    joined = [leaf if dim is None else torch.cat([leaf, other], dim) for leaf, other, dim in leaves]
    joined_batch = pytree.tree_unflatten(joined, pytree.tree_structure(first))
    replaced = {**_awakened(module), **frozen}
    statistics = list[_Statistics]()
    names = _output_names(capture)

    def run(arguments: Arguments) -> dict[str, Tensor]:
        trace = trace_for_batch(capture, module, arguments, "batch sizes above 1")
        forward = as_function(trace, module, replaced)
        with (
            preserved_buffers(module) as changed,
            preserved_parameters(module) if capture.written else nullcontext(),
            ConstantDraws(),  # type: ignore[no-untyped-call]
            _FixedStatistics(statistics, frozen.values()),
        ):
            values = forward(arguments)
        capture.written_buffers.update(changed)
        # The outputs get the names that they have in ``capture``.
        outputs = {names.get(path): values[name] for path, name in _output_names(trace).items()}
        return {name: output.cpu() for name, output in outputs.items() if name and _is_real(output)}

    trained = capture.differentiable(module)
    tolerance = _tolerance(capture, module)
    with _forked_generators(capture.device):
        whole, *parts = map(run, (joined_batch, first, second))
        for name, expected in whole.items():
            if not all(name in part for part in parts):
                continue  # A list of outputs may have an entry for each sample.
            outputs = [part[name] for part in parts]
            if name not in trained and all(output.shape == expected.shape for output in outputs):
                continue  # A statistic for the log may depend on the batch.
            # If the error exceeds rounding, a second pass over the joint batch shows how much is noise.
            excess = _error(expected, outputs) - tolerance
            if excess > 0 and excess > _NOISE_MARGIN * _distance(expected, run(joined_batch)[name]):
                return False
    return True


def _output_names(capture: Capture) -> dict[str, str]:
    """Return the name of each returned value by its place, which traces for other batch sizes share."""
    leaves, _ = pytree.tree_flatten_with_path(capture.outputs)
    return {pytree.keystr(path): leaf.name for path, leaf in leaves if isinstance(leaf, fx.Node)}


def _is_real(value: Any) -> bool:
    return isinstance(value, Tensor) and value.is_floating_point()


def two_different(capture: Capture, batches: Sequence[Arguments]) -> tuple[Arguments, Arguments]:
    """Return two micro-batches. Equal samples, as in an example of zeros, would hide an interaction."""
    first = batches[0]
    second = batches[min(1, len(batches) - 1)]
    leaves, spec = pytree.tree_flatten(second)
    dims = {place: dim for place, dim in enumerate(capture.input_dims) if dim is not None}
    originals = pytree.tree_leaves(first)
    for place, dim in dims.items():
        if not torch.equal(originals[place].narrow(dim, 0, leaves[place].shape[dim]), leaves[place]):
            return first, second

    # The two have equal samples, so change one batched input of the second.
    if real := [place for place in dims if _is_real(leaves[place])]:
        # The mean with uniform noise keeps positive values positive, and probabilities in their range.
        noise = torch.rand(
            leaves[real[0]].shape, dtype=torch.float32, generator=torch.Generator().manual_seed(0)
        )
        leaves[real[0]] = (leaves[real[0]] + noise.to(leaves[real[0]])) / 2
    else:  # Every vocabulary has the tokens 0 and 1.
        tokens = leaves[min(dims)]
        leaves[min(dims)] = (tokens == 0).to(tokens.dtype)
    return first, pytree.tree_unflatten(leaves, spec)


def _awakened(module: nn.Module) -> dict[str, Tensor]:
    """Return random values for the parameters that start at zero, whose branches would show nothing yet."""
    generator = torch.Generator().manual_seed(0)
    values = {}
    for name, param in module.named_parameters():
        if param.requires_grad and param.numel() and not materialize(param).any():
            # With strides of 1, a matrix has full rank but takes only the memory of a row and a column.
            numbers = (
                torch.randn(sum(param.shape) + 1, dtype=torch.float32, generator=generator)
                / param.shape[1:].numel() ** 0.5
            )
            values[name] = numbers.to(param.device, param.dtype).as_strided(param.shape, [1] * param.dim())
    return values


class _FixedStatistics(TorchFunctionMode):
    """Gives BatchNorm the ``statistics`` of the first pass, and skips writes to the ``frozen`` tensors."""

    def __init__(self, statistics: list[_Statistics], frozen: Iterable[Tensor]) -> None:
        super().__init__()
        self._statistics = statistics
        self._calls = 0
        self._frozen = set(map(id, frozen))

    def __torch_function__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if isinstance(func, OpOverload) and func._schema.is_mutable and id(args[0]) in self._frozen:
            if func is torch.ops.aten.copy_.default and args[1].shape == args[0].shape:
                args[1].copy_(args[0])  # After `self.buffer = value`, the trace continues with the value.
            return args[0]
        if func not in BATCH_NORMS:
            return func(*args, **(kwargs or {}))

        x = args[0]
        # The n-th BatchNorm call of every pass uses the statistics of the first pass's n-th call.
        self._calls += 1
        if self._calls > len(self._statistics):
            # One scale for all channels, because a channel with little variance would amplify rounding.
            mean = x.mean([0, *range(2, x.dim())], keepdim=True)
            self._statistics.append((mean, x.float().square().mean().sqrt().clamp(min=1e-3)))
        mean, scale = self._statistics[self._calls - 1]
        return (x - mean) / scale


def _error(whole: Tensor, parts: Sequence[Tensor]) -> float:
    """Return how far an output is from what its micro-batches give, relative to its values."""
    # The batch dimension is the one in which the parts' sizes differ from that of the whole.
    dims = [dim for dim, size in enumerate(whole.shape) if any(part.shape[dim] != size for part in parts)]
    if len(dims) > 1:  # such as the similarities of all pairs of samples
        return torch.inf
    if dims:
        return _distance(whole, torch.cat(list(parts), dims[0]))
    # Without a batch dimension, it is the sum of the parts, or a mean with any weights.
    first, second = parts
    nearest_mean = whole.clamp(first.minimum(second), first.maximum(second))
    return min(_distance(whole, first + second), _distance(whole, nearest_mean))


def _distance(expected: Tensor, actual: Tensor) -> float:
    """Return the root mean square of the relative differences, which a few huge values do not dominate."""
    if expected.shape != actual.shape:
        return torch.inf
    finite = expected.isfinite() & actual.isfinite()
    expected = expected[finite].float()
    actual = actual[finite].float()
    sizes = expected.abs().maximum(actual.abs())
    if not sizes.any():
        return 0.0
    typical = -(-sizes[sizes > 0]).median()  # the larger of two middle values
    return float(((expected - actual) / (sizes + typical)).square().mean().sqrt())


def _tolerance(capture: Capture, module: nn.Module) -> float:
    """Return the relative error that rounding explains, from the coarsest dtype of 16 bits or more in use."""
    graphs = (child.graph for child in capture.root.modules() if isinstance(child, fx.GraphModule))
    values: list[Any] = [node.meta.get("val") for graph in graphs for node in graph.nodes]
    values += module.parameters()
    epsilons = [torch.finfo(value.dtype).eps for value in values if _is_real(value) and value.itemsize > 1]
    device_epsilon = _TF32_EPSILON if capture.device.type == "cuda" else 0.0
    return max(_TOLERANCE, _ROUNDINGS * max([*epsilons, device_epsilon]))
