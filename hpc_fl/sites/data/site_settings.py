"""Checks that a resumed site reads its tables as it did when the run began."""

from __future__ import annotations

from typing import Final

from hpc_fl.config import Config
from hpc_fl.config.data import Files
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError

_FIXED: Final = ("target", "holdout", "subject", "exclude", "missing", "categorical", "positive", "columns")
"""The keys of ``data: files`` that a site may set itself, and that decide its split, features and labels."""


def require_same_reading(first: RunDir, own: RunDir, config: Config) -> None:
    """Raise ConfigError if this site has changed its own settings for its tables since the run began.

    Args:
        first: Rank 0's run folder, against which rank 0 checks its whole configuration.
        own: This rank's run folder. Nothing is checked if it holds no run, as when a site joins late.
        config: This site's configuration.
    """
    current = config.data
    if not (isinstance(current, Files) and current.local and own.holds_run()):
        return
    original = own.kept_config().data
    # Ranks that share a folder find rank 0's configuration in it.
    if not isinstance(original, Files) or (
        own.path.resolve() == first.path.resolve() and original.train != current.train
    ):
        return
    original_values = original.tree()
    current_values = current.tree()
    if key := next((key for key in _FIXED if original_values[key] != current_values[key]), None):
        raise ConfigError(
            f"data.{key}: got {current_values[key]!r}, but this site began the run in {own.path} with "
            f"{original_values[key]!r}; restore it, or start a new run"
        )
