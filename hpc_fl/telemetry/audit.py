"""A rank's audit log of the bytes that it sent. No other rank writes it, and resuming never truncates it."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any


class Audit:
    """Appends one JSON line per round to the file at ``path``. Every line includes ``facts``."""

    def __init__(self, path: Path, facts: Mapping[str, Any]) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._path, self._facts = path, dict(facts)

    def add(self, round_: int, sent: Mapping[str, int], extra: Mapping[str, Any]) -> None:
        """Append one round: its bytes by kind (``sent``) and any further entries (``extra``)."""
        line = {"round": round_, "time": time.time(), **self._facts, "bytes": dict(sent), **extra}
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(line) + "\n")
