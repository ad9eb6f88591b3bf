"""The collection of all ranks' saved residuals on rank 0, or of their mean, by torch's collectives."""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import safetensors.torch
import torch

from hpc_fl.collectives.agreement import handshake
from hpc_fl.collectives.residual import RESIDUAL
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.group import GroupTransport
from hpc_fl.comm.transport import wait_until
from hpc_fl.core.state import flatten_state
from hpc_fl.ddp.checkpoint import Checkpoint
from hpc_fl.errors import TransportTimeout

_AT_ONCE: Final = 64 << 20
"""The most bytes that rank 0 receives in one collective. Under NCCL they pass through its GPU."""


def gathered(checkpoint: Checkpoint, transport: GroupTransport, timeout: float) -> Checkpoint:
    """Return the checkpoint with all ranks' residuals on rank 0, and unchanged elsewhere (collective)."""
    parts = flatten_state({str(rank): tensors for rank, tensors in checkpoint.ranks.items()})
    ranks = dict(checkpoint.ranks)
    for message in gather_bytes(transport, safetensors.torch.save(parts) if transport.rank else b"", timeout):
        for key, tensor in safetensors.torch.load(message).items():
            rank, _, name = key.partition(".")
            ranks.setdefault(int(rank), {})[name] = tensor
    return replace(checkpoint, ranks=ranks)


def averaged(checkpoint: Checkpoint, transport: GroupTransport, timeout: float) -> Checkpoint:
    """Return the checkpoint with the mean of all ranks' residuals in place of its own (collective)."""
    _wait_for_all(transport, timeout)
    handshake(transport, {"ddp.compress call": 'state_dict(residuals="mean")', "state": checkpoint.identity})

    shared = dict(checkpoint.shared)
    for number in range(len(checkpoint.buckets)):
        residuals = checkpoint.residuals_of(number)
        # A rank has no residual if it has never sent this bucket, or has loaded a smaller job's state.
        local_length = len(residuals[0]) if residuals else 0
        if n := int(allgather_integers(transport, local_length).max()):
            total = sum(residuals, torch.zeros(n, dtype=torch.float32, device="cpu"))
            transport.allreduce(total)
            shared.setdefault(f"{number}.{RESIDUAL}", total.div_(checkpoint.world_size))
    return replace(checkpoint, shared=shared, ranks={})


def gather_bytes(
    transport: GroupTransport, local_message: bytes | memoryview, timeout: float
) -> Iterator[bytes]:
    """Yield the other ranks' messages on rank 0, and nothing elsewhere. Every rank must iterate over this."""
    _wait_for_all(transport, timeout)
    handshake(transport, {"ddp.compress call": "state_dict(gather=True)"})

    is_root = transport.rank == 0
    size = transport.size
    message = np.frombuffer(b"" if is_root else local_message, np.uint8)
    lengths = allgather_integers(transport, len(message))[:, 0]

    # Gather the messages piece by piece, with an all-to-all in which every rank sends to rank 0 alone.
    piece_bytes = max(1, _AT_ONCE // size)
    messages = [bytearray() for _ in range(size)]
    for start in range(0, lengths.max(), piece_bytes):
        piece = message[start : start + piece_bytes]
        counts = np.clip(lengths - start, 0, piece_bytes) * is_root  # Only rank 0 receives.
        received = np.empty(counts.sum(), np.uint8)
        send_counts = [len(piece)] + [0] * (size - 1)
        transport.alltoallv(piece, send_counts, received, counts.tolist())
        for whole, part in zip(messages, np.split(received, np.cumsum(counts)[:-1]), strict=True):
            whole.extend(part.data)

    # Popping frees each message once it has been used.
    while messages:
        if rank_message := messages.pop(0):
            yield bytes(rank_message)


def _wait_for_all(transport: GroupTransport, timeout: float) -> None:
    """Let rank 0 wait for the others in the group's store, since a collective could not be taken back."""
    store = transport.group.get_group_store()
    keys = {rank: f"{transport.members.name}/gather/{rank}" for rank in range(1, transport.size)}
    if transport.rank > 0:
        store.add(keys[transport.rank], 1)
        return

    def has_arrived(key: str) -> bool:
        return bool(store.add(key, 0))  # Adding 0 reads the counter, and does not block if it is missing.

    for rank, key in keys.items():
        try:
            wait_until(partial(has_arrived, key), timeout, "gather")
        except TransportTimeout:
            raise TransportTimeout(
                f"state_dict(gather=True): rank {rank} did not call it within {timeout} s. Every rank must "
                "call it, so move the call out of `if rank == 0`, or raise the timeout."
            ) from None
    for key in keys.values():  # Reset the counters for the next gather.
        store.add(key, -1)
