"""Find the arguments of a call that have a batch dimension, and split them into micro-batches.

torch.export gives each batch dimension, by default the first, a symbolic size and propagates it through the
module::

    x (s, 5, 6) + m (5, 6)      ->  (s, 5, 6)     m has its own size: every micro-batch gets all of it
    x (s, 5, 6) + m (s, 1, 6)   ->  (s, 5, 6)     m has the output's batch dimension: it is split
    x (s, 6) @ m (t, 6)^T       ->  (s, t)        m is not split; ambiguous if the example has s = t
"""

from collections.abc import Sequence
from typing import Any

from torch import Tensor, fx
from torch.utils import _pytree as pytree

from hpc_fl.errors import ModelError
from hpc_fl.parallel.options import BatchDim


def leaf_dims(arguments: tuple[Any, ...], batch_dim: BatchDim) -> list[int | None]:
    """Return the dimension in which each leaf of ``arguments`` may have its samples, or None.

    If one dimension is given for all arguments, a tensor that lacks it, such as a vector of lengths, has its
    samples in the first.

    Raises:
        ModelError: If ``batch_dim`` does not fit the arguments.
    """
    argument_dims = list(batch_dim) if isinstance(batch_dim, Sequence) else [batch_dim] * len(arguments)
    if len(argument_dims) != len(arguments) or not all(
        dim is None or (type(dim) is int and dim >= 0) for dim in argument_dims
    ):
        raise ModelError(
            f"batch_dim: got {batch_dim!r}, expected a dimension from 0, or a dimension or None for each of "
            f"the {len(arguments)} arguments"
        )

    pairs = [
        (leaf, dim)
        for argument, dim in zip(arguments, argument_dims, strict=True)
        for leaf in pytree.tree_leaves(argument)
    ]
    tensors = [(leaf, dim) for leaf, dim in pairs if isinstance(leaf, Tensor) and dim is not None]
    fitting = [dim < leaf.dim() for leaf, dim in tensors]
    # A dimension for all arguments must fit at least one tensor. Dimensions by argument must all fit.
    if batch_dim != 0 and not (any(fitting) and (all(fitting) or isinstance(batch_dim, int))):
        shapes = [tuple(leaf.shape) for leaf, _ in pairs if isinstance(leaf, Tensor)]
        raise ModelError(f"batch_dim: got {batch_dim!r}, which does not fit an example of shapes {shapes}")

    # A tensor with too few dimensions gets dimension 0.
    return [
        None if dim is None or not isinstance(leaf, Tensor) or not leaf.dim() else dim * (dim < leaf.dim())
        for leaf, dim in pairs
    ]


def batch_symbols(node: fx.Node, dim: int = 0) -> frozenset[Any]:
    """Return the symbols in the size of one of the node's dimensions; empty if it is constant or unknown."""
    from torch.fx.experimental.symbolic_shapes import free_symbols  # slow to import (0.4 s)

    value = node.meta.get("val")
    return frozenset(
        free_symbols(value.shape[dim]) if isinstance(value, Tensor) and value.dim() > dim else ()
    )


