"""Group a traced module's operations into layers, and compile runs of layers into pipeline stages.

A sequence of operations can be cut anywhere, but the best cuts are where few values are live. Inside a
residual block two are (x and the branch); between blocks, one. Values that are used later, such as skip
connections, masks and rotary tables, are sent to every stage that uses them.
"""

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import accumulate, groupby, pairwise
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, fx
from torch.utils import _pytree as pytree

from hpc_fl.errors import ModelError, TraceError
from hpc_fl.models.compiled import uncompiled_name
from hpc_fl.parallel.traced.aliases import mutated_values
from hpc_fl.parallel.traced.capture import Capture

Rewrites = Callable[[Sequence[fx.Node]], Mapping[Any, Callable[..., Any]]]
"""A function that maps a stage's operations to their replacements, keyed by node or by node target.

A replacement is called as ``replacement(context, number, *args, **kwargs)``, where ``number`` is the
operation's index in the capture.
"""


@dataclass(frozen=True)
class Layer:
    """The operations ``begin:end`` of a capture, which are never separated; ``name`` is their submodule."""

    name: str
    begin: int
    end: int


@dataclass(frozen=True, eq=False)
class StageGraph:
    """The compiled graph of one pipeline stage.

    Attributes:
        name: The stage's first and last layer, for messages.
        run: The graph, called as ``run(context, *inputs, *tensors)``. It returns a tuple ordered as
            ``gives``.
        takes: The names of its inputs: arguments of the module, and outputs of earlier stages.
        gives: The names of its outputs, which later stages or the caller use.
        tensors: The names of its parameters and buffers, or constant tensors.
        device: The device on which ``run`` creates new tensors.
    """

    name: str
    run: fx.GraphModule
    takes: tuple[str, ...]
    gives: tuple[str, ...]
    tensors: tuple[str | Tensor, ...]
    device: torch.device

    def on(self, device: torch.device) -> Self:
        """Return this stage for ``device``; a trace records calls such as ``arange(n, device=x.device)``."""
        tensors = tuple(
            tensor.to(device) if isinstance(tensor, Tensor) and tensor.device == self.device else tensor
            for tensor in self.tensors
        )
        run = self.run if device == self.device else _retargeted(self.run, self.device, device)
        return replace(self, run=run, tensors=tensors, device=device)

    @property
    def named(self) -> frozenset[str]:
        """The names of its parameters and buffers."""
        return frozenset(name for name in self.tensors if isinstance(name, str))


def _retargeted(module: fx.GraphModule, old: torch.device, new: torch.device) -> fx.GraphModule:
    """Return a copy of ``module`` and its subgraphs with the device argument ``old`` replaced by ``new``."""
    graph = deepcopy(module.graph)
    for node in graph.nodes:
        node.args, node.kwargs = pytree.tree_map_only(
            torch.device, lambda device: new if device == old else device, (node.args, node.kwargs)
        )
        if getattr(node.target, "__name__", "") == "wrap_with_autocast" and node.args[0] == old.type:
            node.update_arg(0, new.type)
    copy = fx.GraphModule(module, graph)
    for name, child in list(copy.named_children()):
        if isinstance(child, fx.GraphModule):
            copy.add_module(name, _retargeted(child, old, new))
    return copy


def layers_of(capture: Capture) -> list[Layer]:
    """Return the finest layers, cut before operations with weights, except where live values peak locally."""
    crossing, barred = _count_live_values(capture)
    with_weights = [place for place, node in enumerate(capture.operations) if capture.uses_weights(node)]
    # The first operation with weights belongs to the first layer.
    places = [place for place in with_weights[1:] if not barred[place]]
    is_peak = _local_maxima([crossing[place] for place in places])
    narrow = [place for place, wide in zip(places, is_peak, strict=True) if not wide]
    return layers_between(capture, [0, *narrow, len(capture.operations)])


def layers_between(capture: Capture, ends: Sequence[int]) -> list[Layer]:
    """Return the layers between consecutive ``ends``, each named after its first submodule with weights."""
    layers = []
    for begin, end in pairwise(ends):
        nodes = capture.operations[begin:end]
        first = next((node for node in nodes if capture.uses_weights(node)), nodes[0] if nodes else None)
        layers.append(Layer("" if first is None else capture.path(first), begin, end))
    return layers


def barred_places(capture: Capture) -> list[int]:
    """Return a count for each position between operations, which is positive where no cut may be."""
    return _count_live_values(capture).barred


class _LiveValues(NamedTuple):
    """Counts for each position between operations: all live values, and those later modified in place."""

    crossing: list[int]
    barred: list[int]


