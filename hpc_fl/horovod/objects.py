"""Models, optimisers and Python objects that all ranks are to have alike."""

import io
import pickle
from collections.abc import Iterable, Mapping
from typing import Any

import cloudpickle  # type: ignore[import-untyped]  # functions without a name travel too
import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves, tree_map_only

from hpc_fl.horovod.gather import allgather, broadcast_, broadcast_async_
from hpc_fl.horovod.places import rank
from hpc_fl.horovod.world import ProcessSet, engine_of, global_process_set
from hpc_fl.optimizers.bucket import give_placeholders


def broadcast_parameters(
    params: Mapping[str, Tensor] | Iterable[Any], root_rank: int, process_set: ProcessSet = global_process_set
) -> None:
    """Overwrites tensors by those of ``root_rank``: ``model.state_dict()``, ``model.named_parameters()`` or
    ``model.parameters()``. Every rank must call it. What is no tensor (extra state) stays as it is.
    """
    if not isinstance(params, Mapping | Iterable) or isinstance(params, str | Tensor):
        raise ValueError(f"invalid params of type: {type(params)}")
    pairs = sorted(params.items()) if isinstance(params, Mapping) else list(params)
    tensors = [pair[1] if isinstance(pair, tuple) else pair for pair in pairs]
    under_way = []
    with torch.no_grad():
        for number, tensor in enumerate(one for one in tensors if isinstance(one, Tensor)):
            whole = tensor.detach().contiguous()
            request = broadcast_async_(whole, root_rank, f"of parameter {number}", process_set)
            under_way.append((tensor, whole, request))
        for tensor, whole, request in under_way:
            engine_of(process_set).wait(request)
            if whole.data_ptr() != tensor.data_ptr():
                tensor.copy_(whole)


def broadcast_optimizer_state(
    optimizer: Optimizer,
    root_rank: int,
    model: nn.Module | None = None,  # noqa: ARG001 - Horovod's signature
) -> None:
    """Gives ``optimizer`` the state and the options that it has on ``root_rank``. Every rank must call it.

    It needs no step before. ``model`` is not needed; Horovod has it. As there, parameters that have no
    gradient, and are not sparse, are left with zeros, which no step takes for one.
    """
    if isinstance(optimizer, torch.optim.LBFGS):
        raise ValueError(
            "cannot broadcast torch.optim.LBFGS state: its history differs in shape from rank to rank"
        )
    state = optimizer.state_dict() if rank() == root_rank else {"state": {}}
    without = {**state, "state": tree_map_only(Tensor, lambda one: one.to("meta"), state["state"])}
    theirs = broadcast_object(without, root_rank)
    if rank() != root_rank:
        made = tree_map_only(Tensor, lambda one: torch.zeros_like(one, device="cpu"), theirs["state"])
        optimizer.load_state_dict({**theirs, "state": made})
    broadcast_parameters(tree_leaves(optimizer.state_dict()["state"]), root_rank)
    give_placeholders(optimizer)


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Writes names in place of the objects that the reader has too."""

    def __init__(self, file: io.BytesIO, own: Mapping[str, object]) -> None:
        super().__init__(file)
        self._names = {id(value): name for name, value in own.items()}

    def persistent_id(self, obj: object) -> str | None:
        return self._names.get(id(obj))


class _Unpickler(pickle.Unpickler):
    """Loads a result of :func:`_pickled`, and maps the sender's current GPU to this rank's."""

    def __init__(self, data: bytes, own: Mapping[str, object]) -> None:
        file = io.BytesIO(data)
        self._own, self._senders_gpu = own, pickle.load(file)
        super().__init__(file)

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("torch.storage", "_load_from_bytes") and self._senders_gpu is not None:
            return self._load_storage
        return super().find_class(module, name)

    def _load_storage(self, data: bytes) -> Any:
        places = {self._senders_gpu: "cuda"} if torch.cuda.is_available() else "cpu"
        return torch.load(io.BytesIO(data), map_location=places, weights_only=False)

    def persistent_load(self, pid: str) -> object:
        return self._own[pid]


def _pickled(obj: object, own: Mapping[str, object]) -> bytearray:
    """Pickle the name of this rank's current GPU, or None, followed by ``obj``."""
    file = io.BytesIO()
    on_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    pickle.dump(f"cuda:{torch.cuda.current_device()}" if on_gpu else None, file)
    (_Pickler(file, own) if own else cloudpickle.Pickler(file)).dump(obj)
    return bytearray(file.getbuffer())


def broadcast_object(
    obj: Any,
    root_rank: int = 0,
    name: str | None = None,  # noqa: ARG001 - Horovod's signature
    process_set: ProcessSet = global_process_set,
    *,
    own: Mapping[str, object] | None = None,
) -> Any:
    """The object of ``root_rank``, pickled on the way: for jobs whose ranks trust each other, as all here do.

    Every rank must call it. ``own``: objects that each rank has its own of, by names; what refers to one on
    ``root_rank`` refers to that of the same name here. Tensors on the root's current GPU arrive on this
    rank's current GPU, or on the CPU if it has none.
    """
    own = own or {}
    data = _pickled(obj, own) if rank() == root_rank else bytearray()
    length = torch.tensor([len(data)])
    broadcast_(length, root_rank, None, process_set)
    content = torch.frombuffer(data or bytearray(int(length)), dtype=torch.uint8)
    broadcast_(content, root_rank, None, process_set)
    return obj if rank() == root_rank else _Unpickler(content.numpy().tobytes(), own).load()


def allgather_object(
    obj: Any, name: str | None = None, process_set: ProcessSet = global_process_set
) -> list[Any]:
    """Return the objects of all ranks, placed as by :func:`broadcast_object`. Every rank must call it."""
    data = torch.frombuffer(_pickled(obj, {}), dtype=torch.uint8)
    lengths = allgather(torch.tensor([len(data)]), None, process_set)
    everything = allgather(data, name, process_set).numpy()
    parts = np.split(everything, lengths.cumsum(0)[:-1].numpy())
    return [_Unpickler(part.tobytes(), {}).load() for part in parts]
