"""What each site has sent, by its own account and by rank 0's record."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any

from hpc_fl.errors import ConfigError
from hpc_fl.launch.liveness import named
from hpc_fl.rundir import RunDir
from hpc_fl.telemetry.jsonl import read_jsonl
from hpc_fl.telemetry.units import format_bytes


def accounts(folders: list[Path]) -> dict[int, list[dict[str, Any]]]:
    """By rank, the lines of the accounts in these run folders. Raises :class:`ConfigError` where there are
    none.
    """
    found = {
        int(path.stem): _account(path)
        for folder in folders
        for path in sorted(RunDir(folder).sent(0).parent.glob("*.jsonl"))
    }
    found = {rank: rounds for rank, rounds in found.items() if rounds}
    if not found:
        raise ConfigError(
            f"{folders[0]}: no site has an account of what it sent there: telemetry.audit=true keeps one, as "
            "does data.local=true"
        )
    return found


def _account(path: Path) -> list[dict[str, Any]]:
    """Raises :class:`ConfigError` for a line that is damaged."""
    rounds = []
    for number, line in enumerate(path.read_text().splitlines(), 1):
        try:
            one = json.loads(line)
            rounds.append({**one, "bytes": one["bytes"], "round": one["round"]})
        except (ValueError, KeyError, TypeError) as error:
            raise ConfigError(
                f"{path}, line {number}: damaged, and no account any more ({error!r})"
            ) from error
    return rounds


def lines(folders: list[Path]) -> tuple[list[str], bool]:
    """Return a summary line for each site, and whether all audit logs agree with rank 0's metrics."""
    records = [record for folder in folders for record in _records(folder)]
    texts, found = list[str](), accounts(folders)
    ranks = max((len(by_rank) for record in records for by_rank in record["bytes_sent"].values()), default=0)
    absent = sorted({*range(ranks)} - found.keys())
    agrees = not absent
    texts += [f"{named(absent)}: no account in these folders"] * bool(absent)
    missing_noise = next(filter(None, (RunDir(folder).missing_noise() for folder in folders)), None)
    for rank, rounds in found.items():
        total = Counter[str]()
        for one in rounds:
            total.update(one["bytes"])
        last = {one["round"]: one for one in rounds}  # a round that was repeated counts once there
        differ = [
            record["round"]
            for record in records
            if any(
                rank < len(by_rank)
                and (
                    record["round"] not in last
                    or by_rank[rank] != last[record["round"]]["bytes"].get(kind, 0)
                )
                for kind, by_rank in record["bytes_sent"].items()
            )
        ]
        agrees = agrees and not differ
        told = None if missing_noise else rounds[-1].get("epsilon")
        texts.append(
            f"rank {rank}, {rounds[-1]['host']}, {rounds[-1]['parties']}: {len(rounds)} rounds, updates "
            f"{rounds[-1]['updates']}; "
            + ", ".join(f"{kind} {format_bytes(nbytes)}" for kind, nbytes in total.items() if nbytes)
            + ("" if told is None else f"; epsilon {told:.3g}")
            + (f"; rank 0's record says otherwise of round {differ[0]}" if differ else "")
        )
    if missing_noise:
        texts.append(f"warning: no privacy guarantee: the run began with a release in which {missing_noise}")
    return texts, agrees


def _records(folder: Path) -> list[dict[str, Any]]:
    metrics = RunDir(folder).metrics
    return read_jsonl(metrics) if metrics.exists() else []
