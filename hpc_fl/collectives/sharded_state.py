"""The state of a sharded reduction: the sums of the own shard, their residual, and their checkpoint form.

The owner of a shard acts as its parameter server, so the residual of its sums is named ``server``. With the
option ``servers``, only the last ranks own shards, and those contribute no buffer.
"""

from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.call import CollectiveCall
from hpc_fl.collectives.compressed import Compressed
from hpc_fl.collectives.ownership import ShardOwnership
from hpc_fl.collectives.residual import RESIDUAL, Residual
from hpc_fl.collectives.sharded_path import ShardedCall
from hpc_fl.comm.group import GroupTransport
from hpc_fl.core.multidevice import MultiDeviceTensor, layout_of

SERVER: Final = "server"
PLACE: Final = "place"


@dataclass(eq=False)
class ShardedState(Compressed):
    """The part of :class:`hpc_fl.collectives.Sharded` that persists between calls."""

    servers: int = field(default=0, kw_only=True)

    encodes_own = False
    """Whether an owner also encodes its own pieces. Its sums then have no residual."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._server: Residual | None = None
        if self.feedback and not self.encodes_own:
            self._server = Residual(self.decay, single=self.disposable)
        self._set_residuals_apart()
        self._sums = torch.empty(0, dtype=torch.float32)
        self._shards = ShardOwnership(())
        cut = partial(ShardOwnership.for_codec, self.codec, ranks=self._transport.size, servers=self.servers)
        self._cut = lru_cache(1)(cut)

    def _set_residuals_apart(self) -> None:
        """Keep restored residuals out of the input if the codec tells the two apart."""
        apart = self.codec.adapts_levels and self._transport.size > 1
        for residual in filter(None, (self._residual, self._server)):
            residual.apart = apart

    def _begin_call(self, x: Tensor) -> None:
        """Cut the buffer into shards, and prepare the memory of its residual."""
        self._shards = self._cut(x.numel())
        if self._residual is None:
            return
        own_shard = self._shards.shard(self._transport.rank)
        is_split = isinstance(x, MultiDeviceTensor)
        is_lean = is_split or self.disposable or isinstance(self._transport, GroupTransport)
        if is_lean and not self.encodes_own:
            # The devices of the own shard hold its sums and their residual instead. Every element then costs
            # two floats on its own device, wherever the shard lies.
            self._residual.omit(own_shard)
        self._residual.install(x)
        if not self.encodes_own:
            self._residual.reclaim(own_shard)

    def _sharded_call(self, x: Tensor, call: CollectiveCall) -> ShardedCall:
        """Return what a path needs of this state for one call."""
        return ShardedCall(
            transport=self._transport,
            ledger=self.ledger,
            call=call,
            x=x,
            shards=self._shards,
            residual=self._residual,
            sums_residual=self._server,
            encodes_own=self.encodes_own,
            begin_sums=partial(self._begin_sums, x),
            write=self._write,
        )

    def _allocate_sums(self, x: Tensor) -> Tensor:
        """Return the buffer for the sums of the own shard, on the devices of that shard of ``x``."""
        shard = self._shards.shard(self._transport.rank)
        sums = self._sums
        if self.disposable:  # The sums overwrite the own term, which saves their memory.
            return shard.of(x)
        if isinstance(x, MultiDeviceTensor) or isinstance(sums, MultiDeviceTensor):
            fits = layout_of(sums) == layout_of(shard.of(x))
        else:
            fits = sums.numel() == len(shard) and sums.device == x.device
        if not fits:
            self._sums = torch.empty_like(shard.of(x))
        return self._sums

    def _begin_sums(self, x: Tensor) -> Tensor:
        """Return the memory for the own shard's sums, which their new residual will overwrite."""
        sums = self._allocate_sums(x)
        if self._server is not None:
            self._server.begin(sums, over=True)
            self._server.install(sums)
        return sums

    def _commit_sums(self) -> None:
        """Keep the residual of the encoded sums, and reuse the previous one's memory for the next sums."""
        if self._server is not None:
            self._server.commit()
            if not self.disposable:
                self._sums = self._server.next_buffer()
        elif self._sums.is_cuda:  # Nothing reads the sums again, and training can use their memory.
            self._sums = torch.empty(0, dtype=torch.float32)

    def scale_residuals(self, factor: float) -> None:
        super().scale_residuals(factor)
        if self._server is not None:
            self._server.scale(factor)

    def clear_residuals(self) -> None:
        super().clear_residuals()
        if self._server is not None:
            self._server.clear()

    def savepoint(self) -> Callable[[], None]:
        if self.disposable:
            return self.clear_residuals
        roll_back_residual = super().savepoint()
        server = copy(self._server)
        sums = self._sums

        def roll_back() -> None:
            roll_back_residual()
            self._server = server
            self._sums = sums

        return roll_back

    def state(self) -> dict[str, Tensor]:
        """Return ``residual``, the residual ``server`` of the own sums, and its ``place`` (start, ranks).

        A server rank hosts no party under which its state could be saved, so another rank returns that state.
        """
        state = super().state()
        server = None if self._server is None else self._server.formed()
        if self.servers:
            server = self._hand_over(server, to_servers=False)
        if server is not None:
            start = self._cut(state[RESIDUAL].numel()).start(self._saved_owner)
            state |= {SERVER: server, PLACE: torch.tensor([start, self._transport.size])}
        return state

    @property
    def _saved_owner(self) -> int:
        """The owner whose residual this rank saves in its checkpoints: itself, or a server."""
        if not self.servers:
            return self._transport.rank
        first_server = self._transport.size - self.servers
        return self._transport.rank + first_server

    def _hand_over(self, kept: Tensor | None, *, to_servers: bool) -> Tensor | None:
        """Move the servers' residuals to the ranks that save them, or back. Every rank must call this."""
        transport = self._transport
        first_server = self._transport.size - self.servers
        is_server = transport.rank >= first_server
        # Rank i saves the residual of the i-th server. Any other rank has no partner.
        if not is_server and transport.rank >= self.servers:
            return None
        partner = transport.rank - first_server if is_server else self._saved_owner
        length = np.array([0 if kept is None else len(kept)])

        # A server sends for a checkpoint, and its partner for a restore. The length 0 stands for no residual.
        is_sender = is_server != to_servers
        if is_sender:
            transport.send(length, partner)
            if kept is not None:
                transport.send(kept.cpu(), partner)
            return None

        transport.recv(length, partner)
        received = torch.empty(int(length[0]), dtype=torch.float32)
        if len(received):
            transport.recv(received, partner)
        return received if len(received) else None

    def restore(self, *states: Mapping[str, Tensor]) -> None:
        """Load the :meth:`state` of one or several ranks, from any devices.

        If the number of ranks has changed, the owners' residuals are added to this rank's input residual.
        """
        if self._residual is None or self._server is None:
            super().restore(*states)
            return

        same_shard = len(states) == 1 and self.matches_saved_shard(states[0])
        server = states[0][SERVER] if same_shard else None
        if self.servers:
            server = self._hand_over(server, to_servers=True)
        self._server.restore([] if server is None else [server])

        saved = [state for state in states if RESIDUAL in state]
        self._residual.restore(
            [state[RESIDUAL] if same_shard else whole_residual(state, mean=self.mean) for state in saved]
        )

    def matches_saved_shard(self, state: Mapping[str, Tensor]) -> bool:
        """Return whether ``state`` belongs to the shard whose residual this rank saves."""
        owner = self._saved_owner
        size = self._transport.size
        if owner >= size or SERVER not in state:
            return False
        shards = self._cut(state[RESIDUAL].numel())
        same_place = state[PLACE].tolist() == [shards.start(owner), size]
        return same_place and len(state[SERVER]) == shards.length(owner)


def whole_residual(state: Mapping[str, Tensor], *, mean: bool) -> Tensor:
    """Return all that a rank with this ``state`` has yet to send, in the units of its input, on the host.

    The residual of the shard that the rank sums is in the units of the result, which may be a ``mean``.
    """
    whole = torch.empty(state[RESIDUAL].shape, dtype=torch.float32).copy_(state[RESIDUAL])
    if SERVER in state:
        start, ranks = map(int, state[PLACE].tolist())
        shard = whole[start : start + len(state[SERVER])]
        # A mean with equal weights divides this rank's input by the number of ranks, which alpha undoes.
        shard.add_(torch.empty_like(shard).copy_(state[SERVER]), alpha=ranks if mean else 1)
    return whole
