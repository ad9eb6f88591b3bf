"""A site's own log of what it has sent. No other rank writes it, and resuming never truncates it."""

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

    def add(self, round_: int, sent: Mapping[str, int], told: Mapping[str, Any]) -> None:
        """Append a round with its bytes by kind, ``sent``, and the further entries ``told``."""
        line = {"round": round_, "time": time.time(), **self._facts, "bytes": dict(sent), **told}
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(line) + "\n")
