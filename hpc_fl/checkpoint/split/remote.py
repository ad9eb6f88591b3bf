"""Reading the tensors of a party's other ranks, one chunk at a time.

The ranks take turns. The rank whose turn it is broadcasts requests, and the others answer until it ends its
turn. It does so even after an error such as a full disk, so no rank is left waiting.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.checkpoint.lazy import LazyTensor, read_range
from hpc_fl.comm.control import allgather_json, broadcast_bytes
from hpc_fl.comm.transport import Transport
from hpc_fl.core.slots import as_bytes
from hpc_fl.errors import CheckpointError, TransportError

_TAG: Final = 0x434B
_END_OF_TURN: Final = -1


class RemoteTensors:
    """The tensors that the ranks of one party offer each other. Every rank must make the same calls.

    Args:
        party: The ranks that share one model, or None if this rank has all of it.
    """

    def __init__(self, party: Transport | None) -> None:
        self._party = party
        self._offered: list[Tensor] = []
        self._broken: TransportError | None = None

    def offer(self, tensors: Mapping[str, Tensor]) -> dict[str, dict[int, Tensor]]:
        """Offer this rank's tensors, and return those of all ranks by name and rank.

        Only shapes are sent. The other ranks' tensors are lazy, and can be read inside :meth:`turn`.
        """
        if (party := self._party) is None:
            return {name: {0: tensor} for name, tensor in tensors.items()}
        described = [
            (name, index, tensor.shape, str(tensor.dtype).removeprefix("torch."))
            for index, (name, tensor) in enumerate(tensors.items(), len(self._offered))
        ]
        self._offered += tensors.values()

        by_name: dict[str, dict[int, Tensor]] = {}
        for rank, entries in enumerate(allgather_json(party, described)):
            for name, index, shape, type_name in entries:
                dtype = getattr(torch, type_name)
                remote = LazyTensor(shape, dtype, partial(self._fetch, party, rank, index, dtype))
                by_name.setdefault(name, {})[rank] = tensors[name] if rank == party.rank else remote
        return by_name

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Run the body on one rank after another. It may read offered tensors, and may not communicate."""
        if (party := self._party) is None:
            yield
            return
        # The lower ranks have their turns before this rank, and the higher ones after it.
        for reader in range(party.rank):
            self._serve(party, reader)
        try:
            yield
        finally:
            if self._broken is not None:  # the body may have caught it, but recovery needs to see it
                raise self._broken
            # A request is (owner, index, start, stop), and this one names no rank.
            party.broadcast(np.full(4, _END_OF_TURN, np.int64), party.rank)
            for reader in range(party.rank + 1, party.size):
                self._serve(party, reader)

    def _fetch(
        self, party: Transport, owner: int, index: int, dtype: torch.dtype, start: int, stop: int
    ) -> Tensor:
        """Request the elements ``start:stop`` of the tensor that the rank ``owner`` offered as ``index``.

        The owner answers in :meth:`_serve`: first with an error text, which is normally empty, and then with
        the elements.
        """
        values = torch.empty(stop - start, dtype=dtype, device="cpu")
        try:
            party.broadcast(np.array([owner, index, start, stop], np.int64), party.rank)
            if problem := broadcast_bytes(party, None, owner):
                raise CheckpointError(f"rank {owner} of the party cannot read its state: {problem.decode()}")
            party.recv(as_bytes(values).numpy(), owner, _TAG)
        except TransportError as error:
            self._broken = error
            raise
        return values

    def _serve(self, party: Transport, reader: int) -> None:
        """Answer the requests of the rank ``reader`` until it ends its turn."""
        request = np.empty(4, np.int64)
        while True:
            party.broadcast(request, reader)
            owner, index, start, stop = request.tolist()
            if owner == _END_OF_TURN:
                return
            chunk = None
            problem = ""
            if owner == party.rank:
                try:
                    chunk = as_bytes(read_range(self._offered[index], start, stop))
                except Exception as error:  # the reader waits for an answer, and raises the error
                    problem = repr(error)
            broadcast_bytes(party, problem.encode(), owner)
            if chunk is not None:
                party.send(chunk.numpy(), reader, _TAG)
