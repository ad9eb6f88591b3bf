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
    if not (isinstance(now := config.data, Files) and now.local and own.holds_run()):
        return
    began = own.kept_config().data
    # Ranks that share a folder find rank 0's configuration in it.
    if not isinstance(began, Files) or (
        own.path.resolve() == first.path.resolve() and began.train != now.train
    ):
        return
    was = began.model_dump(mode="json")
    new = now.model_dump(mode="json")
    if key := next((key for key in _FIXED if was[key] != new[key]), None):
        raise ConfigError(
            f"data.{key}: got {new[key]!r}, but this site began the run in {own.path} with {was[key]!r}; "
            "restore it, or start a new run"
        )
