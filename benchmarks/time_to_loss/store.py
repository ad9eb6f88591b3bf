"""The results folder, with one file for each finished run or timing."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cache
from hashlib import blake2b
from pathlib import Path
from typing import Any

import hpc_fl
from hpc_fl.compression.backends.library import find_library
from hpc_fl.core.outputs import replace_durably
from hpc_fl.errors import ConfigError


def digest_of(files: Iterable[Path]) -> str:
    """Return a digest of the files' contents."""
    digest = blake2b(digest_size=12)
    for file in files:
        digest.update(blake2b(file.read_bytes()).digest())
    return digest.hexdigest()


@cache
def code_digest(packages: tuple[str, ...]) -> str:
    """Return a digest of these packages of hpc_fl, and of the compiled kernels."""
    root = Path(hpc_fl.__file__).parent
    code = [file for name in packages for file in sorted((root / name).rglob("*.py"))]
    return digest_of(filter(None, [*code, find_library()]))


@dataclass(frozen=True)
class Store:
    """JSON results in ``folder``, each named after a digest of ``shared`` and of its own key."""

    folder: Path
    shared: Mapping[str, Any]

    def _path(self, key: Mapping[str, Any]) -> Path:
        text = json.dumps([self.shared, key], sort_keys=True)
        return self.folder / f"{blake2b(text.encode(), digest_size=12).hexdigest()}.json"

    def create(self) -> None:
        """Create the folder, or raise :class:`ConfigError`."""
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            message = f"results: cannot create {self.folder} ({error.strerror}). Choose another folder."
            raise ConfigError(message) from None

    def get(self, key: Mapping[str, Any]) -> Any:
        """Return the stored result, or None. Raise :class:`ConfigError` if its file is damaged."""
        path = self._path(key)
        try:
            return json.loads(path.read_text())["result"]
        except FileNotFoundError:
            return None
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise ConfigError(f"results: cannot read {path} ({error}). Delete it to measure again.") from None

    def put(self, key: Mapping[str, Any], result: object) -> None:
        """Store a result atomically, together with the settings that it depends on."""
        text = json.dumps({"shared": self.shared, "key": key, "result": result})
        try:
            replace_durably(self._path(key), text.encode())
        except OSError as error:
            message = f"results: cannot write to {self.folder} ({error.strerror}). Choose another folder."
            raise ConfigError(message) from None
