"""A disk cache of measurements, so that a repeated run makes the same choices and is bitwise identical."""

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from hpc_fl.comm.control import broadcast_bytes
from hpc_fl.comm.transport import Transport
from hpc_fl.core.filesystem import user_folder
from hpc_fl.core.outputs import replace_durably


def max_over_ranks(transport: Transport, seconds: float) -> float:
    """Return the maximum of ``seconds`` over all ranks. Every rank must call this."""
    longest = np.array([seconds])
    transport.allreduce(longest, "max")
    return float(longest[0])


def cache_path(question: str) -> Path | None:
    """Return the cache file ``$XDG_CACHE_HOME/hpc_fl/QUESTION.json`` (by default under ``~/.cache``).

    Only rank 0's file is used. Delete it to measure again, for example after the network has changed. The
    result is None if the user has neither that variable nor a home folder.
    """
    folder = user_folder("XDG_CACHE_HOME", ".cache")
    return None if folder is None else folder / "hpc_fl" / f"{question}.json"


class CachedMeasurement:
    """One entry of rank 0's measurement cache. Every rank must construct it.

    Args:
        transport: The ranks that share the measurement.
        question: The name of the cache file.
        facts: The conditions of the measurement. Rank 0's are hashed into the entry's key.

    Attributes:
        known: The JSON value that an earlier run stored, identical on all ranks, or None.
    """

    def __init__(self, transport: Transport, question: str, facts: Mapping[str, object]) -> None:
        self._transport = transport
        self.path = cache_path(question)
        self._name = hashlib.sha256(json.dumps(facts).encode()).hexdigest()[:32]
        entry: bytes | None = None
        if transport.rank == 0:
            entry = json.dumps(_read(self.path).get(self._name)).encode()
        self.known: Any = json.loads(broadcast_bytes(transport, entry))

    def keep(self, answer: object) -> None:
        """Store a JSON-serialisable result for later runs. Only rank 0 writes, and it ignores I/O errors."""
        if self._transport.rank or self.path is None:
            return
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            entries = {**_read(self.path), self._name: answer}
            replace_durably(self.path, json.dumps(entries).encode(), concurrent=True)
        except OSError:
            return


def _read(path: Path | None) -> dict[str, Any]:
    try:
        loaded = None if path is None else json.loads(path.read_text())
    except OSError, ValueError:
        return {}
    return loaded if isinstance(loaded, dict) else {}
