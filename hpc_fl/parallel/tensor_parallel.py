"""One layer over several devices of a rank: columns and rows of linear layers, rows of embeddings, heads.

::

    x --+-- W1[a]^T -- gelu -- W2[:, a]^T --+-- sum        a, b: the devices' shares of the hidden units
        '-- W1[b]^T -- gelu -- W2[:, b]^T --'

Shoeybi et al.: Megatron-LM: Training Multi-Billion Parameter Language Models Using Model Parallelism, 2019.

A weight that is stored over several devices is always split by its first dimension, which keeps each shard
contiguous in the flat buffer. The hidden units are then gathered before W2, and no weight is ever copied.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor, fx, nn
from torch.nn import functional

from hpc_fl.multidevice import MultiDeviceTensor
from hpc_fl.multidevice.layers import (
    column_parallel,
    join_on,
    row_parallel,
    scatter,
    shards_of,
    vocabulary_parallel,
)
from hpc_fl.parallel.capture import Capture
from hpc_fl.parallel.operations import Context, Replacements, attention

aten: Final = torch.ops.aten

ELEMENTWISE: Final = frozenset(
    (
        *(aten.gelu.default, aten.relu.default, aten.relu_.default, aten.silu.default, aten.silu_.default),
        *(aten.tanh.default, aten.sigmoid.default, aten.mul.Tensor),
    )
)


class ShardedValue(list[Tensor]):
    """A value whose last dimension is divided over the devices."""


def sharded(operations: Sequence[fx.Node]) -> Mapping[Any, Callable[..., Any]]:
    """What takes the place of the ``operations`` of a stage, by operation or by what it computes."""
    apart = {node for node in operations if node.target in ELEMENTWISE or node.target == aten.linear.default}
    here, before = frozenset(operations), None
    while before != len(apart):
        before = len(apart)
        for node in operations:
            if node in apart and not (here.issuperset(node.users) and _stays(node, apart)):
                apart.remove(node)
    linear = {node: _columns for node in apart if node.target == aten.linear.default}
    each = {node: _EACH[node.target] for node in apart if node.target in ELEMENTWISE}
    return {**_WHOLE, **linear, **each}


def _stays(node: fx.Node, apart: set[fx.Node]) -> bool:
    """Whether the node's value need not be put together: linear layers can take it up as it is, and only from
    whole values can they make it.
    """
    if node.target == aten.linear.default:
        made = node.args[0] not in apart
    else:
        made = all(given in apart for given in node.all_input_nodes)
    used = all(
        user in apart
        if user.target in ELEMENTWISE
        else user.target == aten.linear.default and user.args[0] is node
        for user in node.users
    )
    return made and used and bool(node.users)


def shardable(capture: Capture, module: nn.Module, shards: int = 2) -> frozenset[str]:
    """Return the names of the parameters that can be stored split by rows over ``shards`` devices."""
    usable: dict[str, bool] = {}
    for node, name in capture.tensors.items():
        if isinstance(name, str) and node.users:
            usable[name] = usable.get(name, True) and all(_takes_shards(user, node) for user in node.users)
    parameters = module.named_parameters()
    return frozenset(name for name, p in parameters if usable.get(name) and p.dim() and len(p) >= shards)


def _takes_shards(operation: fx.Node, parameter: fx.Node) -> bool:
    if operation.target == aten.embedding.default:
        return not any(operation.args[3:])
    if operation.target == aten.addmm.default:
        return parameter not in operation.args[:2] and not operation.kwargs
    return operation.target == aten.linear.default and operation.args[0] is not parameter


def _is_undivided(context: Context, weight: Tensor) -> bool:
    """Return whether a placed stage has all of ``weight`` on its first device, as it has a computed one."""
    return context.placed and not isinstance(weight, MultiDeviceTensor)


def _columns(
    context: Context, number: int, x: Tensor, weight: Tensor, bias: Tensor | None = None
) -> ShardedValue:
    if _is_undivided(context, weight):
        return ShardedValue(scatter(_linear(context, number, x, weight, bias), -1, context.devices))
    return ShardedValue(column_parallel(context.devices, x, weight, bias))


def _linear(
    context: Context, _: int, x: Tensor | ShardedValue, weight: Tensor, bias: Tensor | None = None
) -> Tensor:
    """Compute a linear layer whose output is needed whole on the first device."""
    home = context.devices[0]
    if _is_undivided(context, weight):
        bias = join_on(shards_of(bias), 0, home) if isinstance(bias, MultiDeviceTensor) else bias
        return functional.linear(join_on(x, -1, home) if isinstance(x, ShardedValue) else x, weight, bias)
    if isinstance(x, ShardedValue) and any(isinstance(one, MultiDeviceTensor) for one in (weight, bias)):
        x = join_on(x, -1, home)
    if isinstance(x, Tensor):
        return join_on(column_parallel(context.devices, x, weight, bias), -1, home)
    pairs = zip(x, scatter(weight, 1, context.devices), strict=True)
    found = sum(
        (functional.linear(part, own).to(home) for part, own in pairs), start=torch.zeros((), device=home)
    )
    return found if bias is None else found + bias


def _addmm(_: Context, __: int, bias: Tensor, x: Tensor, weight: Tensor, **scales: Any) -> Tensor:
    if isinstance(weight, MultiDeviceTensor):
        return row_parallel(bias, x, weight)
    return torch.addmm(bias, x, weight, **scales)


def _embedding(
    context: Context, _: int, weight: Tensor, ids: Tensor, padding: int = -1, *options: bool
) -> Tensor:
    if any(options) or len(weight) < len(context.devices) or _is_undivided(context, weight):
        return aten.embedding(weight, ids, padding, *options)  # type: ignore[no-any-return]
    return vocabulary_parallel(context.devices, weight, ids, padding)


def _heads(
    context: Context,
    number: int,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | None = None,
    *more: Any,
    **options: Any,
) -> Tensor:
    """Each device has some of the heads; all of them are on the first where they cannot be told apart."""
    count = len(context.devices)
    one_mask = mask is None or mask.dim() < 3 or mask.shape[-3] == 1
    if (
        (more and more[0])
        or query.dim() < 4
        or query.shape[-3] % count
        or key.shape[-3] % count
        or not one_mask
    ):
        return attention(context, number, query, key, value, mask, *more, **options)
    heads = zip(*(scatter(one, -3, context.devices) for one in (query, key, value)), strict=True)
    found = [
        functional.scaled_dot_product_attention(
            q, k, v, None if mask is None else mask.to(q.device), *more, **options
        )
        for q, k, v in heads
    ]
    return join_on(found, -3, context.devices[0])


def _each(target: Callable[..., Tensor]) -> Callable[..., ShardedValue]:
    def apply(_: Context, __: int, *given: Any, **options: Any) -> ShardedValue:
        count = next(len(one) for one in given if isinstance(one, ShardedValue))
        rows = zip(*(one if isinstance(one, ShardedValue) else [one] * count for one in given), strict=True)
        return ShardedValue(target(*row, **options) for row in rows)

    return apply


_EACH: Final[Replacements] = {target: _each(target) for target in ELEMENTWISE}
_WHOLE: Final[Replacements] = {
    aten.linear.default: _linear,
    aten.addmm.default: _addmm,
    aten.embedding.default: _embedding,
    aten.scaled_dot_product_attention.default: _heads,
}
