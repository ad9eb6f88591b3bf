"""One rank's copy of a round's state in memory, and the choice of the commit to recover from.

A round is first "prepared": each rank sends replicas of its parties' state to its buddies, which are a few
other ranks. It is "committed" once a rank knows that all have prepared it. A generation is one fixed group of
workers, and a session is one start of training within it. A commit's id is ``SESSION_NAME-ROUND``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntFlag
from typing import Any, Final, NamedTuple, Self

import numpy as np
from torch import Tensor

from hpc_fl.core.state import flatten_state, substate

UNREPORTED: Final = "unreported recovery"
"""The key, in a commit's metadata, of a recovery that no committed round has recorded yet."""
SENT: Final = "bytes sent"
"""The key, in a commit's metadata, of the bytes that all ranks have sent so far."""


class _CommitCopy(NamedTuple):
    """A rank that holds a commit, and the commit's summary there."""

    rank: int
    summary: Mapping[str, Any]


class Content(IntFlag):
    """The kinds of party state that a rank has."""

    NOTHING = 0
    REPLICATED = 1
    """State without which the round cannot be restored."""
    DROPPABLE = 2
    """State that has no replica, and is dropped with its rank."""


@dataclass
class Part:
    """The party state of one rank.

    Attributes:
        tensors: The tensors, named ``PARTY/NAME``.
        content: What that rank had, of which a replica lacks the droppable state.
        original: Whether this is that rank's own copy.
    """

    tensors: dict[str, Tensor]
    content: int
    original: bool


@dataclass
class Commit:
    """The state of a round, as far as one rank holds it.

    Attributes:
        id: A name that is equal on all ranks, and unique among all runs.
        order: The generation, the session within it, and the round. Later commits compare as greater.
        workers: The name of each rank of the group that made the commit.
        meta: The JSON metadata.
        shared: The tensors that were identical on all ranks.
        parts: This rank's party state and the replicas that it keeps, by the rank that they come from.
        contents: The :class:`Content` of every rank, or None until this rank knows that all have prepared it.
    """

    id: str
    order: tuple[int, int, int]
    workers: Sequence[str]
    meta: dict[str, Any]
    shared: dict[str, Tensor]
    parts: dict[int, Part] = field(default_factory=dict)
    contents: list[int] | None = None

    @property
    def round(self) -> int:
        """The number of completed rounds."""
        return self.order[-1]

    def summary(self) -> dict[str, Any]:
        """Return the JSON description from which :func:`choose` works."""
        parts = [(rank, part.content, part.original) for rank, part in self.parts.items()]
        described = {"id": self.id, "order": self.order, "workers": self.workers, "contents": self.contents}
        return described | {"parts": parts}

    def describe(self) -> dict[str, Any]:
        """Return everything but the tensors as JSON values."""
        return self.summary() | {"meta": self.meta}

    def flat(self, prefix: object) -> dict[str, Tensor]:
        """Return all tensors under unique names that begin with ``prefix``."""
        groups = {"shared": self.shared} | {str(rank): part.tensors for rank, part in self.parts.items()}
        return flatten_state({f"{prefix}.{name}": tensors for name, tensors in groups.items()})

    @classmethod
    def from_flat(cls, description: Mapping[str, Any], tensors: Mapping[str, Tensor], prefix: object) -> Self:
        """Return the commit that :meth:`describe` and :meth:`flat` have taken apart."""
        parts = {
            rank: Part(substate(tensors, f"{prefix}.{rank}"), content, original)
            for rank, content, original in description["parts"]
        }
        generation, session, round_ = description["order"]
        return cls(
            id=description["id"],
            order=(generation, session, round_),
            workers=description["workers"],
            meta=description["meta"],
            shared=substate(tensors, f"{prefix}.shared"),
            parts=parts,
            contents=description["contents"],
        )


@dataclass(frozen=True)
class Choice:
    """The commit from which a group continues.

    Attributes:
        id: The commit's id.
        round: Its number of completed rounds.
        workers: The name of each rank that made the commit.
        contents: The :class:`Content` of each of these.
        holders: The ranks that have its shared state.
        sources: For each rank that made the commit, the present rank that hands out its party state.
        dropped: The workers whose droppable state is lost.
    """

    id: str
    round: int
    workers: Sequence[str]
    contents: Sequence[int]
    holders: Sequence[int]
    sources: Mapping[int, int]
    dropped: Sequence[str]


