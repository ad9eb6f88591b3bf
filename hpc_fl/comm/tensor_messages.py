"""Messages of named host tensors between ranks. A JSON header describes them; nothing is unpickled."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.comm.transport import RequestGroup, Transport
from hpc_fl.core.slots import as_bytes
from hpc_fl.errors import WireError

_TAG: Final = 0x5250
_SMALL_BYTES: Final = 64 << 10
"""Tensors up to this size are copied into one message. Each larger one is sent from its own memory."""


@dataclass
class TensorMessage:
    """Contiguous host tensors by name, and any JSON value."""

    tensors: dict[str, Tensor] = field(default_factory=dict)
    note: Any = None


def exchange_tensors(
    transport: Transport, outgoing: Mapping[int, TensorMessage], sources: Iterable[int]
) -> tuple[dict[int, TensorMessage], int]:
    """Send a message to some ranks, and receive one from each of ``sources``.

    Returns:
        The received messages by rank, whose tensors own their memory, and the number of bytes sent.

    Raises:
        WireError: If a header is malformed.
    """
    parts = [(part, dest) for dest, message in outgoing.items() for part in _encode(message)]
    sends = RequestGroup([transport.isend(part, dest, _TAG) for part, dest in parts])
    receive = partial(transport.recv, tag=_TAG, shorter="no")
    received = {source: _receive(partial(receive, source=source), source) for source in sources}
    sends.wait()
    return received, sum(part.nbytes for part, _ in parts)


def broadcast_tensors(transport: Transport, message: TensorMessage) -> tuple[TensorMessage, int]:
    """Return rank 0's message on every rank, and the number of bytes that this rank has sent (collective)."""
    if transport.rank:
        return _receive(transport.broadcast, 0), 0
    parts = _encode(message)
    for part in parts:
        transport.broadcast(part)
    return message, (transport.size - 1) * sum(part.nbytes for part in parts)


def _encode(message: TensorMessage) -> list[NDArray[Any]]:
    """Return the lengths, the header with the small tensors, and each large tensor."""
    tensors = message.tensors
    entries = [
        (name, str(tensor.dtype).removeprefix("torch."), tensor.shape) for name, tensor in tensors.items()
    ]
    header = np.frombuffer(json.dumps([message.note, entries]).encode(), np.uint8)

    arrays = [as_bytes(tensor).numpy() for tensor in tensors.values()]
    head = np.concatenate([header, *(array for array in arrays if array.size <= _SMALL_BYTES)])
    lengths = np.array([header.size, head.size], np.int64)
    return [lengths, head, *(array for array in arrays if array.size > _SMALL_BYTES)]


def _receive(fill: Callable[[NDArray[Any]], object], source: int) -> TensorMessage:
    lengths = np.empty(2, np.int64)  # of the JSON header, and of the header with the small tensors
    fill(lengths)
    head = np.empty(lengths[1], np.uint8)
    offset = int(lengths[0])
    fill(head)

    try:
        note, entries = json.loads(head[:offset].tobytes())
        tensors = {
            str(name): torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
            for name, dtype, shape in entries
        }
    except (ValueError, TypeError, AttributeError, RuntimeError) as error:
        raise WireError(f"rank {source} sent state with a malformed header ({error})") from None

    for tensor in tensors.values():
        data = as_bytes(tensor).numpy()
        if data.size > _SMALL_BYTES:
            fill(data)
        else:
            data[:] = head[offset : offset + data.size]
            offset += data.size
    return TensorMessage(tensors, note)
