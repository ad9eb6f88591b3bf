"""Tensor parallelism: split linear layers, embeddings, attention heads and experts over a rank's devices.

::

    x --+-- W1[a]^T -- gelu -- W2[:, a]^T --+-- sum        a, b: the devices' shares of the hidden units
        '-- W1[b]^T -- gelu -- W2[:, b]^T --'

Shoeybi et al.: Megatron-LM: Training Multi-Billion Parameter Language Models Using Model Parallelism, 2019.

A weight that is stored over several devices is always split by its first dimension, which keeps each shard
contiguous in the flat buffer. The hidden units are then gathered before W2, and no weight is ever copied.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any, Final

import torch
from torch import Tensor, fx, nn
from torch.nn import functional

from hpc_fl.core.multidevice import MultiDeviceTensor
from hpc_fl.core.multidevice.layers import (
    column_parallel,
    expert_parallel,
    join_on,
    row_parallel,
    scatter,
    shards_of,
    vocabulary_parallel,
)
from hpc_fl.parallel.traced.capture import Capture
from hpc_fl.parallel.traced.operations import PassContext, Replacements, attention

aten: Final = torch.ops.aten

ELEMENTWISE: Final = frozenset(
    (
        *(aten.gelu.default, aten.relu.default, aten.relu_.default, aten.silu.default, aten.silu_.default),
        *(aten.tanh.default, aten.sigmoid.default, aten.mul.Tensor),
    )
)
_GROUPED_PRODUCTS: Final = ("aten._grouped_mm.default", "transformers.grouped_mm_fallback.default")
"""The operators that multiply groups of rows by one matrix each; by name, as they need not be registered."""


class ShardedValue(list[Tensor]):
    """A value whose last dimension is divided over the devices."""


def sharded(operations: Sequence[fx.Node]) -> Mapping[Any, Callable[..., Any]]:
    """Return tensor-parallel replacements for a stage's ``operations``, keyed by node or by node target."""
    sharded_nodes = {
        node for node in operations if node.target in ELEMENTWISE or node.target == aten.linear.default
    }

    # Remove the nodes that cannot stay sharded, until all of the remaining ones can.
    stage_nodes = frozenset(operations)
    before = None
    while before != len(sharded_nodes):
        before = len(sharded_nodes)
        for node in operations:
            if node in sharded_nodes and not (
                stage_nodes.issuperset(node.users) and _can_stay_sharded(node, sharded_nodes)
            ):
                sharded_nodes.remove(node)

    linear = {node: _columns for node in sharded_nodes if node.target == aten.linear.default}
    elementwise = {node: _PER_SHARD[node.target] for node in sharded_nodes if node.target in ELEMENTWISE}
    return {**_GATHERED, **linear, **elementwise, **_expert_replacements(operations)}


def _expert_replacements(operations: Sequence[fx.Node]) -> dict[fx.Node, Callable[..., Any]]:
    """Return replacements for the products with stacked weights (experts, ...), and for their transposes."""
    products = [
        node for node in operations if len(node.args) > 1 and _multiplies_by_experts(node, node.args[1])
    ]
    transposes = [node for node in operations if _transposes_experts(node) and set(node.users) <= {*products}]
    return {node: _by_experts(node.target) for node in products} | dict.fromkeys(transposes, _transposed)


def _multiplies_by_experts(operation: fx.Node, weight: object) -> bool:
    """Return whether the operation is a batched or grouped product with ``weight`` as its second factor."""
    if operation.args[1:2] != (weight,) or operation.args[0] is weight or operation.kwargs:
        return False
    if str(operation.target) in _GROUPED_PRODUCTS:
        dimensions = [operand.meta["val"].dim() for operand in operation.all_input_nodes]
        # The operands are the rows, a matrix for each expert, and the offsets of the groups of rows.
        return dimensions == [2, 3, 1] and len(operation.args) == 3
    return bool(operation.target == aten.bmm.default)


