"""The last committed round in host memory, from which an elastic run recovers.

::

    prepare   each rank sends the party state that has changed to its buddies
    commit    one allgather, which completes on a rank only if every rank has prepared
    keep      each rank overwrites its copy of the round before

A rank that fails in the allgather keeps both rounds, because another may have overwritten the older one. A
rank's buddies are the ranks that keep replicas of its parties' state.
"""

from __future__ import annotations

import ctypes
import json
import logging
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.checkpoint.lazy import materialize
from hpc_fl.checkpoint.store import Snapshot
from hpc_fl.comm.control import allgather_integers, allgather_json, broadcast_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import COMMITS, SHARED_STATE
from hpc_fl.comm.tensor_messages import TensorMessage, exchange_tensors
from hpc_fl.comm.transport import Transport
from hpc_fl.core.state import PartyStates
from hpc_fl.core.telemetry.ledger import RECOVERY, REPLICATION, Ledger
from hpc_fl.elastic.commit import Choice, Commit, Content, Part, buddies, choose
from hpc_fl.elastic.membership.base import Generation

logger = logging.getLogger(__name__)


_memcmp: Final = ctypes.CDLL(None).memcmp
_memcmp.argtypes = ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t


@dataclass(frozen=True)
class Found:
    """The state that a group has found in its ranks' memory.

    Attributes:
        choice: The commit that can be restored, or None.
        meta: Its metadata.
        newest: The round of the newest commit, even if too much of it is lost. None if there was none.
    """

    choice: Choice | None
    meta: dict[str, Any]
    newest: int | None


