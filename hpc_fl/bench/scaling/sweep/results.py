"""The sweep's CSV file, which keeps the finished points so that an interrupted sweep resumes."""

import csv
import io
import os
import platform
import re
from collections.abc import Mapping
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final, TypeAlias

from hpc_fl.config import Config, dump_config
from hpc_fl.core.outputs import replace_durably
from hpc_fl.core.spreadsheets import escape_formula, unescape_formula
from hpc_fl.core.versions import git_commit
from hpc_fl.errors import ConfigError

Row: TypeAlias = Mapping[str, Any]
"""A point's values by column. Those that are read from the file are text."""
SHOWN: Final = "shown"
"""The column with the start of the last sweep that has shown a row."""


def digest_of(config: Config) -> str:
    """Return a checksum of a configuration, and of the user's modules that it names."""
    text = dump_config(config)
    # The configuration names the user's code as "package.module:function".
    modules = re.findall(r"([\w.]+):[\w.]+", text)
    folders = dict.fromkeys([config.pythonpath or Path(), Path()])
    files = (folder / f"{module.replace('.', '/')}.py" for folder in folders for module in modules)
    sources = b"".join(file.read_bytes() for file in files if file.is_file())
    return blake2b(text.encode() + sources, digest_size=6).hexdigest()


class SweepResults:
    """The sweep's CSV file, with one row of parameters, machine, commit and results per measurement.

    Rows from other machines or commits stay in the file, but :meth:`find` ignores them. Raises
    :class:`ConfigError` if ``path`` holds a different table or cannot be written.
    """

    def __init__(self, path: Path, *, writes: bool = True) -> None:
        self._path = path
        job = os.environ.get("SLURM_JOB_ID")  # A requeued job keeps its id, but seldom its nodes.
        machine = f"Slurm job {job}" if job else platform.node()
        self._here = {"machine": machine, "commit": str(git_commit())}
        self._rows: list[dict[str, str]] = []
        if path.is_dir() or (writes and not os.access(path.parent, os.W_OK)):
            raise ConfigError(f"csv: {path} cannot be written; give a file in a folder that exists")
        if path.exists() and path.stat().st_size:
            with path.open(newline="", encoding="utf-8-sig", errors="replace") as file:
                reader = csv.DictReader(file)
                if not self._here.keys() <= set(reader.fieldnames or ()):
                    raise ConfigError(f"csv: {path} is another table; give a new file")
                self._rows = [{key: unescape_formula(str(row[key] or "")) for key in row} for row in reader]

    def last_sweep(self) -> list[dict[str, str]]:
        """Return the rows that the newest sweep has shown, whatever its machine and commit."""

        def sweep_of(row: Row) -> tuple[str, ...]:
            return tuple(row.get(key) or "" for key in (SHOWN, "machine", "commit"))

        # Earlier releases did not note the time, so their last row decides.
        newest = max(reversed(self._rows), key=lambda row: row.get(SHOWN) or "", default={})
        return [row for row in self._rows if sweep_of(row) == sweep_of(newest)]

    def find(self, asked: Row) -> dict[str, str] | None:
        """Return the newest row from this machine and commit that matches ``asked``, or None."""
        # Views of items compare like sets, so a row matches if it has all of these columns and values.
        key = self._line(asked).items()
        return next((row for row in reversed(self._rows) if key <= row.items()), None)

    def add(self, asked: Row, results: Row) -> None:
        """Add or update the row of the parameters ``asked``, and replace the file atomically."""
        if (row := self.find(asked)) is None:
            row = {}
            self._rows.append(row)
        row.update(self._line(asked, results))

        text = io.StringIO()
        columns = list(dict.fromkeys(key for stored in self._rows for key in stored))
        writer = csv.DictWriter(text, columns)
        writer.writeheader()
        writer.writerows({key: escape_formula(cell) for key, cell in stored.items()} for stored in self._rows)
        try:
            replace_durably(self._path, text.getvalue().encode())
        except OSError as error:
            raise ConfigError(f"csv: {self._path} cannot be written ({error.strerror})") from error

    def add_turn(self, asked: Row, results: Row) -> dict[str, str]:
        """Count one more measurement of a point, and keep and return the row of its fastest."""
        before = self.find(asked) or {"turns": "0", "seconds": "inf"}
        fastest = min(results, before, key=lambda row: float(row["seconds"]))
        row = self._line(asked, {**fastest, "turns": int(before["turns"]) + 1})
        self.add(asked, row)
        return row

    def _line(self, asked: Row, results: Row | None = None) -> dict[str, str]:
        """Return the parameters ``asked``, this machine and commit, and any results, as a row of texts."""
        return {key: str(value) for key, value in {**asked, **self._here, **(results or {})}.items()}
