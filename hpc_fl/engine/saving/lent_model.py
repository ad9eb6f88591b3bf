"""Gives a thread the tensors of the global model to write, while the parties train in the module."""

from collections.abc import Mapping
from contextlib import nullcontext

import torch
from torch import Tensor

from hpc_fl.checkpoint.download import Download
from hpc_fl.checkpoint.lazy import LazyTensor, read_range
from hpc_fl.checkpoint.split.whole_module import first_names
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.slots import bitwise_equal


def lend_model(state: Mapping[str, Tensor], model: FlatModel, params: Tensor) -> dict[str, Tensor]:
    """Return the values of ``state`` in a form that stays valid for as long as ``params`` does not change.

    Args:
        state: Entries of the module's ``state_dict``, into which ``params`` has just been loaded.
        model: The flat model, on one device.
        params: The global model (n,). Its weights are read in place, and all other entries are copied.
    """
    stream = None
    if params.is_cuda:  # On the default stream, each chunk would wait for the training's queued kernels.
        stream = torch.cuda.Stream(params.device)  # type: ignore[no-untyped-call]
        stream.wait_stream(torch.cuda.current_stream(params.device))

    names = first_names(model.module)
    views = {segment.name: segment.of(params) for segment in model.shared_segments}
    lent: dict[str, Tensor] = {}
    for key, tensor in state.items():
        view = views.get(names.get(key, ""))
        # A complex weight has another shape there, and a layer's eval() may have changed its weights.
        if view is not None and view.shape == tensor.shape and bitwise_equal(view.to(tensor.dtype), tensor):
            lent[key] = _read_later(view, tensor.dtype, stream)
    return lent | Download({key: tensor for key, tensor in state.items() if key not in lent}).result()


def _read_later(view: Tensor, dtype: torch.dtype, stream: torch.cuda.Stream | None) -> LazyTensor:
    def read(start: int, stop: int) -> Tensor:
        with nullcontext() if stream is None else torch.cuda.stream(stream):
            return read_range(view, start, stop).to(dtype)

    return LazyTensor(view.shape, dtype, read)
