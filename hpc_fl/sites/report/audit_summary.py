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
    found: dict[int, list[dict[str, Any]]] = {}
    for folder in folders:
        files = RunDir(folder).sent(0).parent.glob("*.jsonl")
        for rank in sorted({int(path.stem.partition("-")[0]) for path in files}):
            log = RunDir(folder).sent(rank)
            paths = [path for path in (outside_rounds(log), log) if path.exists()]
            if entries := [entry for path in paths for entry in _read_audit_log(path)]:
                found[rank] = entries
    if not found:
        raise ConfigError(
            f"{folders[0]}: no site has an audit log in this folder: telemetry.audit=true writes one, as "
            "does data.local=true"
        )
    return found


def _read_audit_log(path: Path) -> list[dict[str, Any]]:
    """Read one audit log. Raise :class:`ConfigError` if a line is damaged."""
    rounds = []
    for number, line in enumerate(path.read_text().splitlines(), 1):
        try:
            one = json.loads(line)
            rounds.append({**one, "bytes": one["bytes"], "round": one["round"]})
        except (ValueError, KeyError, TypeError) as error:
            raise ConfigError(f"{path}, line {number}: damaged audit log entry ({error!r})") from error
    return rounds


def lines(folders: list[Path]) -> tuple[list[str], bool]:
    """Return a summary of each site, and whether all audit logs agree with rank 0's metrics."""
    logs = read_audit_logs(folders)
    recorded = _recorded_bytes(folders)
    # Without a gate, an elastic run's logs are those of its ranks.
    by_worker = any("worker" in entry for entries in logs.values() for entry in entries)
    sent = {site: rounds for (site, is_worker), rounds in recorded.items() if is_worker == by_worker}
    absent = sorted(sent.keys() - logs.keys())
    agrees = not absent
    named = ", ".join(f"worker{one}" for one in absent) if by_worker else format_ranks(absent)
    texts = [f"{named}: no audit log in these folders"] * bool(absent)
    missing_noise = next(filter(None, (RunDir(folder).missing_noise() for folder in folders)), None)
    for site, entries in logs.items():
        rounds = [entry for entry in entries if entry["round"]]  # The set-up and the end are round 0.
        last = {entry["round"]: entry for entry in rounds}  # a round that was repeated counts once there
        mismatched_rounds = [
            round_
            for round_, by_kind in sent.get(site, {}).items()
            if round_ not in last
            or any(last[round_]["bytes"].get(kind, 0) != nbytes for kind, nbytes in by_kind.items())
        ]
        agrees = agrees and not mismatched_rounds
        texts.append(
            f"{'worker' if by_worker else 'rank '}{site}, {entries[-1]['host']}, "
            + _rounds_summary(rounds, with_epsilon=not missing_noise)
            + (f"; differs from rank 0's record in round {mismatched_rounds[0]}" if mismatched_rounds else "")
            + "".join(f"\n  {row}" for row in _messages_summary(entries))
        )
    if missing_noise:
        texts.append(f"warning: no privacy guarantee: the run began with a release in which {missing_noise}")
    return texts, agrees


def _recorded_bytes(folders: list[Path]) -> dict[tuple[int, bool], dict[int, dict[str, int]]]:
    """Return the recorded bytes by round and kind: of each rank (False), and of each worker's number (True).

    Of several copies of a round's record, that of the longest file counts. A lost site's may be outdated.
    """
    copies = sorted(map(_records, folders), key=len)
    found: dict[tuple[int, bool], dict[int, dict[str, int]]] = {}
    for round_, record in {one["round"]: one for records in copies for one in records}.items():
        members = record.get("members")
        for kind, by_rank in record["bytes_sent"].items():
            for rank, nbytes in enumerate(by_rank):
                for key in ((rank, False), (worker_number(members[rank]) if members else rank, True)):
                    found.setdefault(key, {}).setdefault(round_, {})[kind] = nbytes
    return found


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
    for message in (message for entry in entries for message in entry.get("messages", ())):
        total[message["kind"], message["form"] + (", with noise" if message["noise"] else "")] += message[
            "bytes"
        ]
    width = max((len(kind) for kind, _ in total), default=0)
    return [f"{kind:<{width}}  {format_bytes(nbytes):>9}  {form}" for (kind, form), nbytes in total.items()]


def _records(folder: Path) -> list[dict[str, Any]]:
    metrics = RunDir(folder).metrics
    return read_jsonl(metrics) if metrics.exists() else []
