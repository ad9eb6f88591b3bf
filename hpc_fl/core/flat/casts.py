"""Takes the trained values from a module that the user's code has cast, and undoes the cast."""

from typing import Final

import torch
from torch import Tensor, nn

from hpc_fl.core.flat.model import FlatModel
from hpc_fl.core.packed import is_packed
from hpc_fl.core.slots import named_tensors, replace_tensors

_DTYPES: Final = (torch.float16, torch.bfloat16, torch.float32)
"""The dtypes through which a tensor may have passed, as in ``model.half()`` and then ``model.float()``."""


class UncastTensors:
    """References to the memory of a model's floating-point tensors. No value is copied."""

    def __init__(self, model: FlatModel) -> None:
        self._model = model
        self._trained = {segment.name: segment for segment in model.segments}
        self._frozen = model.frozen().keys()
        self._memory = {
            name: tensor.data for name, tensor in named_tensors(model.module).items() if _is_castable(tensor)
        }

    @torch.no_grad()
    def restore(self) -> None:
        """Give each tensor that was cast its dtype again, and put trained values into the flat buffer.

        A frozen tensor gets its unrounded values back. If it has also changed, it is left for the caller's
        check of the frozen tensors.
        """
        model = self._model
        trained = self._trained
        buffers = {}
        for name, tensor in named_tensors(model.module).items():
            memory = self._memory.get(name)
            if memory is None:
                continue
            is_cast = tensor.dtype != memory.dtype
            if (name in trained and not is_cast) or not _is_castable(tensor) or tensor.shape != memory.shape:
                continue

            if name in trained:
                _take_trained(tensor, memory, trained[name].of(model.values))
            elif name in self._frozen or isinstance(tensor, nn.Parameter):
                if tensor.data_ptr() != memory.data_ptr() and _is_cast_of(tensor, memory):
                    tensor.data = memory
            elif is_cast:
                buffers[name] = tensor.to(memory.dtype)
        if buffers:
            replace_tensors(model.module, buffers)


def _is_castable(tensor: Tensor) -> bool:
    is_plain = tensor.layout == torch.strided and not tensor.is_meta and not is_packed(tensor)
    return is_plain and tensor.is_floating_point()


def _take_trained(parameter: Tensor, memory: Tensor, values: Tensor) -> None:
    """Write a cast parameter into its float32 ``values``, and point it to its former ``memory`` again."""
    trained = parameter.to(values.device, torch.float32)
    if memory.dtype == torch.float32:
        values.copy_(trained)
    else:  # Only the change counts, not the rounding of the start.
        values.add_(trained - values.to(memory.dtype).float())
        memory.copy_(values)
    parameter.data = memory


def _is_cast_of(tensor: Tensor, original: Tensor) -> bool:
    original = original.to(tensor.device)
    for dtype in (tensor.dtype, *_DTYPES):
        if torch.allclose(original.to(dtype).to(tensor.dtype), tensor, rtol=0, atol=0, equal_nan=True):
            return True
    return False
