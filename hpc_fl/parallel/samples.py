"""Find the arguments of a call that have a batch dimension, and split them into micro-batches.

torch.export gives each first dimension a symbolic size and propagates it through the module::

    x (s, 5, 6) + m (5, 6)      ->  (s, 5, 6)     m has its own size: every micro-batch gets all of it
    x (s, 5, 6) + m (s, 1, 6)   ->  (s, 5, 6)     m has the output's batch dimension: it is split
    x (s, 6) @ m (t, 6)^T       ->  (s, t)        m is not split; ambiguous if the example has s = t
"""

from collections.abc import Sequence
from typing import Any

from torch import Tensor, fx
from torch.utils import _pytree as pytree

from hpc_fl.errors import ModelError


def batch_symbols(node: fx.Node) -> frozenset[Any]:
    """Return the symbols in the size of the node's first dimension; empty if it is constant or unknown."""
    from torch.fx.experimental.symbolic_shapes import free_symbols  # slow to import (0.4 s)

    value = node.meta.get("val")
    return frozenset(free_symbols(value.shape[0]) if isinstance(value, Tensor) and value.dim() else ())


def find_batched_inputs(
    inputs: Sequence[fx.Node], outputs: Sequence[fx.Node], lengths: Sequence[int], named: Sequence[str]
) -> tuple[bool, ...]:
    """Return for each input whether it has a batch dimension.

    Args:
        inputs: The input nodes of the trace.
        outputs: The output nodes of the trace.
        lengths: The size of each example input's first dimension, or 0 if it has none.
        named: The names of the batched inputs. If empty, they are inferred from the trace.

    Raises:
        ModelError: If ``named`` has an unknown name, or the example is ambiguous.
    """
    names = [node.name for node in inputs]
    if unknown := set(named).difference(names):
        raise ModelError(
            f"samples: got {min(unknown)!r}, expected arguments of the module: {', '.join(names)}"
        )
    if named:
        return tuple(name in named for name in names)
    sizes = [batch_symbols(node) for node in inputs]
    batch = next(filter(None, (*map(batch_symbols, outputs), *sizes)), frozenset())
    if batch:
        batched, unsure = [bool(size & batch) for size in sizes], [bool(size - batch) for size in sizes]
    else:  # a torch.fx trace has no symbolic sizes
        first = next(place for place, length in enumerate(lengths) if length)
        batched = [place == first for place in range(len(lengths))]
        unsure = [not one for one in batched]
    first = batched.index(True)
    for name, length, ambiguous in zip(names, lengths, unsure, strict=True):
        if ambiguous and length == lengths[first]:
            raise ModelError(
                f"the example has {length} samples, and {name} as many elements: say which arguments have "
                f"one for each sample: samples=[{names[first]!r}] or samples=[{names[first]!r}, {name!r}]"
            )
    return tuple(batched)


def microbatch_sizes(arguments: Any, batched: Sequence[bool], number: int) -> list[int]:
    """Return the sizes of ``number`` nearly equal micro-batches, or of fewer if the batch is too small."""
    leaves = zip(pytree.tree_leaves(arguments), batched, strict=True)
    samples = min(len(leaf) for leaf, divided in leaves if divided)
    number = min(number, samples)
    return [samples // number + (place < samples % number) for place in range(number)]


def divide(values: Any, batched: Sequence[bool], sizes: Sequence[int]) -> list[Any]:
    """Split the batched leaves of the pytree ``values`` into micro-batches of the given ``sizes``.

    ``batched`` marks the leaves to split; the others are repeated. A sample may have several rows, as with
    flattened tokens. Raises :class:`ModelError` if a leaf's length is not a multiple of the batch size.
    """
    leaves, spec = pytree.tree_flatten(values)
    parts: list[Sequence[Any]] = []
    for leaf, divided in zip(leaves, batched, strict=True):
        if divided and len(leaf) % sum(sizes):
            raise ModelError(f"one tensor of the batch has {sum(sizes)} samples, another one {len(leaf)}")
        rows = len(leaf) // sum(sizes) if divided else 0
        parts.append(leaf.split([rows * size for size in sizes]) if divided else [leaf] * len(sizes))
    return [pytree.tree_unflatten(list(batch), spec) for batch in zip(*parts, strict=True)]
