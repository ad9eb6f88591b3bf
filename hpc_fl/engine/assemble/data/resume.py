"""Reads the preprocessing, parties and train/test split with which a resumed run began."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from hpc_fl.checkpoint.agreement import on_root
from hpc_fl.checkpoint.rejoin import parties_in, parties_of
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.parties import RESUME_STATE
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.data import Preprocessor
from hpc_fl.engine.rundir import RunDir
from hpc_fl.sites.data.site_settings import require_same_reading


@dataclass(frozen=True)
class ResumeInfo:
    """The preprocessing, parties and split with which a resumed run began.

    Attributes:
        recipe: The preprocessing that all sites share, if any.
        own: Returns the preprocessing of the columns that only the named party has, if any.
        parties: The names of the earlier parties. They keep their ids, even if some are absent now.
        classes: The earlier number of classes, or 0.
        legacy_split: The run began before format 4, and keeps that release's reading of cells and its split,
            which was the same with and without differential privacy.
        resumed: The run has read its data before.
        unguarded: The run began in a release that did not keep private rows out of the model.
    """

    recipe: Preprocessor | None = None
    own: Callable[[str], Preprocessor | None] = lambda _: None
    parties: tuple[str, ...] = ()
    classes: int = 0
    legacy_split: bool = False
    resumed: bool = False
    unguarded: bool = False


NEW_RUN: Final = ResumeInfo()
"""The value for a new run."""
_PRIVATE_SPLITS_SINCE: Final = 4
"""The first run format in which differential privacy changes the train/test split."""


def read_resume_info(
    first: RunDir, own: RunDir, transport: Transport, config: Config, meta: Mapping[str, Any] | None = None
) -> ResumeInfo:
    """Read what the run began with, since tables may have grown. Every rank must call this.

    Args:
        first: Rank 0's run folder.
        own: This rank's run folder, if it cannot see rank 0's.
        transport: All ranks of the run.
        config: The run's configuration.
        meta: The metadata of a commit that is newer than the checkpoints, if there is one.
    """
    require_same_reading(first, own, config)

    def kept() -> list[Any]:
        parties: tuple[list[str], int] = [], 0
        if allows_absent_sites(config):
            parties = parties_of(meta) if meta else parties_in(first.checkpoints)
        began = first.config.exists()
        legacy = began and first.facts().get("format", 3) < _PRIVATE_SPLITS_SINCE
        recipe = first.recipe.read_text() if first.recipe.exists() else ""
        return [recipe, *parties, legacy, began, first.predates_model_guard()]

    def own_recipe(party: str) -> Preprocessor | None:
        there = [path for folder in (first, own) if (path := folder.recipe_of(party)).exists()]
        return Preprocessor.loads(there[0].read_text()) if there else None

    recipe, names, classes, legacy, began, unguarded = on_root(declare(transport, RESUME_STATE), kept)
    shared = Preprocessor.loads(recipe) if recipe else None
    return ResumeInfo(shared, own_recipe, tuple(names), classes, legacy, began, unguarded)


def allows_absent_sites(config: Config) -> bool:
    """Return whether the run continues without a site that is absent."""
    return config.data.local and (config.cohort.within is not None or config.elastic.enabled)
