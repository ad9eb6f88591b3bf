"""Send a tensor, an integer or None to a rank that does not know its shape.

A message is an int64 header (kind, dtype, number of dimensions, sizes), followed by the elements, if any.
"""

from collections.abc import Callable
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.comm.buffers import is_split
from hpc_fl.comm.transport import Buffer
from hpc_fl.core.slots import as_bytes

DTYPES: Final = (
    *(torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.complex64, torch.complex128),
    *(torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool),
)
_HEADER_LENGTH: Final = 3 + 8
_NONE, _INTEGER, _TENSOR = range(3)


def send_value(value: Tensor | int | None, send: Callable[[Buffer], None], *, on_gpu: bool = False) -> None:
    """Pass the buffers of a message to ``send`` in order, from the host unless it takes them ``on_gpu``."""
    header = np.zeros(_HEADER_LENGTH, np.int64)
    if isinstance(value, Tensor):
        header[: 3 + value.dim()] = _TENSOR, DTYPES.index(value.dtype), value.dim(), *value.shape
    elif value is not None:
        header[:2] = _INTEGER, value
    send(header)
    if isinstance(value, Tensor) and value.numel():
        send(as_bytes(value if on_gpu and not is_split(value) else value.detach().cpu()))


def receive_value(receive: Callable[[Buffer], None], device: torch.device, *, on_gpu: bool = False) -> Any:
    """Return the value of a message whose buffers ``receive`` fills; a tensor is put on ``device``."""
    header = np.empty(_HEADER_LENGTH, np.int64)
    receive(header)
    # ``number`` is a tensor's index in DTYPES, or the value of an integer.
    kind, number, dimensions = header[:3].tolist()
    if kind != _TENSOR:
        return None if kind == _NONE else number

    shape = header[3 : 3 + dimensions].tolist()
    to_gpu = device.type == "cuda"
    place = device if on_gpu else "cpu"
    body = torch.empty(shape, dtype=DTYPES[number], device=place, pin_memory=to_gpu and not on_gpu)
    if body.numel():
        receive(as_bytes(body))
    return body.to(device, non_blocking=to_gpu)