class Replicas:
    """This worker's copies of the committed state. They outlive sessions and generations.

    After each change of the group, every rank calls :meth:`locate`, then :meth:`fetch` if a commit was found,
    and then :meth:`commit` at once and after every round.

    Args:
        replicas: The number of other ranks that keep each rank's party state.
        private: Whether party state must not leave its rank. A lost rank's parties are then absent.

    Attributes:
        held: The commits of which this worker has a copy, oldest first.
        ledger: Counts the bytes that are sent.
    """

    def __init__(self, replicas: int = 1, *, private: bool = False) -> None:
        self.held: list[Commit] = []
        self.ledger = Ledger()
        self.private = private
        self._replicas = 0 if private else replicas
        self._epoch = (0, 0)
        self._epoch_id = ""
        self._workers: Sequence[str] = ()
        self._targets: Sequence[int] = ()
        self._sources: Sequence[int] = ()
        self._last: Commit | None = None
        """The last commit since :meth:`locate`, against which changes are found."""

    def locate(self, transport: Transport, generation: Generation | None = None) -> Found:
        """Agree on the newest commit that the ranks can restore. Every rank must call this.

        Args:
            transport: The ranks, which are the first ones of ``generation``.
            generation: The group whose commits follow, if any do.
        """
        transport = declare(transport, COMMITS)
        summaries = [commit.summary() for commit in self.held]
        # Each rank also proposes a random name. Rank 0's becomes the prefix of the new commits' ids.
        held, names = zip(*allgather_json(transport, [summaries, secrets.token_hex(8)]), strict=True)
        if generation is not None:
            self._begin(transport, generation, names[0])

        present = () if generation is None else generation.workers
        choice, newest = choose(held, present, whole=not self.private)
        if choice is None:
            return Found(None, {}, newest)

        root = choice.holders[0]
        local_copy = self._find(choice.id)
        if local_copy is not None:
            logger.debug("restoring round %d", choice.round, extra={"restoring": local_copy})
        text: bytes | None = None
        if local_copy is not None and transport.rank == root:
            text = json.dumps(local_copy.meta).encode()
        meta = json.loads(broadcast_bytes(declare(transport, SHARED_STATE), text, root))
        return Found(choice, meta, newest)

    def _begin(self, transport: Transport, generation: Generation, name: str) -> None:
        """Start a session of commits, and choose the buddies that this rank sends to and receives from."""
        # The epoch is (generation, session within that generation).
        session = self._epoch[1] + 1 if self._epoch[0] == generation.number else 0
        self._epoch = (generation.number, session)
        self._epoch_id = name
        self._last = None
        self._workers = generation.workers[: transport.size]
        plan = buddies(generation.hosts[: transport.size], self._replicas)
        self._targets = plan[transport.rank]
        self._sources = [rank for rank, targets in enumerate(plan) if transport.rank in targets]

    def _find(self, id_: str) -> Commit | None:
        return next((commit for commit in self.held if commit.id == id_), None)

    def fetch(self, transport: Transport, located: Found, party_ids: Sequence[int]) -> Snapshot:
        """Return a copy of the commit that :meth:`locate` has found. Every rank must call this.

        Args:
            transport: The ranks that located it.
            located: Their result, which must have a choice.
            party_ids: The parties that this rank hosts now.
        """
        choice = located.choice
        assert choice is not None
        local_copy = self._find(choice.id)
        if local_copy is not None:  # A round that was only prepared now takes the place of the committed one.
            local_copy.contents = list(choice.contents)

        shared = self._fetch_shared(declare(transport, SHARED_STATE), choice, local_copy)
        if self.private:
            # Party state never leaves its rank. A rank that missed this commit uses its newest earlier one.
            committed = (commit for commit in reversed(self.held) if commit.contents is not None)
            local_copy = local_copy or next(committed, None)
            parts = [] if local_copy is None else [part.tensors for part in local_copy.parts.values()]
            tensors = _cloned(_of_parties(parts, party_ids))
        else:
            tensors = self._fetch_parties(transport, choice, local_copy, party_ids)
        self.held = [] if local_copy is None else [local_copy]

        parties: PartyStates = {}
        for key, tensor in tensors.items():
            party, _, name = key.partition("/")
            parties.setdefault(int(party), {})[name] = tensor
        return Snapshot(choice.round, shared, parties, located.meta, party_ids)

    def _fetch_shared(
        self, transport: Transport, choice: Choice, local_commit: Commit | None
    ) -> dict[str, Tensor]:
        """Return a copy of the shared tensors. The ranks that hold them take turns to serve the others."""
        holders = choice.holders
        lacking = sorted(set(range(transport.size)).difference(choice.holders))
        source_of = {rank: holders[index % len(holders)] for index, rank in enumerate(lacking)}
        if local_commit is None:
            source = source_of[transport.rank]
            return self._exchange(transport, {}, [source], RECOVERY)[source].tensors
        served = [rank for rank, source in source_of.items() if source == transport.rank]
        self._exchange(transport, dict.fromkeys(served, TensorMessage(local_commit.shared)), (), RECOVERY)
        return _cloned(local_commit.shared)

    def _fetch_parties(
        self, transport: Transport, choice: Choice, local_commit: Commit | None, party_ids: Sequence[int]
    ) -> dict[str, Tensor]:
        """Send each party's state from the rank that has it to the rank that hosts it now."""
        rank = transport.rank
        hosted = allgather_json(transport, [int(party) for party in party_ids])
        senders = sorted(set(choice.sources.values()))
        outgoing = {}
        if local_commit is not None and rank in senders:
            parts = [
                local_commit.parts[owner].tensors
                for owner, source in choice.sources.items()
                if source == rank
            ]
            outgoing = {dest: TensorMessage(_of_parties(parts, ids)) for dest, ids in enumerate(hosted)}
        kept = _cloned(outgoing.pop(rank).tensors) if outgoing else {}  # the message to this rank itself

        other_senders = [sender for sender in senders if sender != rank]
        received = self._exchange(transport, outgoing, other_senders, RECOVERY)
        return kept | {
            key: tensor for message in received.values() for key, tensor in message.tensors.items()
        }

    def commit(
        self,
        transport: Transport,
        snapshot: Snapshot,
        droppable: Callable[[str], bool] = lambda _: False,
        flags: Sequence[int] = (),
    ) -> NDArray[np.int64]:
        """Replicate a round's state, and keep it in place of the round before. Every rank must call this.

        Args:
            transport: The ranks that called :meth:`locate`.
            snapshot: The state. Its tensors may be on any device, and must not change during the call.
            droppable: Tells from its name whether a party's tensor gets no replica.
            flags: Integers that are sent along with the commit.

        Returns:
            The ``flags`` of all ranks, with one row for each.
        """
        rank = transport.rank
        transport = declare(transport, COMMITS)

        # Flatten the party state into host tensors named PARTY/NAME.
        states = snapshot.parties.items()
        current = {
            f"{party}/{name}": _on_host(tensor) for party, state in states for name, tensor in state.items()
        }
        replicated = [key for key in current if not droppable(key.partition("/")[2])]
        content = Content.REPLICATED if replicated else Content.NOTHING
        content |= Content.DROPPABLE if len(replicated) < len(current) else Content.NOTHING

        # Prepare. An unchanged tensor is replaced by the last commit's, so it is neither sent nor copied.
        last = self._last
        previous = {} if last is None else last.parts[rank].tensors
        current |= {
            key: previous[key] for key in replicated if key in previous and _same(current[key], previous[key])
        }
        changed = {key: current[key] for key in replicated if current[key] is not previous.get(key)}
        removed = [*previous.keys() - current.keys()]
        parts = self._replicate(transport, TensorMessage(changed, [content, removed]))

        # Under data.local, the other sites need not know what state this one has.
        parts[rank] = Part(current, Content.NOTHING if self.private else content, original=True)
        shared = {name: _on_host(tensor) for name, tensor in snapshot.tensors.items()}
        meta = json.loads(json.dumps(snapshot.meta))
        order = (*self._epoch, snapshot.round)
        commit = Commit(f"{self._epoch_id}-{snapshot.round}", order, self._workers, meta, shared, parts)

        # Commit. If that fails, keep this round beside the last one.
        try:
            table = allgather_integers(transport, parts[rank].content, *flags)
        except Exception:
            commit.shared = _cloned(shared)
            parts[rank].tensors = _cloned(current)
            self.held.append(commit)
            raise
        self.ledger.add(REPLICATION, table[0].nbytes * (transport.size - 1))
        commit.contents = table[:, 0].tolist()

        # Keep the new round in the memory of the last one, which is no valid commit meanwhile.
        self.held = []
        commit.shared = _overwrite({} if last is None else last.shared, shared)
        parts[rank].tensors = _overwrite(previous, current)
        self._last = commit
        self.held = [commit]
        return table[:, 1:]

    def _replicate(self, transport: Transport, changes: TensorMessage) -> dict[int, Part]:
        """Send this rank's changes to its buddies, and return the replicas that this rank keeps."""
        received = self._exchange(
            transport, dict.fromkeys(self._targets, changes), self._sources, REPLICATION
        )

        # A replica is the last one plus the changed tensors, minus the removed ones.
        parts = {}
        for source, message in received.items():
            content, removed = message.note
            tensors = ({} if self._last is None else self._last.parts[source].tensors) | message.tensors
            for key in removed:
                tensors.pop(key, None)
            parts[source] = Part(tensors, content, original=False)
        return parts

    def hand_over(self, transport: Transport, active: int) -> None:
        """Give the party state of the ranks from ``active`` on to earlier ones. Every rank must call this."""
        rank = transport.rank
        if rank >= active:
            tensors = {
                key: tensor
                for index, commit in enumerate(self.held)
                for key, tensor in commit.flat(index).items()
            }
            message = TensorMessage(tensors, [commit.describe() for commit in self.held])
            self._exchange(transport, {rank % active: message}, (), RECOVERY)
            return

        sources = range(rank + active, transport.size, active)
        for message in self._exchange(transport, {}, sources, RECOVERY).values():
            for index, description in enumerate(message.note):
                self.adopt(Commit.from_flat(description, message.tensors, index))

    def adopt(self, commit: Commit) -> None:
        """Add another worker's copy of a commit to those that this worker holds."""
        if (local_copy := self._find(commit.id)) is None:
            self.held.append(commit)
            return
        local_copy.contents = local_copy.contents or commit.contents
        # This worker's own parts take precedence over the other's replicas, but not over its originals.
        originals = {owner: part for owner, part in commit.parts.items() if part.original}
        local_copy.parts = commit.parts | local_copy.parts | originals

    def _exchange(
        self, transport: Transport, outgoing: Mapping[int, TensorMessage], sources: Sequence[int], kind: str
    ) -> dict[int, TensorMessage]:
        received, sent = exchange_tensors(transport, outgoing, sources)
        self.ledger.add(kind, sent)
        return received


