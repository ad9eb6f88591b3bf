"""The finished runs of ``benchmarks.final_loss``, so that none is trained twice."""

from dataclasses import asdict
from functools import cache
from pathlib import Path
from typing import Any, Final

from benchmarks.final_loss.job import Result, Run
from benchmarks.final_loss.tasks import TASKS
from benchmarks.time_to_loss.store import Store, code_digest, digest_of
from hpc_fl.core.versions import version_of

_TASKS_VERSION: Final = 1
"""Part of every key. Raise it when a change to this benchmark's code alters a loss."""
_COMPRESSING_PACKAGES: Final = ("collectives", "compression", "ddp", "optimizers")
"""A change in these packages invalidates the compressed runs, but not DDP's."""


class StoredRuns:
    """The results in ``folder`` of the runs on ``ranks`` processes, or on as many ``simulated`` ranks.

    Raises:
        HpcFlError: If the folder cannot be created.
    """

    def __init__(self, folder: str, ranks: int, *, simulated: bool = False) -> None:
        shared = {"version": _TASKS_VERSION, "torch": version_of("torch")}
        self._store = Store(Path(folder), {**shared, "ranks": ranks, "simulated": simulated})
        self._store.create()

    def get(self, run: Run) -> Result | None:
        """Return a run's stored result, or None."""
        fields = self._store.get(_key(run))
        return None if fields is None else Result(*fields)

    def put(self, run: Run, result: Result) -> None:
        """Store a run's result."""
        self._store.put(_key(run), result)


def _key(run: Run) -> dict[str, Any]:
    """Return what determines a run's result: its fields, its files' contents and any compressing code."""
    key: dict[str, Any] = asdict(run) | {"sources": [_content_of(source) for source in run.sources]}
    key["lr"] = f"{TASKS[run.task].lr * key.pop('lr_factor'):.6g}"
    if run.saving is None and not run.codec:
        return key | {"nodes": 1}  # DDP's own allreduce knows no nodes.
    return key | {"code": code_digest(_COMPRESSING_PACKAGES)}


@cache
def _content_of(source: str) -> str:
    path = Path(source)
    return digest_of(sorted(filter(Path.is_file, path.iterdir())) if path.is_dir() else [path])
