"""Telemetry of a run: the byte ledger, the phase timer, events, and the sinks that display or store them."""

from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.core.telemetry.spans import Spans

__all__ = ["Ledger", "Spans", "read_jsonl"]
