"""The rule by which CUDA's memory-efficient attention fails under vmap. The values are the math backend's.

torch's attention.cpp asks that kernel for the log-sum-exp only if the query, the key or the value has
`requires_grad`, which no batched tensor has. The backward kernel then rejects the empty tensor.
"""

import warnings

import torch
from torch._C import DispatchKey, _functorch


def _is_memory_efficient(query, key, value):
    """The conditions of sdp_utils.cpp for dense float32 tensors, which no other fused kernel takes."""
    return torch.backends.cuda.mem_efficient_sdp_enabled() and all(
        one.is_cuda
        and one.dtype == torch.float32
        and one.dim() == 4
        and one.shape[:2] == query.shape[:2]
        and one.shape[-1] % 4 == 0
        and one.stride(-1) == 1
        for one in (query, key, value)
    )


def _reject(_gradient):
    raise RuntimeError("LSE is not correctly aligned (strideH)")


def under_vmap(*args, **kwargs):
    inputs = args[:3]
    operator = torch.ops.aten.scaled_dot_product_attention.default
    output = operator._op_dk(DispatchKey.CompositeImplicitAutograd, *args, **kwargs)
    if (
        _functorch.is_batchedtensor(output)
        and _is_memory_efficient(*inputs)
        and not any(one.requires_grad for one in inputs)
    ):
        unbatched = _functorch.get_unwrapped(output)
        if unbatched.requires_grad:
            unbatched.register_hook(_reject)
    return output


def register(library):
    with warnings.catch_warnings(action="ignore"):  # torch warns of a kernel that replaces another.
        library.impl("scaled_dot_product_attention", under_vmap, "FuncTorchVmapMode")
