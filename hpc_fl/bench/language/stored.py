"""Training runs whose results are stored, so that an interrupted benchmark repeats no finished run.

The sweep caches its runs in ``results/``. Delete that folder after changing the code or torch.
"""

import json
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path
from typing import Any

from hpc_fl.bench.accuracy import Runs
from hpc_fl.config import load_config
from hpc_fl.errors import ConfigError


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
        identity = {"ranks": self.ranks, "config": config.model_dump(mode="json")}
        digest = blake2b(json.dumps(identity, sort_keys=True).encode(), digest_size=8).hexdigest()
        path = self.folder / f"{digest}.json"
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            if not path.exists():
                unfinished = path.with_suffix(".tmp")
                unfinished.write_text(json.dumps(identity))  # Fails before training if it cannot be written.
                unfinished.write_text(json.dumps({**identity, "result": super().run(seed, *settings)}))
                unfinished.replace(path)
            return dict(json.loads(path.read_text())["result"])
        except OSError as error:
            raise ConfigError(f"results: {self.folder}: {error.strerror}; give a writable folder") from error
        except (ValueError, KeyError, TypeError) as error:
            raise ConfigError(f"results: {path} holds no result; delete it to repeat the run") from error
