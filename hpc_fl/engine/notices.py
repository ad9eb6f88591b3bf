"""Notices about a round that was replayed, excluded parties or changed nothing."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence

from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import EXCLUSIONS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.events import Notice, PartyLeftOut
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
