"""Matrix products without values, since cuBLAS needs a real driver. Each launches one kernel of torch's."""

import torch

_library = torch.library.Library("aten", "IMPL")


def _product(*operands, **_factors):
    left, right = operands[-2:]
    with torch._C.DisableTorchFunction():  # A mode does not see into a real kernel either.
        return left.new_zeros((*left.shape[:-1], right.shape[-1]))


def install():
    """Replace the CUDA kernels of the products."""
    for name in ("mm", "addmm", "bmm", "baddbmm"):
        _library.impl(name, _product, "CUDA", allow_override=True)
