"""Reads the preprocessing, parties and train/test split with which a resumed run began."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

from hpc_fl.checkpoint.agreement import on_root
from hpc_fl.checkpoint.identity import StoredTensors, stored_tensors
from hpc_fl.checkpoint.migrations import FORMAT
from hpc_fl.checkpoint.rejoin import parties_in, parties_of
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.parties import RESUME_STATE
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.accept import (
    FIRST_CALL,
    NOISE_WITHOUT_GUARANTEE,
    SHARED_ATTRIBUTES,
    TEST_ROWS_IN_TRAINING,
    TWO_SITES,
    UNDECLARED_MESSAGES,
    UNSHARED_FROZEN,
    UNTRAINED_LAYERS,
)
from hpc_fl.data.local import Preprocessing
from hpc_fl.engine.addons.data_hooks import data_hooks
from hpc_fl.engine.plan.data.resume_info import FROZEN_WRITES, ResumeInfo, flags_of_format
from hpc_fl.engine.rundir import RunDir

_REFUSED_SINCE: Final = {
    FROZEN_WRITES: 8,
    NOISE_WITHOUT_GUARANTEE: 15,
    TEST_ROWS_IN_TRAINING: 15,
    TWO_SITES: 15,
    UNDECLARED_MESSAGES: 15,
    SHARED_ATTRIBUTES: 15,
    FIRST_CALL: 15,
    UNSHARED_FROZEN: 15,
    UNTRAINED_LAYERS: 15,
}
"""The first run format in which each case was refused."""


def read_resume_info(
    first: RunDir,
    rank_folder: RunDir,
    transport: Transport,
    config: Config,
    meta: Mapping[str, Any] | None = None,
    forbidden: Collection[str] = (),
) -> ResumeInfo:
    """Read what the run began with, since tables may have grown. Every rank must call this.

    Args:
        first: Rank 0's run folder.
        rank_folder: This rank's run folder, if it cannot see rank 0's.
        transport: All ranks of the run.
        config: The run's configuration.
        meta: The metadata of a commit that is newer than the checkpoints, if there is one.
        forbidden: The entries of ``accept`` that this rank's policy forbids.
    """
    if config.data.local:
        data_hooks().require_same_reading(first, rank_folder, config)

    def kept() -> list[Any]:
        parties: tuple[list[str], int] = [], 0  # The names of the parties, and the number of classes.
        if allows_absent_sites(config):
            parties = parties_of(meta) if meta else parties_in(first.checkpoints)
        began = first.config.exists()
        recipe = first.recipe.read_text() if first.recipe.exists() else ""
        unguarded = first.predates_model_guard()
        tensors = stored_tensors(first.checkpoints, meta or {})
        return [recipe, *parties, _first_format(first), began, unguarded, tensors]

    def own_recipe(party: str) -> Preprocessing | None:
        for folder in (first, rank_folder):
            path = folder.recipe_of(party)
            if path.exists():
                return data_hooks().load_preprocessing(path.read_text())
        return None

    # Rank 0 reads its folder, and tells the others.
    stored = on_root(declare(transport, RESUME_STATE), kept)
    recipe, names, classes, run_format, began, unguarded, tensors = stored

    # A site goes by its own folder too, so that a lead gains nothing by calling a run old.
    own_format = _first_format(rank_folder) if config.data.local else run_format
    accepted = {entry for entry, since in _REFUSED_SINCE.items() if max(run_format, own_format) < since}

    flags = flags_of_format(run_format)
    if config.data.name != "text":
        flags["drops_numeric_answers"] = False
    return ResumeInfo(
        recipe=data_hooks().load_preprocessing(recipe) if recipe else None,
        own=own_recipe,
        parties=tuple(names),
        classes=classes,
        resumed=began,
        unguarded=unguarded,
        tensors=None if tensors is None else StoredTensors(*tensors),
        accepted=frozenset(accepted.difference(forbidden)),
        **flags,
    )


def _first_format(folder: RunDir) -> int:
    """Return the format in which the run in ``folder`` began, or today's if it has not begun."""
    if not folder.config.exists():
        return FORMAT
    return int(folder.facts().get("format", 3))  # Run folders up to format 3 do not record their format.


def allows_absent_sites(config: Config) -> bool:
    """Return whether the run continues without a site that is absent."""
    return config.data.local and (config.cohort.within is not None or config.elastic.enabled)