def _transposes_experts(node: fx.Node) -> bool:
    """Return whether the node swaps the last dimensions of stacked weights, only to multiply by them."""
    if node.target != aten.transpose.int or set(node.args[1:]) not in ({1, 2}, {-1, -2}):
        return False
    return all(_multiplies_by_experts(user, node) for user in node.users)


def _can_stay_sharded(node: fx.Node, sharded_nodes: set[fx.Node]) -> bool:
    """Return whether the node's output can stay sharded, given the other nodes that are assumed to.

    It must come from a linear layer with an unsharded input or from sharded operands, and be used only by
    linear layers and by sharded elementwise operations.
    """
    if node.target == aten.linear.default:
        produced_sharded = node.args[0] not in sharded_nodes
    else:
        produced_sharded = all(given in sharded_nodes for given in node.all_input_nodes)
    consumed_sharded = all(
        user in sharded_nodes
        if user.target in ELEMENTWISE
        else user.target == aten.linear.default and user.args[0] is node
        for user in node.users
    )
    return produced_sharded and consumed_sharded and bool(node.users)


def shardable(capture: Capture, module: nn.Module, shards: int = 2) -> frozenset[str]:
    """Return the names of the parameters that can be stored split by rows over ``shards`` devices."""
    usable: dict[str, bool] = {}
    for node, name in capture.tensors.items():
        if isinstance(name, str) and node.users:
            usable[name] = usable.get(name, True) and all(_takes_shards(user, node) for user in node.users)
    parameters = module.named_parameters()
    return frozenset(
        name for name, param in parameters if usable.get(name) and param.dim() and len(param) >= shards
    )


def _takes_shards(operation: fx.Node, parameter: fx.Node) -> bool:
    """Return whether the operation has a replacement that works with ``parameter`` split by rows."""
    if operation.target == aten.embedding.default:
        return not any(operation.args[3:])  # scale_grad_by_freq and sparse
    if _transposes_experts(operation) or _multiplies_by_experts(operation, parameter):
        return True
    if operation.target == aten.addmm.default:
        return parameter not in operation.args[:2] and not operation.kwargs
    return operation.target == aten.linear.default and operation.args[0] is not parameter


def _is_undivided(context: PassContext, weight: Tensor) -> bool:
    """Return whether a placed stage has all of ``weight`` on its first device, as it has a computed one."""
    return context.placed and not isinstance(weight, MultiDeviceTensor)


def _columns(
    context: PassContext, number: int, x: Tensor, weight: Tensor, bias: Tensor | None = None
) -> ShardedValue:
    """Compute a column-parallel linear layer whose output stays sharded."""
    if _is_undivided(context, weight):
        return ShardedValue(scatter(_linear(context, number, x, weight, bias), -1, context.devices))
    return ShardedValue(column_parallel(context.devices, x, weight, bias))


def _linear(
    context: PassContext, _: int, x: Tensor | ShardedValue, weight: Tensor, bias: Tensor | None = None
) -> Tensor:
    """Compute a linear layer whose output is needed whole on the first device."""
    home = context.devices[0]
    if _is_undivided(context, weight):
        if isinstance(bias, MultiDeviceTensor):
            bias = join_on(shards_of(bias), 0, home)
        return functional.linear(join_on(x, -1, home) if isinstance(x, ShardedValue) else x, weight, bias)

    # A weight that is stored split by rows needs the whole input on every device.
    if isinstance(x, ShardedValue) and any(
        isinstance(tensor, MultiDeviceTensor) for tensor in (weight, bias)
    ):
        x = join_on(x, -1, home)
    if isinstance(x, Tensor):
        return join_on(column_parallel(context.devices, x, weight, bias), -1, home)

    # Each device multiplies its part of the input by the matching columns of the weight.
    pairs = zip(x, scatter(weight, 1, context.devices), strict=True)
    total = sum(
        (functional.linear(part, columns).to(home) for part, columns in pairs),
        start=torch.zeros((), dtype=torch.float32, device=home),
    )
    return total if bias is None else total + bias