def _count_live_values(capture: Capture) -> _LiveValues:
    """Count, at each position between operations, the live values and those later modified in place.

    The model must not be cut where ``barred`` is positive, as it is before ``ReLU(inplace=True)``.
    """
    number = {node: place for place, node in enumerate(capture.operations)}
    crossing, barred = ([0] * (len(number) + 1) for _ in range(2))  # Position i is before operation i.
    last_change = {value: place for node, place in number.items() for value in mutated_values(node)}

    # A value adds 1 where its range begins and -1 where it ends, so the prefix sums are the counts.
    for node, place in number.items():
        uses = [number[user] for user in node.users if user in number]
        for counts, last in ((crossing, max(uses, default=place)), (barred, last_change.get(node, place))):
            counts[place + 1] += 1
            counts[last + 1] -= 1
    # Stages run at the same time, so a buffer's first use and its last change must be in one stage.
    for buffer in last_change.keys() & capture.tensors.keys():
        barred[min(number[user] for user in buffer.users if user in number) + 1] += 1
        barred[last_change[buffer] + 1] -= 1
    return _LiveValues(list(accumulate(crossing)), list(accumulate(barred)))


def _local_maxima(heights: Sequence[int]) -> list[bool]:
    """Return for each position whether it is a local maximum, or on a plateau that is one."""
    runs = [(height, len(list(run))) for height, run in groupby(heights)]
    is_peak: list[bool] = []
    for index, (height, length) in enumerate(runs):
        neighbours = [runs[other][0] for other in (index - 1, index + 1) if 0 <= other < len(runs)]
        is_peak += [len(neighbours) == 2 and max(neighbours) < height] * length
    return is_peak


def layers_at_cuts(capture: Capture, cuts: Sequence[str]) -> list[Layer]:
    """Return the layers that start at the submodules named in ``cuts``.

    Raises:
        ModelError: If a submodule does not start after the previous cut.
        TraceError: If a submodule modifies its input in place.
    """
    barred = barred_places(capture)
    ends = [0]
    paths = [capture.path(node) + "." for node in capture.operations]
    for name in cuts:
        # The first operation of the submodule. An unknown name gives 0, which is rejected below.
        place = next((at for at, path in enumerate(paths) if path.startswith(f"{uncompiled_name(name)}.")), 0)
        if place <= ends[-1]:
            known = dict.fromkeys(path.partition(".")[0] for path in paths)
            raise ModelError(
                f"parallel.cuts: no module {name!r} starts after the previous cut; the modules are {known}"
            )
        if barred[place]:
            raise TraceError(
                f"{name}, which parallel.cuts names, changes its input in place",
                "Cut elsewhere, or use inplace=False.",
            )
        ends.append(place)
    return layers_between(capture, [*ends, len(paths)])


def compile_stages(
    capture: Capture, layers: Sequence[Layer], ends: Sequence[int], rewrites: Rewrites
) -> list[StageGraph]:
    """Compile one :class:`StageGraph` per stage; ``ends`` has the index after each stage's last layer."""
    returned = {node for node in pytree.tree_leaves(capture.outputs) if isinstance(node, fx.Node)}
    parts = []
    begin = 0
    for first, last in pairwise([0, *ends]):
        # The stage has the layers first:last, which are the operations begin:end.
        end = layers[last - 1].end if last else 0
        names = dict.fromkeys(layers[at].name or "(top)" for at in (first, last - 1) if last > first)
        parts.append(_compile_part(capture, " to ".join(names), (begin, end), returned, rewrites))
        begin = end
    return parts


def _compile_part(
    capture: Capture, name: str, bounds: tuple[int, int], returned: set[fx.Node], rewrites: Rewrites
) -> StageGraph:
    """Copy the operations ``bounds[0]:bounds[1]`` into a graph of their own, with their replacements."""
    # The dictionaries serve as ordered sets. ``used`` has the values that come from outside the stage.
    nodes = dict.fromkeys(capture.operations[slice(*bounds)])
    used = dict.fromkeys(
        operand for node in nodes for operand in node.all_input_nodes if operand not in nodes
    )
    takes = [node for node in used if node not in capture.tensors]
    tensors = [node for node in used if node in capture.tensors]
    gives = [node for node in nodes if node in returned or node.users.keys() - nodes.keys()]

    graph = fx.Graph()
    replacements = rewrites(list(nodes))
    context = graph.placeholder("context")
    copies = {node: graph.placeholder(node.name) for node in (*takes, *tensors)}
    mutated = {value for node in nodes for value in mutated_values(node)}
    for node in takes:
        if node in mutated:  # A recomputation needs the module's argument as it was.
            copies[node] = graph.call_function(torch.clone, (copies[node],))

    for number, node in enumerate(nodes, bounds[0]):
        copy = graph.node_copy(node, copies.__getitem__)
        if replacement := replacements.get(node, replacements.get(node.target)):
            copy.op, copy.target, copy.args = "call_function", replacement, (context, number, *copy.args)
        copies[node] = copy
    graph.output(tuple(copies[node] for node in gives))
    return StageGraph(
        name,
        fx.GraphModule(capture.root, graph),
        tuple(node.name for node in takes),
        tuple(node.name for node in gives),
        tuple(capture.tensors[node] for node in tensors),
        capture.device,
    )