def _on_host(tensor: Tensor) -> Tensor:
    """Return a contiguous host tensor, which is ``tensor``'s own memory if possible."""
    return materialize(tensor).detach().cpu().contiguous()


def _same(first: Tensor, second: Tensor) -> bool:
    """Return whether two contiguous host tensors are bitwise identical. It stops at the first difference."""
    alike = first.dtype == second.dtype and first.shape == second.shape
    # memcmp returns 0 for equal bytes. It is not called on empty tensors, which may have no address.
    return alike and not (first.nbytes and _memcmp(first.data_ptr(), second.data_ptr(), first.nbytes))


def _cloned(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: tensor.clone() for name, tensor in tensors.items()}


@torch.no_grad()
def _overwrite(old: Mapping[str, Tensor], new: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a copy of ``new`` that reuses the memory of ``old`` where it fits."""

    def copy(target: Tensor | None, source: Tensor) -> Tensor:
        if target is None or target.dtype != source.dtype or target.shape != source.shape:
            return source.clone()
        return target if target is source else target.copy_(source)

    return {name: copy(old.get(name), tensor) for name, tensor in new.items()}


def _of_parties(parts: Sequence[Mapping[str, Tensor]], party_ids: Sequence[int]) -> dict[str, Tensor]:
    wanted = set(map(str, party_ids))
    return {key: tensor for part in parts for key, tensor in part.items() if key.partition("/")[0] in wanted}
