"""Training runs whose results are stored, so that an interrupted benchmark repeats no finished run.

The sweep caches its runs in ``results/``. Delete that folder after changing the code or torch.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.accuracy import Runs
from benchmarks.time_to_loss.store import Store
from hpc_fl.config import load_config


@dataclass(frozen=True)
class StoredRuns(Runs):
    """Runs that keep one JSON file each in ``folder``, named by a hash of the whole configuration."""

    folder: Path

    def run(self, seed: int, *settings: str) -> dict[str, Any]:
        """Return the stored result of this run, after training it if there is none.

        Raises:
            ConfigError: If the configuration is invalid, or the folder or a stored result cannot be used.
            HpcFlError: If the run fails.
        """
        config = load_config(self.config, [f"seed={seed}", f"rounds={self.rounds}", *settings])
        store = Store(self.folder, {"ranks": self.ranks})
        key = config.model_dump(mode="json")
        store.create()
        if store.get(key) is None:
            store.put(key, None)  # Fail before training if the folder cannot be written.
            store.put(key, super().run(seed, *settings))
        return dict(store.get(key))
