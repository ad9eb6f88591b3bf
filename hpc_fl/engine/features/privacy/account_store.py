"""Durable copies of the privacy account, so that no crash and no lost file renews a budget.

::

    privacy.json         the account, and the reservation of the round that is running
    privacy-0003.json    calls of rank 3 that no reservation covers; rare
    privacy.WORKER.json  in an elastic run, the last privacy.json that this worker wrote
    releases.txt         the number of rounds that have begun

Each file is written before the calls that it covers. Every folder of a run holds a copy of the account, and
so does every checkpoint.

A suspended worker of an elastic run can wake up and complete a write long after the others have moved on.
Each worker therefore has files that no other one replaces, and its name stands in place of the rank.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, Final, Protocol

from hpc_fl.checkpoint.agreement import on_every
from hpc_fl.comm.transport import Transport
from hpc_fl.core.outputs import replace_durably
from hpc_fl.core.telemetry.jsonl import JsonlFile
from hpc_fl.errors import HpcFlError
from hpc_fl.privacy.account import Account, decode_calls, encode_calls
from hpc_fl.privacy.record import Calls

_DAMAGED: Final = (OSError, ValueError, KeyError, TypeError)


class RunFiles(Protocol):
    """The paths of a ``RunDir`` that hold the account, or show that rounds have run."""

    metrics: Path

    @property
    def privacy(self) -> Path:
        """The account."""

    @property
    def releases(self) -> Path:
        """The number of rounds that have begun."""

    def sent(self, rank: int) -> Path:
        """Return the audit log of a rank."""


@dataclass(frozen=True)
class Stored:
    """The privacy account of a run's earlier sessions, as recovered from its folders.

    Attributes:
        account: The newest intact copy, with the reservations of a crashed round charged. None if there is
            no copy.
        missing_rounds: An upper bound on the rounds that have begun and are not in ``account``.
        intact: Whether ``account`` was read from a privacy.json, and not from a checkpoint.
    """

    account: Account | None
    missing_rounds: int
    intact: bool


@dataclass(frozen=True)
class AccountStore:
    """Writes and reads the account in the folders of a run.

    Args:
        folder: This rank's run folder.
        transport: All ranks of the run.
        keeper: Whether this is the one rank, of those that see ``folder``, that writes the account there.
        worker: This worker's name in an elastic run.
        recovering: Whether the same run has just written the account, so that the logs need not be read.
    """

    folder: RunFiles
    transport: Transport
    keeper: bool
    worker: str | None = None
    recovering: bool = False

    def write(self, account: Account, reserved: Calls) -> None:
        """Store a new version of the account. Every rank must call this, and waits until it is on disk."""
        account.version += 1

        def write() -> None:
            if self.keeper:
                self._write_account(_encode(snapshot_of(account, reserved)))
                # This count is only a fallback, so the round does not wait for the disk a second time.
                self.folder.releases.write_text(str(account.releases))

        on_every(self.transport, write)

    def _write_account(self, data: bytes) -> None:
        path = self.folder.privacy
        if self.worker is None:
            replace_durably(path, data)
            return
        # The worker's own file is the durable copy. privacy.json is then replaced atomically.
        worker_path = path.with_stem(f"privacy.{self.worker}")
        replace_durably(worker_path, data)
        draft = worker_path.with_suffix(".draft")
        draft.write_bytes(data)
        draft.replace(path)

    def write_unreserved(self, account: Account, calls: Calls) -> None:
        """Store the calls of this rank that the stored version of ``account`` does not cover."""
        writer = self.worker or f"{self.transport.rank:04d}"
        content = {"version": account.version, "calls": encode_calls(calls)}
        replace_durably(self.folder.privacy.with_stem(f"privacy-{writer}"), _encode(content))

    def read(self, checkpoint: Mapping[str, Any] | None, checkpoint_round: int) -> Stored:
        """Combine all copies. Every rank must call this, and gets the same result.

        Args:
            checkpoint: The result of :func:`snapshot_of` in the checkpoint that the run resumes from.
            checkpoint_round: The number of rounds before that checkpoint, or 0.
        """
        folders = [folder for folder in on_every(self.transport, self._read_folder) if folder]
        files = [folder["copy"] for folder in folders if folder["copy"]]
        copies = [*files, *([checkpoint] if checkpoint else [])]

        # Find out how many rounds have begun, from the checkpoint, the counts and the logs.
        counted = [folder["releases"] for folder in folders if folder["releases"] is not None]
        begun = max(checkpoint_round, *counted, *(folder["recorded"] for folder in folders))
        if begun and not files and max(counted, default=-1) < begun:
            begun += 1  # A further round may have begun and crashed without a trace.
        if not copies:
            return Stored(None, begun, intact=False)

        # Take the newest copy. Charge its reservation, and the calls that no reservation covered.
        newest = max(copies, key=_age)
        account = Account.from_json(newest["account"])
        account.calls += decode_calls(newest["reserved"])
        for copy in copies:
            account.no_bound(copy["account"]["unbounded"])
        for folder in folders:
            # The others have moved on without knowing the last calls of a site that was lost.
            version = min(known["account"]["version"] for known in (newest, folder["copy"] or newest))
            for entry in folder["unreserved"]:
                if entry["version"] >= version:
                    account.calls += decode_calls(entry["calls"])
                    account.version = max(account.version, entry["version"])
        return Stored(account, max(0, begun - account.releases), intact=bool(files))

    def _read_folder(self) -> dict[str, Any] | None:
        """Return what this rank's folder knows, or None if another rank reads that folder.

        The keys are ``copy`` (the newest intact account), ``unreserved`` (the files of such calls),
        ``releases`` (the count in releases.txt) and ``recorded`` (the highest count in the logs).
        """
        if not self.keeper:
            return None
        folder = self.folder
        releases = None
        recorded = 0
        with suppress(*_DAMAGED):
            releases = int(folder.releases.read_text())
        copies = map(_read, (folder.privacy, *folder.privacy.parent.glob("privacy.*.json")))
        copy = max(filter(None, copies), key=_age, default=None)
        logs = folder.metrics, *folder.sent(0).parent.glob("*.jsonl")
        if not (self.recovering and copy):
            for path in logs:
                with suppress(HpcFlError, *_DAMAGED):
                    counts = (line.get("releases", line["round"]) for line in JsonlFile(path))
                    recorded = max(chain([recorded], counts))

        unreserved = [*filter(None, map(_read, folder.privacy.parent.glob("privacy-*.json")))]
        return {"copy": copy, "unreserved": unreserved, "releases": releases, "recorded": recorded}


def snapshot_of(account: Account, reserved: Calls | None = None) -> dict[str, Any]:
    """Return an account and the calls that are reserved beyond it as JSON values."""
    return {"account": account.to_json(), "reserved": encode_calls(reserved or Counter())}


def _age(copy: Mapping[str, Any]) -> tuple[int, int]:
    """Return a key by which later copies of the account compare as greater."""
    return copy["account"]["releases"], copy["account"]["version"]


def _encode(content: Mapping[str, Any]) -> bytes:
    text = json.dumps(content)
    return f'{{"sha256": "{_digest(text)}", "content": {text}}}\n'.encode()


def _read(path: Path) -> Any:
    """Return the content of a file, or None if the file is missing or damaged."""
    with suppress(*_DAMAGED):
        tree = json.loads(path.read_text())
        if tree["sha256"] == _digest(json.dumps(tree["content"])):
            return tree["content"]
    return None


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
