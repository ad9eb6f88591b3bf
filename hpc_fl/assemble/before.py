"""What a run that goes on has from when it began."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.data import Recipe
from hpc_fl.resilience.agreement import on_root
from hpc_fl.resilience.behind import parties_in
from hpc_fl.rundir import RunDir


@dataclass(frozen=True)
class Before:
    """``recipe``: how features were made of all sites' tables, and ``own`` the same of the columns that only
    the party of that name has; None where nothing is known. ``parties``: the names of those who took part,
    of whom some may be away now; they keep their numbers. ``classes``: that they had, 0 for none.
    ``legacy_split``: the run began in a release that split its data in the same way with and without
    differential privacy, and keeps that split.
    """

    recipe: Recipe | None = None
    own: Callable[[str], Recipe | None] = lambda _: None
    parties: tuple[str, ...] = ()
    classes: int = 0
    legacy_split: bool = False


NOTHING: Final = Before()
"""What a run has that begins."""
_PRIVATE_SPLITS_SINCE: Final = 4
"""The first run format in which differential privacy changes the train/test split."""


def known_before(first: RunDir, own: RunDir, transport: Transport, config: Config) -> Before:
    """From the run's folders: tables may have grown since. ``first``: rank 0's; ``own``: that of this rank,
    where it does not see the first. Every rank must call it.
    """

    def kept() -> list[Any]:
        parties = parties_in(first.checkpoints) if may_be_away(config) else ([], 0)
        legacy = first.config.exists() and first.facts().get("format", 3) < _PRIVATE_SPLITS_SINCE
        return [first.recipe.read_text() if first.recipe.exists() else "", *parties, legacy]

    def own_recipe(party: str) -> Recipe | None:
        there = [path for folder in (first, own) if (path := folder.recipe_of(party)).exists()]
        return Recipe.loads(there[0].read_text()) if there else None

    recipe, names, classes, legacy = on_root(transport, kept)
    return Before(Recipe.loads(recipe) if recipe else None, own_recipe, tuple(names), classes, legacy)


def may_be_away(config: Config) -> bool:
    """Whether the others go on without a site that is not there."""
    return config.data.local and config.cohort.within is not None
