"""Summaries of each site's audit log, checked against the bytes that rank 0 recorded."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any

from hpc_fl.comm.gate.worker import worker_number
from hpc_fl.comm.launch.liveness import format_ranks
from hpc_fl.core.telemetry.audit import outside_rounds
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError


def read_audit_logs(folders: list[Path]) -> dict[int, list[dict[str, Any]]]:
    """Read the audit logs in these run folders, as lists of records by the file's number, the rounds last.

    Raises:
        ConfigError: If there is no audit log, or one is damaged.
    """
    logs: dict[int, list[dict[str, Any]]] = {}
    for folder in folders:
        files = RunDir(folder).sent(0).parent.glob("*.jsonl")
        for rank in sorted({int(path.stem.partition("-")[0]) for path in files}):
            log = RunDir(folder).sent(rank)
            paths = [path for path in (outside_rounds(log), log) if path.exists()]
            if entries := [entry for path in paths for entry in _read_audit_log(path)]:
                logs[rank] = entries
    if not logs:
        raise ConfigError(
            f"{folders[0]}: no site has an audit log in this folder: telemetry.audit=true writes one, as "
            "does data.local=true"
        )
    return logs


def _read_audit_log(path: Path) -> list[dict[str, Any]]:
    """Read one audit log. Raise :class:`ConfigError` if a line is damaged."""
    entries = []
    for number, line in enumerate(path.read_text().splitlines(), 1):
        try:
            entry = json.loads(line)
            # Reading the two keys raises KeyError if one is missing.
            entries.append({**entry, "bytes": entry["bytes"], "round": entry["round"]})
        except (ValueError, KeyError, TypeError) as error:
            raise ConfigError(f"{path}, line {number}: damaged audit log entry ({error!r})") from error
    return entries


def lines(folders: list[Path]) -> tuple[list[str], bool]:
    """Return a summary of each site, and whether all audit logs agree with rank 0's metrics."""
    logs = read_audit_logs(folders)
    recorded = _recorded_bytes(folders)
    # Without a gate, an elastic run's logs are those of its ranks.
    by_worker = any("worker" in entry for entries in logs.values() for entry in entries)
    sent = {site: rounds for (site, is_worker), rounds in recorded.items() if is_worker == by_worker}
    absent = sorted(sent.keys() - logs.keys())
    agrees = not absent
    absent_names = ", ".join(f"worker{number}" for number in absent) if by_worker else format_ranks(absent)
    texts = [f"{absent_names}: no audit log in these folders"] if absent else []

    missing_noise = next(filter(None, (RunDir(folder).missing_noise() for folder in folders)), None)
    for site, entries in logs.items():
        rounds = [entry for entry in entries if entry["round"]]  # The set-up and the end are round 0.
        last_entries = {entry["round"]: entry for entry in rounds}  # A repeated round counts once.
        mismatched_rounds = [
            round_
            for round_, by_kind in sent.get(site, {}).items()
            if round_ not in last_entries
            or any(last_entries[round_]["bytes"].get(kind, 0) != nbytes for kind, nbytes in by_kind.items())
        ]
        agrees = agrees and not mismatched_rounds

        label = "worker" if by_worker else "rank "
        text = f"{label}{site}, {entries[-1]['host']}, "
        text += _rounds_summary(rounds, with_epsilon=not missing_noise)
        if mismatched_rounds:
            text += f"; differs from rank 0's record in round {mismatched_rounds[0]}"
        text += "".join(f"\n  {row}" for row in _messages_summary(entries))
        texts.append(text)
    if missing_noise:
        texts.append(f"warning: no privacy guarantee: the run began with a release in which {missing_noise}")
    return texts, agrees


def _recorded_bytes(folders: list[Path]) -> dict[tuple[int, bool], dict[int, dict[str, int]]]:
    """Return the bytes that the run's metrics record, as ``result[number, is_worker][round][kind]``.

    Each sender is listed twice: by its rank, and by its worker's number, which stays the same when an elastic
    run renumbers its ranks. Of several copies of a round's record, that of the longest file counts, because a
    lost site's may be outdated.
    """
    copies = sorted(map(_records, folders), key=len)
    recorded: dict[tuple[int, bool], dict[int, dict[str, int]]] = {}
    record_by_round = {record["round"]: record for records in copies for record in records}
    for round_, record in record_by_round.items():
        members = record.get("members")
        for kind, by_rank in record["bytes_sent"].items():
            for rank, nbytes in enumerate(by_rank):
                worker = worker_number(members[rank]) if members else rank
                for key in ((rank, False), (worker, True)):
                    recorded.setdefault(key, {}).setdefault(round_, {})[kind] = nbytes
    return recorded


def _rounds_summary(rounds: list[dict[str, Any]], *, with_epsilon: bool) -> str:
    if not rounds:
        return "no round was completed"
    total = Counter[str]()
    last = rounds[-1]
    for entry in rounds:
        total.update(entry["bytes"])
    epsilon = last.get("epsilon") if with_epsilon else None
    return (
        f"{last['parties'] or 'no party'}: {len(rounds)} rounds, updates {last['updates']}; "
        + ", ".join(f"{kind} {format_bytes(nbytes)}" for kind, nbytes in total.items() if nbytes)
        + ("" if epsilon is None else f"; epsilon {epsilon:.3g}")
    )


def _messages_summary(entries: list[dict[str, Any]]) -> list[str]:
    """Return a row for each kind and form of message that the gate has admitted, in order of first use."""
    total = Counter[tuple[str, str]]()
    for entry in entries:
        for message in entry.get("messages", ()):
            kind = message["kind"]
            form = message["form"] + (", with noise" if message["noise"] else "")
            total[kind, form] += message["bytes"]

    width = max((len(kind) for kind, _ in total), default=0)
    return [f"{kind:<{width}}  {format_bytes(nbytes):>9}  {form}" for (kind, form), nbytes in total.items()]


def _records(folder: Path) -> list[dict[str, Any]]:
    metrics = RunDir(folder).metrics
    return read_jsonl(metrics) if metrics.exists() else []
