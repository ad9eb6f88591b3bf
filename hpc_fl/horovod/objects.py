"""Broadcast and allgather of model parameters, optimiser state and pickled Python objects."""

import io
import json
import pickle
from collections.abc import Iterable, Mapping
from typing import Any

import cloudpickle  # type: ignore[import-untyped]  # also pickles lambdas
import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves, tree_map_only

from hpc_fl.core.slots import as_bytes
from hpc_fl.horovod.encoding import Decoder, Encoder
from hpc_fl.horovod.gather import allgather, broadcast_, broadcast_async_
from hpc_fl.horovod.places import rank
from hpc_fl.horovod.world import ProcessSet, engine_of, global_process_set, is_waiting, uses_store, world
from hpc_fl.optimizers.buckets.bucket import give_placeholders


def broadcast_parameters(
    params: Mapping[str, Tensor] | Iterable[Any], root_rank: int, process_set: ProcessSet = global_process_set
) -> None:
    """Overwrite tensors with the root's, in place. Every rank of the set must call this.

    Gossip on these tensors starts again from their new values.

    Args:
        params: ``model.state_dict()``, ``model.named_parameters()`` or ``model.parameters()``. Entries that
            are not tensors are left unchanged.
        root_rank: The sender's rank in the whole job.
        process_set: The ranks that take part.

    Raises:
        ValueError: If ``params`` is not a mapping or an iterable of tensors.
    """
    if not isinstance(params, Mapping | Iterable) or isinstance(params, str | Tensor):
        raise ValueError(f"invalid params of type: {type(params)}")
    if is_waiting():  # The elastic state brings the values.
        return
    pairs = sorted(params.items()) if isinstance(params, Mapping) else list(params)
    # An entry is (name, tensor), or a bare tensor from model.parameters().
    entries = [pair[1] if isinstance(pair, tuple) else pair for pair in pairs]
    tensors = [entry for entry in entries if isinstance(entry, Tensor)]

    in_flight = []
    with torch.no_grad():
        for number, tensor in enumerate(tensors):
            contiguous = tensor.detach().contiguous()
            request = broadcast_async_(contiguous, root_rank, f"of parameter {number}", process_set)
            in_flight.append((tensor, contiguous, request))
        for tensor, contiguous, request in in_flight:
            engine_of(process_set).wait(request)
            if contiguous.data_ptr() != tensor.data_ptr():  # contiguous() has made a copy
                tensor.copy_(contiguous)

    mixers = [mixer for engine in world().engines.values() for mixer in engine.mixers]
    for mixer in mixers:
        if set(mixer.members.ranks) <= set(process_set.ranks or ()):  # All its ranks must restart together.
            mixer.restart_if_among(tensors)


def broadcast_optimizer_state(
    optimizer: Optimizer,
    root_rank: int,
    model: nn.Module | None = None,  # noqa: ARG001 - Horovod's signature
) -> None:
    """Copy the root's optimiser state and options to all ranks. Every rank must call this.

    No previous step is needed. The options and the state's structure are pickled, except on the store backend
    of an elastic job. As in Horovod, dense parameters without a gradient get one of zeros, which a step does
    not mistake for a computed gradient.

    Args:
        optimizer: The optimiser to update.
        root_rank: The sender's rank.
        model: Ignored; accepted for compatibility with Horovod.

    Raises:
        ValueError: If the optimiser is LBFGS.
    """
    if isinstance(optimizer, torch.optim.LBFGS):
        raise ValueError(
            "cannot broadcast torch.optim.LBFGS state: its history differs in shape from rank to rank"
        )
    if is_waiting():  # The elastic state brings the values.
        return

    # Send the structure first, with tensors that have no data, so that the other ranks can allocate them.
    state = optimizer.state_dict() if rank() == root_rank else {"state": {}}
    skeleton = {**state, "state": tree_map_only(Tensor, lambda tensor: tensor.to("meta"), state["state"])}
    root_state = broadcast_state(skeleton, "the optimiser's state_dict()", root_rank)
    if rank() != root_rank:
        zeros = tree_map_only(
            Tensor, lambda tensor: torch.zeros_like(tensor, device="cpu"), root_state["state"]
        )
        optimizer.load_state_dict({**root_state, "state": zeros})

    # Then fill the tensors in place: state_dict() returns the optimiser's own tensors, and no copies.
    broadcast_parameters(tree_leaves(optimizer.state_dict()["state"]), root_rank)
    give_placeholders(optimizer)


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler that writes a name instead of each of the ``local_objects``, which the reader also has."""

    def __init__(self, file: io.BytesIO, local_objects: Mapping[str, object]) -> None:
        super().__init__(file)
        self._names = {id(value): name for name, value in local_objects.items()}

    def persistent_id(self, obj: object) -> str | None:
        return self._names.get(id(obj))


class _Unpickler(pickle.Unpickler):
    """Loads a result of :func:`_pickled`, and maps the sender's current GPU to this rank's."""

    def __init__(self, data: bytes, local_objects: Mapping[str, object]) -> None:
        file = io.BytesIO(data)
        self._local_objects = local_objects
        self._senders_gpu = pickle.load(file)
        super().__init__(file)

    def find_class(self, module: str, name: str) -> Any:
        # A pickled tensor is rebuilt by this function of torch's, which takes no map_location.
        if (module, name) == ("torch.storage", "_load_from_bytes") and self._senders_gpu is not None:
            return self._load_storage
        return super().find_class(module, name)

    def _load_storage(self, data: bytes) -> Any:
        map_location = {self._senders_gpu: "cuda"} if torch.cuda.is_available() else "cpu"
        return torch.load(io.BytesIO(data), map_location=map_location, weights_only=False)

    def persistent_load(self, pid: str) -> object:
        return self._local_objects[pid]


def _pickled(obj: object, local_objects: Mapping[str, object]) -> bytearray:
    """Pickle the name of this rank's current GPU, or None, followed by ``obj``."""
    file = io.BytesIO()
    on_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    pickle.dump(f"cuda:{torch.cuda.current_device()}" if on_gpu else None, file)
    pickler = _Pickler(file, local_objects) if local_objects else cloudpickle.Pickler(file)
    pickler.dump(obj)
    return bytearray(file.getbuffer())


