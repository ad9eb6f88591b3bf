"""A rank's audit log of the bytes that it sent. No other rank writes it, and resuming never truncates it."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from hpc_fl.errors import HpcFlError


def outside_rounds(path: Path) -> Path:
    """Return the file beside an audit log that holds the set-up, the end and errors."""
    return path.with_stem(f"{path.stem}-outside-rounds")


class Audit:
    """Appends one JSON line per round to the file at ``path``. Every line includes ``facts``.

    ``categories`` are the keys that a round's ``bytes`` can have. The methods raise HpcFlError if a file
    cannot be written.
    """

    def __init__(self, path: Path, facts: Mapping[str, Any], categories: Sequence[str] = ()) -> None:
        self._path = path
        self._facts = dict(facts)
        self._categories = categories

    def add(self, round_: int, sent: Mapping[str, int], extra: Mapping[str, Any]) -> None:
        """Append one round: its bytes by kind (``sent``) and any further entries (``extra``)."""
        self._append(self._path, round_, sent, extra)

    def add_outside_rounds(self, extra: Mapping[str, Any]) -> None:
        """Append a line of round 0 to the file :func:`outside_rounds`, with the keys of a round's line."""
        self._append(outside_rounds(self._path), 0, dict.fromkeys(self._categories, 0), extra)

    def _append(self, path: Path, round_: int, sent: Mapping[str, int], extra: Mapping[str, Any]) -> None:
        line = {"round": round_, "time": time.time(), **self._facts, "bytes": dict(sent), **extra}
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("a", encoding="utf-8") as file:
                file.write(json.dumps(line) + "\n")
        except OSError as error:
            raise HpcFlError(
                f"{path}: cannot be written ({error.strerror}); choose another folder with --run-dir"
            ) from error
