"""Find the buffers that a pipeline would update once for each micro-batch, such as a moving average."""

from collections.abc import Collection, Sequence
from functools import partial
from typing import Final

import torch
from torch import Tensor, fx, nn
from torch.utils import _pytree as pytree

from hpc_fl.core.forward import Arguments, invoke
from hpc_fl.errors import listed
from hpc_fl.models.state import undo
from hpc_fl.models.state.preserve import digest
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.traced.capture import Capture, without_compilation
from hpc_fl.parallel.traced.independence import BATCH_NORMS, two_different
from hpc_fl.parallel.traced.parameter_writes import preserved_parameters
from hpc_fl.parallel.traced.trace_check import seeded_outputs

_NAMED_BUFFERS: Final = 3


def buffer_warning(names: Collection[str], advice: str = "Set microbatches to 1.") -> str:
    """Return the warning for the advancing buffers ``names``, which ends with ``advice``."""
    return (
        f"the model's forward pass updates a buffer in every call ({listed(sorted(names), _NAMED_BUFFERS)}), "
        "and a pipeline makes a call for each micro-batch. The buffer, and any gradient that depends on it, "
        f"will differ from those of the unsplit model. {advice}"
    )


def advancing_buffers(
    capture: Capture, module: nn.Module, batches: Sequence[Arguments], options: PipelineOptions
) -> set[str]:
    """Return the buffers that a second micro-batch changes again, unlike a cache. The module is unchanged.

    BatchNorm's buffers are left out. The module is run only if it writes to others.

    Args:
        capture: The trace, whose checks have found its ``written_buffers``.
        module: The traced module, on one device.
        batches: The arguments of one or more micro-batches of the same sample shape.
        options: The settings of the pipeline.
    """
    names = capture.written_buffers - _batchnorm_buffers(capture, module)
    if options.deferred_batchnorm:  # Every plain counter then advances once in a step, as BatchNorm's does.
        names -= _plain_counters(capture, module)
    if not names:
        return names
    try:
        return _changed_again(capture, module, batches, names)
    except Exception:  # The module is known to write to these buffers, and nothing shows that they settle.
        return names


def _changed_again(
    capture: Capture, module: nn.Module, batches: Sequence[Arguments], names: Collection[str]
) -> set[str]:
    """Run the module on two micro-batches, and return the buffers among ``names`` that the second changes."""
    digests = []
    with (
        without_compilation(module),
        undo.trial(module, weights=False),
        preserved_parameters(module),
    ):
        # An average may start at its target, and would then move only once the weights do. The mean with a
        # number between 0 and 1 keeps positive values positive, and probabilities in their range.
        for buffer in map(module.get_buffer, names):
            if buffer.is_floating_point():
                buffer.detach().add_(0.3).div_(2)
        for batch in two_different(capture, batches):
            arguments = pytree.tree_map_only(Tensor, torch.clone, batch)
            seeded_outputs(partial(invoke, module, arguments), capture.device)
            digests.append({name: digest(module.get_buffer(name)) for name in names})
    after_one, after_two = digests
    return {name for name in names if after_one[name] != after_two[name]}


def _batchnorm_buffers(capture: Capture, module: nn.Module) -> set[str]:
    """Return the running statistics of the trace's BatchNorm operations, and the counters of their layers."""
    # A block such as no_grad() is a graph of its own, whose inputs keep the names that they have outside it.
    graphs = [child.graph for child in capture.root.modules() if isinstance(child, fx.GraphModule)]
    operands = set[str]()
    for graph in graphs:
        for node in graph.nodes:
            if node.target in BATCH_NORMS:
                operands.update(operand.name for operand in node.all_input_nodes[1:])
    names = {
        name for node, name in capture.tensors.items() if isinstance(name, str) and node.name in operands
    }

    layers = {name.rpartition(".")[0] for name in names}
    for name, buffer in module.named_buffers():
        if name.rpartition(".")[0] in layers and not buffer.is_floating_point():
            names.add(name)
    return names


def _plain_counters(capture: Capture, module: nn.Module) -> set[str]:
    """Return the integer buffers that grow by a constant before they are read, as in ``self.steps += 1``."""
    integers = {name for name, buffer in module.named_buffers() if not buffer.is_floating_point()}
    counters = set[str]()
    for node, name in capture.tensors.items():
        if not isinstance(name, str) or name not in integers or not node.users:
            continue
        increment, *others = sorted(node.users)
        adds_constant = increment.target is torch.ops.aten.add_.Tensor and increment.all_input_nodes == [node]
        # For a buffer of the root module, torch.export also copies the sum into the buffer.
        if adds_constant and all(other.args == (node, increment) for other in others):
            counters.add(name)
    return counters