def _addmm(_: PassContext, __: int, bias: Tensor, x: Tensor, weight: Tensor, **scales: Any) -> Tensor:
    if isinstance(weight, MultiDeviceTensor):
        return row_parallel(bias, x, weight)
    return torch.addmm(bias, x, weight, **scales)


def _transposed(_: PassContext, __: int, weight: Tensor, *dimensions: int) -> Tensor | list[Tensor]:
    if isinstance(weight, MultiDeviceTensor):
        return [shard.transpose(*dimensions) for shard in shards_of(weight)]
    return weight.transpose(*dimensions)


@cache
def _by_experts(product: Any) -> Callable[..., Any]:
    """Wrap a batched or grouped product so that each device computes it for its own experts."""

    def apply(_: PassContext, __: int, x: Tensor, weight: Tensor | list[Tensor], *offsets: Tensor) -> Any:
        shards = shards_of(weight) if isinstance(weight, MultiDeviceTensor) else weight
        if isinstance(shards, Tensor):
            return product(x, shards, *offsets)
        if offsets:
            return expert_parallel(x, shards, *offsets)
        # A batched product: x has one entry for each expert, and is split as the experts are.
        pairs = zip(x.split([len(shard) for shard in shards]), shards, strict=True)  # type: ignore[no-untyped-call]
        return join_on([product(rows.to(shard.device), shard) for rows, shard in pairs], 0, x.device)

    return apply


def _embedding(
    context: PassContext, _: int, weight: Tensor, ids: Tensor, padding: int = -1, *options: bool
) -> Tensor:
    if any(options) or len(weight) < len(context.devices) or _is_undivided(context, weight):
        return aten.embedding(weight, ids, padding, *options)  # type: ignore[no-any-return]
    return vocabulary_parallel(context.devices, weight, ids, padding)


def _sharded_attention(
    context: PassContext,
    number: int,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | None = None,
    *more: Any,
    **options: Any,
) -> Tensor:
    """Compute attention with the heads split over the devices, or on the first if they cannot be split."""
    count = len(context.devices)
    # The tensors are (batch, heads, length, features). ``more`` is (dropout_p, is_causal).
    heads_share_mask = mask is None or mask.dim() < 3 or mask.shape[-3] == 1
    if (
        (more and more[0])  # dropout
        or query.dim() < 4
        or query.shape[-3] % count
        or key.shape[-3] % count
        or not heads_share_mask
    ):
        return attention(context, number, query, key, value, mask, *more, **options)

    heads = zip(*(scatter(tensor, -3, context.devices) for tensor in (query, key, value)), strict=True)
    outputs = [
        functional.scaled_dot_product_attention(
            q, k, v, None if mask is None else mask.to(q.device), *more, **options
        )
        for q, k, v in heads
    ]
    return join_on(outputs, -3, context.devices[0])


def _per_shard(target: Callable[..., Tensor]) -> Callable[..., ShardedValue]:
    """Wrap an elementwise operation so that it runs on each shard of its operands."""

    def apply(_: PassContext, __: int, *given: Any, **options: Any) -> ShardedValue:
        count = next(len(arg) for arg in given if isinstance(arg, ShardedValue))
        rows = zip(*(arg if isinstance(arg, ShardedValue) else [arg] * count for arg in given), strict=True)
        return ShardedValue(target(*row, **options) for row in rows)

    return apply


_PER_SHARD: Final[Replacements] = {target: _per_shard(target) for target in ELEMENTWISE}
_GATHERED: Final[Replacements] = {
    aten.linear.default: _linear,
    aten.addmm.default: _addmm,
    aten.embedding.default: _embedding,
    aten.scaled_dot_product_attention.default: _sharded_attention,
}