def broadcast_object(
    obj: Any,
    root_rank: int = 0,
    name: str | None = None,  # noqa: ARG001 - Horovod's signature
    process_set: ProcessSet = global_process_set,
    *,
    own: Mapping[str, object] | None = None,
) -> Any:
    """Return the root's Python object on every rank. Every rank of the set must call this.

    The object is pickled, and unpickling can run code, so the ranks must trust each other. Tensors on the
    root's current GPU arrive on this rank's current GPU, or on the CPU if it has none.

    Args:
        obj: The object to send. It is ignored on the other ranks.
        root_rank: The sender's rank in the whole job.
        name: Ignored; accepted for compatibility with Horovod.
        process_set: The ranks that take part.
        own: Named objects that every rank already has. A reference to one on the root becomes a reference to
            the object of that name here.

    Returns:
        ``obj`` itself on the root, and a copy elsewhere.
    """
    own = own or {}
    data = _broadcast_bytes(
        _pickled(obj, own) if rank() == root_rank else bytearray(), root_rank, process_set
    )
    return obj if rank() == root_rank else _Unpickler(bytes(data), own).load()


def _broadcast_bytes(data: bytearray, root_rank: int, process_set: ProcessSet) -> bytearray:
    """Return the root's ``data``, which must not be empty. The other ranks must pass an empty ``data``."""
    length = torch.tensor([len(data)])
    broadcast_(length, root_rank, None, process_set)
    data = data or bytearray(int(length))
    broadcast_(torch.frombuffer(data, dtype=torch.uint8), root_rank, None, process_set)
    return data


def broadcast_state(
    value: Any, where: str, root_rank: int = 0, own: Mapping[str, object] | None = None
) -> Any:
    """Like :func:`broadcast_object`, but without pickle on the store backend. ``where`` names the value."""
    if not uses_store():
        return broadcast_object(value, root_rank, own=own)
    if rank() != root_rank:
        tree = json.loads(_broadcast_bytes(bytearray(), root_rank, global_process_set))
        return Decoder(own or {}, lambda data: broadcast_(data, root_rank)).decode(tree)

    # The root sends the structure as JSON, and then each tensor in the order in which the decoder asks.
    encoder = Encoder(own or {})
    text = json.dumps(encoder.encode(value, where))
    _broadcast_bytes(bytearray(text.encode()), root_rank, global_process_set)
    for tensor in encoder.tensors:
        broadcast_(as_bytes(tensor).cpu(), root_rank)
    return value


def allgather_object(
    obj: Any, name: str | None = None, process_set: ProcessSet = global_process_set
) -> list[Any]:
    """Return all ranks' Python objects in rank order. Every rank of the set must call this.

    The objects are pickled and their tensors are placed as in :func:`broadcast_object`.

    Args:
        obj: This rank's object.
        name: The name that matches the ranks' calls. None matches them by order.
        process_set: The ranks that take part.

    Returns:
        One object per rank.
    """
    data = torch.frombuffer(_pickled(obj, {}), dtype=torch.uint8)
    lengths = allgather(torch.tensor([len(data)]), None, process_set)
    gathered = allgather(data, name, process_set).numpy()
    parts = np.split(gathered, lengths.cumsum(0)[:-1].numpy())
    return [_Unpickler(part.tobytes(), {}).load() for part in parts]
