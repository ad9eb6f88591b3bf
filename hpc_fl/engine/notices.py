"""Notices about a round that was replayed, excluded parties, changed nothing or was costly to replicate."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import EXCLUSIONS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.events import Notice, PartyLeftOut
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.elastic.replicas import RECOVERY, REPLICATION
from hpc_fl.exchange import ExchangeResult


def gather_causes(transport: Transport, causes: Mapping[int, str]) -> dict[int, str]:
    """Return why each party of any rank was excluded, given this rank's ``causes`` (collective)."""
    texts = allgather_bytes(declare(transport, EXCLUSIONS), json.dumps(list(causes.items())).encode())
    return {party: why for text in texts for party, why in json.loads(text)}


def round_notices(
    rounds_done: int, cohort: Sequence[int], result: ExchangeResult, causes: Mapping[int, str]
) -> Iterator[Notice | PartyLeftOut]:
    """Yield the events about the last round. ``causes`` is the result of :func:`gather_causes`."""
    if result.replayed:
        yield Notice(f"round {rounds_done} {result.replayed}")
    if result.left_out:
        first = min(causes, default=result.left_out[0])
        reason = causes.get(first, "its update, or the sum of its rank's, is not finite")
        yield PartyLeftOut(rounds_done, result.left_out, f"in party {first} {reason}")
    if not result.changes and (cohort or result.refused):
        why = "" if result.left_out else "no party of its cohort has samples, or none came in time"
        why = result.refused or why
        text = f"warning: round {rounds_done} changed nothing, no update counted"
        yield Notice(f"{text}: {why}" if why else text)


class ReplicationWatch:
    """Warns once if the commits of an elastic run send more than its exchanges."""

    def __init__(self) -> None:
        self._rounds = self._replicated = self._exchanged = 0
        self._has_warned = False

    def notices(self, record: Mapping[str, Any]) -> Iterator[Notice]:
        """Count a round's record, and yield the warning when it is due."""
        self._rounds += 1
        # A record counts the commit before it, and a session's first commit sends unchanged state too.
        if self._has_warned or self._rounds == 1 or REPLICATION not in record["bytes_sent"]:
            return
        sent = {kind: sum(by_rank) for kind, by_rank in record["bytes_sent"].items() if kind != RECOVERY}
        self._replicated += sent.pop(REPLICATION)
        self._exchanged += sum(sent.values())
        if self._replicated > self._exchanged:
            self._has_warned = True
            yield Notice(
                f"warning: the replicas of the parties' state took {format_bytes(self._replicated)}, and the "
                f"exchange only {format_bytes(self._exchanged)}. On a slow link, lower elastic.replicas, "
                "keep elastic.residuals=drop, or rely on checkpoints instead of --elastic."
            )
