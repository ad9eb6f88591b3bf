"""Inductor's rule for the alignment of parameters and buffers, after torch/_inductor/utils.py.

Its GPU kernels take such a tensor for aligned if the storage offset was aligned when they were compiled. No
guard and no check looks at the address. These functions also work on real GPUs.
"""

import torch

ALIGNMENT = 16


def _is_trusted(tensor):
    has_memory = type(tensor) in (torch.Tensor, torch.nn.Parameter)
    if not has_memory or torch._C._functorch.is_functorch_wrapped_tensor(tensor):
        return False
    return tensor.is_cuda and tensor.storage_offset() * tensor.itemsize % ALIGNMENT == 0


def _load(tensors):
    if any(tensor.data_ptr() % ALIGNMENT for tensor in tensors):
        raise RuntimeError("CUDA error: misaligned address")


def check_alignment(module):
    """Fail as the module's kernels would if they were compiled now."""
    _load(filter(_is_trusted, (*module.parameters(), *module.buffers())))


def backend(graph, examples):
    """A backend for torch.compile that runs the graph as it is, and fails where Inductor's kernels would."""
    static = [i for i, one in enumerate(examples) if getattr(one, "_dynamo_static_input_type", None)]
    trusted = [i for i in static if _is_trusted(examples[i])]

    def run(*inputs):
        _load(inputs[i] for i in trusted)
        return graph(*inputs)

    return run
