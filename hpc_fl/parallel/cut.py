"""A captured module -> layers that can be told apart -> stages, each a function of what it is given.

A chain of operations can be cut at any place; it is best cut where it is narrow, where fewer values cross
than around it. Inside a residual block two do, x and the branch; between blocks, one. Values that are used
further on (skips, masks, rotary tables) are handed to every stage that uses them.
"""

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import accumulate, groupby, pairwise
from typing import Any, Self

import torch
from torch import Tensor, fx
from torch.utils import _pytree as pytree

from hpc_fl.errors import ModelError
from hpc_fl.parallel.capture import Capture

Rewrites = Callable[[Sequence[fx.Node]], Mapping[Any, Callable[..., Any]]]
"""For the operations of a stage, by operation or by its target, what takes its place:
``replacement(context, number, *args, **kwargs)``, with the number of the operation in the capture.
"""


@dataclass(frozen=True)
class Layer:
    """The operations ``begin`` to ``end`` of a capture, which stay together; ``name``: their module."""

    name: str
    begin: int
    end: int


@dataclass(frozen=True, eq=False)
class Part:
    """One stage as a function: ``run(context, *taken, *tensors)`` returns a tuple in the order of ``gives``.

    ``takes``: the names of the values that it uses of the call's and of earlier stages'; ``gives``: of its
    own that later stages or the caller use. ``tensors``: names of parameters and buffers, or constants
    themselves. ``device``: the device on which ``run`` creates new tensors.
    """

    name: str
    run: fx.GraphModule
    takes: tuple[str, ...]
    gives: tuple[str, ...]
    tensors: tuple[str | Tensor, ...]
    device: torch.device

    def on(self, device: torch.device) -> Self:
        """Return this part for ``device``; a trace records calls such as ``arange(n, device=x.device)``."""
        tensors = tuple(
            which.to(device) if isinstance(which, Tensor) and which.device == self.device else which
            for which in self.tensors
        )
        run = self.run if device == self.device else _retargeted(self.run, self.device, device)
        return replace(self, run=run, tensors=tensors, device=device)

    @property
    def named(self) -> frozenset[str]:
        """The names of its parameters and buffers."""
        return frozenset(which for which in self.tensors if isinstance(which, str))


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
    """The finest layers between which the model is narrow; each but the first begins with weights."""
    crossing, barred = _crossing(capture)
    _, *weighing = [place for place, node in enumerate(capture.operations) if capture.weighs(node)] or [0]
    places = [place for place in weighing if not barred[place]]
    on_hill = _on_hills([crossing[place] for place in places])
    narrow = [place for place, wide in zip(places, on_hill, strict=True) if not wide]
    return _between(capture, [0, *narrow, len(capture.operations)])


def _between(capture: Capture, ends: Sequence[int]) -> list[Layer]:
    """The layers from each place to the next, named after the module in which their first weights are; that
    of the first operation where none has any.
    """
    layers = []
    for begin, end in pairwise(ends):
        nodes = capture.operations[begin:end]
        first = next((node for node in nodes if capture.weighs(node)), nodes[0])
        layers.append(Layer(capture.path(first), begin, end))
    return layers


def _crossing(capture: Capture) -> tuple[list[int], list[int]]:
    """By place between operations: how many values cross it; and of how many of them a later operation
    changes the contents, as ReLU(inplace=True) does: there the model must not be cut.
    """
    number = {node: place for place, node in enumerate(capture.operations)}
    crossing, barred = ([0] * (len(number) + 1) for _ in range(2))
    for node, place in number.items():
        uses = [number[user] for user in node.users if user in number]
        changes = [number[user] for user in node.users if node in _changed_by(user)]
        for counts, last in ((crossing, max(uses, default=place)), (barred, max(changes, default=place))):
            counts[place + 1] += 1
            counts[last + 1] -= 1
    return list(accumulate(crossing)), list(accumulate(barred))


def _changed_by(node: fx.Node) -> list[Any]:
    """The arguments whose contents the operation changes."""
    schema = getattr(node.target, "_schema", None)
    if schema is None:
        name = str(getattr(node.target, "__name__", node.target))
        return list(node.args[:1]) if name.endswith("_") or node.kwargs.get("inplace") else []
    pairs = zip(node.args, schema.arguments, strict=False)
    return [given for given, said in pairs if said.alias_info is not None and said.alias_info.is_write]


def _on_hills(heights: Sequence[int]) -> list[bool]:
    """Which places lie on a hill: going either way from them, the first height that differs is lower."""
    runs = [(height, len(list(run))) for height, run in groupby(heights)]
    found: list[bool] = []
    for at, (height, length) in enumerate(runs):
        around = [runs[other][0] for other in (at - 1, at + 1) if 0 <= other < len(runs)]
        found += [len(around) == 2 and max(around) < height] * length
    return found


def layers_by_hand(capture: Capture, cuts: Sequence[str]) -> list[Layer]:
    """The layers that begin with the modules named in ``cuts``. Raises :class:`ModelError` for a name that is
    not there, or a place that cannot be cut.
    """
    barred, ends = _crossing(capture)[1], [0]
    paths = [capture.path(node) + "." for node in capture.operations]
    for name in cuts:
        place = next((at for at, path in enumerate(paths) if path.startswith(f"{name}.")), 0)
        if place <= ends[-1]:
            known = dict.fromkeys(path.partition(".")[0] for path in paths)
            raise ModelError(
                f"parallel.cuts: no module {name!r} begins behind the cut before it; there are {known}"
            )
        if barred[place]:
            raise ModelError(
                f"parallel.cuts: {name} changes its input in place: cut elsewhere, or use inplace=False"
            )
        ends.append(place)
    return _between(capture, [*ends, len(paths)])


def parts_of(
    capture: Capture, layers: Sequence[Layer], ends: Sequence[int], rewrites: Rewrites
) -> list[Part]:
    """The stages that hold the ``layers`` up to each of ``ends``."""
    returned = {node for node in pytree.tree_leaves(capture.outputs) if isinstance(node, fx.Node)}
    parts, begin = [], 0
    for first, last in pairwise([0, *ends]):
        end = layers[last - 1].end if last else 0
        names = dict.fromkeys(layers[at].name or "(top)" for at in (first, last - 1) if last > first)
        parts.append(_part(capture, " to ".join(names), (begin, end), returned, rewrites))
        begin = end
    return parts


def _part(
    capture: Capture, name: str, place: tuple[int, int], returned: set[fx.Node], rewrites: Rewrites
) -> Part:
    mine = dict.fromkeys(capture.operations[slice(*place)])
    used = dict.fromkeys(given for node in mine for given in node.all_input_nodes if given not in mine)
    takes = [node for node in used if node not in capture.tensors]
    tensors = [node for node in used if node in capture.tensors]
    gives = [node for node in mine if node in returned or node.users.keys() - mine.keys()]
    graph, found = fx.Graph(), rewrites(list(mine))
    context = graph.placeholder("context")
    copies = {node: graph.placeholder(node.name) for node in (*takes, *tensors)}
    for number, node in enumerate(mine, place[0]):
        copy = graph.node_copy(node, copies.__getitem__)
        if replacement := found.get(node, found.get(node.target)):
            copy.target, copy.args = replacement, (context, number, *copy.args)
        copies[node] = copy
    graph.output(tuple(copies[node] for node in gives))
    return Part(
        name,
        fx.GraphModule(capture.root, graph),
        tuple(node.name for node in takes),
        tuple(node.name for node in gives),
        tuple(capture.tensors[node] for node in tensors),
        capture.device,
    )
