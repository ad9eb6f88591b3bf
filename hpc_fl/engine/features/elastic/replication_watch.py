"""Warns of replicas that cost more than the training's own messages."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from hpc_fl.config.elastic import Elastic
from hpc_fl.core.telemetry.events import Notice
from hpc_fl.core.telemetry.ledger import RECOVERY, REPLICATION
from hpc_fl.core.telemetry.units import format_bytes


class ReplicationWatch:
    """Warns once if the commits of an elastic run send more than its exchanges, unless it has regrouped."""

    def __init__(self, elastic: Elastic | None = None, *, regrouped: bool = False) -> None:
        self._rounds = self._replicated = self._exchanged = 0
        self._has_warned = regrouped
        elastic = elastic or Elastic()
        self._advice = ""
        if elastic.replicas > 1:
            self._advice += "lower elastic.replicas, or "
        if elastic.residuals != "drop":
            self._advice += "set elastic.residuals=drop, or "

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
                f"exchange only {format_bytes(self._exchanged)}. On a slow link, {self._advice}"
                "rely on checkpoints instead of --elastic."
            )