def find_batched_inputs(
    inputs: Sequence[fx.Node],
    outputs: Sequence[fx.Node],
    lengths: Sequence[int],
    named: Sequence[str],
    dims: Sequence[int],
) -> tuple[bool, ...]:
    """Return for each input whether it has a batch dimension.

    Args:
        inputs: The input nodes of the trace.
        outputs: The output nodes of the trace.
        lengths: The size of each example input's dimension in ``dims``, or 0 if it has none.
        named: The names of the batched inputs. If empty, they are inferred from the trace.
        dims: The dimension in which each input may have its samples.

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

    sizes = list(map(batch_symbols, inputs, dims))
    # The batch size is the first symbolic size among the outputs, or else among the inputs.
    batch = next(filter(None, (*map(batch_symbols, outputs), *sizes)), frozenset())
    if batch:
        batched = [bool(size & batch) for size in sizes]
        unsure = [bool(size - batch) for size in sizes]
    else:  # a torch.fx trace has no symbolic sizes
        first = next(place for place, length in enumerate(lengths) if length)
        batched = [place == first for place in range(len(lengths))]
        unsure = [not is_batched for is_batched in batched]

    # An input that is as long as the batch, but is not tied to its size, may or may not be batched.
    first = batched.index(True)
    for name, length, ambiguous in zip(names, lengths, unsure, strict=True):
        if ambiguous and length == lengths[first]:
            raise ModelError(
                f"the example has {length} samples, and {name} as many elements: say which arguments have "
                f"one for each sample: samples=[{names[first]!r}] or samples=[{names[first]!r}, {name!r}]"
            )
    return tuple(batched)


def find_output_dim(output: Any, batch: frozenset[Any], inputs: frozenset[Any]) -> int | None:
    """Return the batch dimension of a returned value, or None if it has none.

    Args:
        output: A leaf of the trace's outputs.
        batch: The symbols of the batch size.
        inputs: The symbols of all sizes of the inputs.
    """
    if not isinstance(output, fx.Node):
        return None
    if "val" not in output.meta:  # a torch.fx trace
        return 0
    dims = range(output.meta["val"].dim() if isinstance(output.meta["val"], Tensor) else 0)
    # The number of rows may also depend on the data, as after x[mask].
    selected = 0 if batch_symbols(output) - inputs else None
    return next((dim for dim in dims if batch_symbols(output, dim) & batch), selected)


def find_target_dim(target: Tensor, samples: int, output_dim: int, named: int | None) -> int:
    """Return the batch dimension of a target: the ``named`` one, or else the first or that of the outputs.

    Raises:
        ModelError: If the target's shape does not show where its samples are.
    """
    # The answer is 0 if that was named, or if none was named and the outputs have their samples there.
    if not named and (named == 0 or not output_dim):
        return 0

    dims = {0, output_dim} if named is None else {named if named < target.dim() else 0}
    fitting = [dim for dim in dims if dim < target.dim() and target.shape[dim] == samples]
    if len(fitting) != 1:
        raise ModelError(
            f"the outputs have their {samples} samples in dimension {output_dim}, and the targets have the "
            f"shape {tuple(target.shape)}. Pass the dimension of their samples to split() as target_dim, and "
            "flatten them only inside the loss."
        )
    return fitting[0]


def microbatch_sizes(arguments: Any, dims: Sequence[int | None], number: int) -> list[int]:
    """Return the sizes of ``number`` nearly equal micro-batches, or of fewer if the batch is too small."""
    leaves = zip(pytree.tree_leaves(arguments), dims, strict=True)
    samples = min(leaf.shape[dim] for leaf, dim in leaves if dim is not None)
    number = min(number, samples)
    return [samples // number + (place < samples % number) for place in range(number)]


def divide(values: Any, dims: Sequence[int | None], sizes: Sequence[int]) -> list[Any]:
    """Split the batched leaves of the pytree ``values`` into micro-batches of the given ``sizes``.

    ``dims`` has each leaf's batch dimension; leaves with None are repeated. A sample may have several rows,
    as with flattened tokens. Raises :class:`ModelError` if a leaf's length is no multiple of the batch size.
    """
    leaves, spec = pytree.tree_flatten(values)
    parts: list[Sequence[Any]] = []
    for leaf, dim in zip(leaves, dims, strict=True):
        if dim is None:
            parts.append([leaf] * len(sizes))
            continue
        rows, rest = divmod(leaf.shape[dim], sum(sizes))
        if rest:
            raise ModelError(
                f"one tensor of the batch has {sum(sizes)} samples, another one {leaf.shape[dim]}"
            )
        pieces = leaf.split([rows * size for size in sizes], dim)
        parts.append([piece.contiguous() for piece in pieces] if dim else pieces)  # view() needs no gaps
    return [pytree.tree_unflatten(list(batch), spec) for batch in zip(*parts, strict=True)]
