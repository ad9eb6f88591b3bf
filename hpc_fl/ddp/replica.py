"""A view of a DistributedDataParallel module. Every use of DDP's private attributes is in this file."""

import weakref
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import torch
from torch import nn
from torch._C._distributed_c10d import _DEFAULT_FIRST_BUCKET_BYTES
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from hpc_fl.errors import ModelError, few
from hpc_fl.optimizers.buckets.bucket import layout_of
from hpc_fl.optimizers.buckets.bucketing import split_by_size

Layout: TypeAlias = list[list[nn.Parameter]]
"""The parameters of each bucket, in the order in which the buckets are sent."""


def unwrap(model: nn.Module) -> DistributedDataParallel:
    """Return the DDP module, also from inside ``torch.compile``. Raise ModelError if it cannot be hooked."""
    ddp = getattr(model, "_orig_mod", model)
    if not isinstance(ddp, DistributedDataParallel):
        raise ModelError(
            f"ddp.compress needs a DistributedDataParallel module, but got {type(ddp).__name__}. Wrap the "
            "model first and pass the wrapper, or shard it with fully_shard. Under Trainer, Lightning or "
            "Accelerate, use hpc_fl.integrations."
        )

    unsupported = {
        "skip_all_reduce_unused_params=True": getattr(ddp, "skip_all_reduce_unused_params", False),
        "delay_all_reduce_named_params": ddp._delay_all_reduce_params,
        "torch._dynamo.config.optimize_ddp='python_reducer'": ddp._use_python_reducer,
    }
    for option, used in unsupported.items():
        if used:
            raise ModelError(f"ddp.compress: with {option}, DDP bypasses its gradient buckets. Leave it out.")

    sparse = [
        name or "the module"
        for name, layer in ddp.module.named_modules()
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.sparse and layer.weight.requires_grad
        if f"{name}.weight" not in ddp.parameters_to_ignore
    ]
    if sparse:
        raise ModelError(
            f"ddp.compress does not support sparse gradients, which {few(sparse)} produces. Create the "
            "embedding with sparse=False; a top-k codec then sends only its largest elements."
        )
    return ddp


class Replica:
    """This rank's DDP module. The reference is weak, because the module owns its communication hook.

    Attributes:
        names: The name of each parameter whose gradient DDP reduces, in the module's order.
    """

    remedy = "Wrap the model in a new DDP module."

    def __init__(self, ddp: DistributedDataParallel) -> None:
        self._ddp: Any = weakref.proxy(ddp)
        buckets: list[Any] = ddp.reducer._get_zeros_like_grad_buckets()
        self._layout: Layout = [bucket.parameters() for bucket in buckets]
        self._rebuilds = (ddp.static_graph or not ddp.find_unused_parameters) and not ddp._has_rebuilt_buckets
        if ddp.find_unused_parameters:
            # DDP leaves this count of each parameter's users uninitialised until the first backward pass. A
            # rank that joins without a batch sends it, and a stray -1 would cancel another rank's gradient.
            self._ddp.reducer._get_local_used_map().zero_()

        reduced = {parameter for bucket in self._layout for parameter in bucket}
        self.names = {
            parameter: name.replace("_orig_mod.", "")
            for name, parameter in ddp.module.named_parameters()
            if parameter in reduced
        }
        if len(self.names) < len(reduced):
            raise ModelError(
                "ddp.compress: DDP reduces tensors that are not among the module's parameters. Do not "
                "replace parameters after wrapping the model, and do not use tensor parallelism inside DDP."
            )

    def on_gradient(self, callback: Callable[[nn.Parameter], object]) -> list[RemovableHandle]:
        """Call ``callback`` whenever autograd has accumulated a parameter's gradient."""
        return [
            param.register_post_accumulate_grad_hook(callback) for param in self.names if param.requires_grad
        ]

    def shapes(self) -> dict[str, list[object]]:
        """Return each parameter's shape by name, followed by its strides if it is not contiguous."""
        # The first element of layout_of() is the dtype.
        return {name: list(layout_of(parameter)[1:]) for parameter, name in self.names.items()}

    def final_layout(self, order: Sequence[nn.Parameter]) -> Layout:
        """Predict DDP's buckets from the second step on, given the ``order`` in which gradients arrive.

        A wrong prediction costs two copies per step, and does not affect correctness.
        """
        if not self._rebuilds:
            return self._layout

        # DDP fills separate buckets for each dtype and device, and sends each when its last gradient arrives.
        max_bytes = self._ddp.bucket_bytes_cap
        first_bytes = _DEFAULT_FIRST_BUCKET_BYTES if self._ddp.bucket_bytes_cap_default else max_bytes
        kinds: dict[object, list[list[nn.Parameter]]] = {}
        for parameter in order:
            kinds.setdefault((parameter.dtype, parameter.device), []).append([parameter])
        position = {parameter: index for index, parameter in enumerate(order)}
        layout = [
            bucket for parts in kinds.values() for bucket in split_by_size(parts, first_bytes, max_bytes)
        ]
        return sorted(layout, key=lambda bucket: position[bucket[-1]])

    @property
    def has_joined(self) -> bool:
        """Whether ``join()`` is calling the hook with zeros, because this rank has run out of batches."""
        return bool(self._ddp._join_config.enable) and torch._C._current_graph_task_id() < 0

    @property
    def counts_joined_ranks(self) -> bool:
        """Whether ranks that have joined count in the mean, as with ``divide_by_initial_world_size``."""
        return not self._ddp._join_config.enable or bool(self._ddp._divide_by_initial_world_size)
