"""Telemetry of a run: the byte ledger, the phase timer, events, and the sinks that display or store them."""

from hpc_fl.telemetry.jsonl import read_jsonl
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.telemetry.spans import Spans

__all__ = ["Ledger", "Spans", "read_jsonl"]