def choose(
    held: Sequence[Sequence[Mapping[str, Any]]], present: Sequence[str] = (), *, whole: bool
) -> tuple[Choice | None, int | None]:
    """Choose the newest commit that can be restored.

    A round that is only prepared counts if all its surviving ranks have prepared it, because a lost rank may
    have seen it committed. A commit that is older than a committed one never counts.

    Args:
        held: For each rank, the :meth:`Commit.summary` of every commit that it holds.
        present: The name of each rank's worker, if the ranks have names.
        whole: Whether the party state of every rank is needed. Otherwise the shared state is enough.

    Returns:
        The choice, or None. Also the round of the newest committed state, or None if no rank has any.
    """
    # For each commit's id: its copies, which all have the same "order".
    copies: dict[str, list[_CommitCopy]] = {}
    for rank, summaries in enumerate(held):
        for summary in summaries:
            copies.setdefault(summary["id"], []).append(_CommitCopy(rank, summary))

    newest_first = sorted(copies.values(), key=lambda alike: alike[0].summary["order"], reverse=True)
    for commit_copies in newest_first:
        first_summary = commit_copies[0].summary
        # Only a rank that has seen the round committed knows its contents.
        contents = next((copy["contents"] for _, copy in commit_copies if copy["contents"] is not None), None)
        if contents is None and _is_lacking(held, present, first_summary):
            continue
        choice = _assemble(commit_copies, contents, whole=whole)
        # A committed round ends the search, even if too much of it is lost. order[-1] is the round.
        if choice is not None or contents is not None:
            return choice, first_summary["order"][-1]
    return None, None


def _is_lacking(
    held: Sequence[Sequence[Mapping[str, Any]]], present: Sequence[str], commit: Mapping[str, Any]
) -> bool:
    """Return whether a rank of a commit's session has not prepared it, so that nobody has committed it."""
    session = commit["id"].rpartition("-")[0]
    members = {rank for rank, name in enumerate(present) if name in commit["workers"]}
    for rank, summaries in enumerate(held):
        ids = [summary["id"] for summary in summaries]
        took_part = rank in members or any(id_.startswith(f"{session}-") for id_ in ids)
        if took_part and commit["id"] not in ids:
            return True
    return False


def _assemble(copies: Sequence[_CommitCopy], contents: Sequence[int] | None, *, whole: bool) -> Choice | None:
    """Find a source for each part of one commit. Return None if a needed part is missing."""
    first = copies[0].summary
    workers = first["workers"]

    # An offer is (the rank that holds a part, the rank that made it, its content, whether it is original).
    offers = [(rank, *part) for rank, summary in copies for part in summary["parts"]]
    # The last offer of a part wins: an original before a replica, and then the lowest rank.
    best_last = sorted(offers, key=lambda offer: (offer[-1], -offer[0]))
    sources = {owner: rank for rank, owner, _, _ in best_last}
    originals = {owner for _, owner, _, original in offers if original}

    if contents is None:  # The round is only prepared, so its contents are known only from the parts.
        known = {owner: content for _, owner, content, _ in offers}
        if whole and len(known) < len(workers):
            return None
        contents = [known.get(owner, Content.NOTHING) for owner in range(len(workers))]
    if whole and any(
        content & Content.REPLICATED and owner not in sources for owner, content in enumerate(contents)
    ):
        return None

    # Droppable state has no replica, so it is lost with the original.
    lost = [
        owner
        for owner, content in enumerate(contents)
        if content & Content.DROPPABLE and owner not in originals
    ]
    dropped = [workers[owner] for owner in lost] if whole else []
    holders = [rank for rank, _ in copies]
    return Choice(first["id"], first["order"][-1], workers, contents, holders, sources, dropped)


def buddies(hosts: Sequence[str], replicas: int) -> list[list[int]]:
    """Return, for each rank, the ranks that keep its replicas.

    Each replica goes to a host that has no copy yet, if there is one. Among such ranks, it goes to the one
    with the fewest replicas, and then to the next in the ring.
    """
    size = len(hosts)
    host_of = np.unique(list(hosts), return_inverse=True)[1]  # a number for each rank's host
    chosen: list[list[int]] = [[] for _ in hosts]
    load = np.zeros(size, np.int64)
    for _ in range(min(replicas, size - 1)):
        for rank in range(size):
            holders = [rank, *chosen[rank]]
            # (holders, size) -> (size,): whether each rank's host is that of any holder
            has_copy = (host_of == host_of[holders, None]).any(0)
            # The three criteria are the digits of one number in base ``size``.
            cost = (has_copy * size + load) * size + (np.arange(size) - rank) % size
            cost[holders] = np.iinfo(np.int64).max
            buddy = int(cost.argmin())
            chosen[rank].append(buddy)
            load[buddy] += 1
    return chosen
