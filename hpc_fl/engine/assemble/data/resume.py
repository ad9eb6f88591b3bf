"""Reads the preprocessing, parties and train/test split with which a resumed run began."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from hpc_fl.checkpoint.agreement import on_root
from hpc_fl.checkpoint.migrations import FORMAT
from hpc_fl.checkpoint.rejoin import parties_in, parties_of
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.parties import RESUME_STATE
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.section import Custom
from hpc_fl.data.local import Preprocessing
from hpc_fl.engine.addons.data_hooks import data_hooks
from hpc_fl.engine.assemble.data.resume_info import ResumeInfo
from hpc_fl.engine.rundir import ASKS_OWN_CODEC, FROZEN_NORMS, RunDir

_PRIVATE_SPLITS_SINCE: Final = 4
"""The first run format in which differential privacy changes the train/test split."""
_DROPS_INNER_STATE_SINCE: Final = 5
_FILLS_MERGED_CELLS_SINCE: Final = 6
_AVERAGES_ALL_STATISTICS_SINCE: Final = 6
_KEEPS_FLOAT64_SINCE: Final = 7
_MONITORS_OWN_MODELS_SINCE: Final = 7
_SAMPLES_SCORES_SINCE: Final = 7
_FOLLOWS_GRAPH_SINCE: Final = 7
_NAMES_GOSSIP_RULES_SINCE: Final = 8
_SEPARATES_FROZEN_SINCE: Final = 8
_WEIGHS_MICROBATCHES_SINCE: Final = 8
_KEEPS_ADAFACTOR_SINCE: Final = 8
_READS_NUMERIC_ANSWERS_SINCE: Final = 8
_SIZES_GROUPS_SINCE: Final = 8
"""The first format whose runs size a vmap group by the memory of its GPU."""
_MATCHES_NODE_NAMES_SINCE: Final = 8
_STEPS_AHEAD_SINCE: Final = {1: 9, 2: 10}
"""By ``exchange.levels``."""
_SEPARATES_WINDOWS_SINCE: Final = 9
_LONG_SHIFT_SINCE: Final = 11
_EXACT_TENSORS_SINCE: Final = 11
_BOUNDS_DILOCO_SINCE: Final = 12
_STEPS_EXACT_PLAINLY_SINCE: Final = 12
_ENCODES_ALL_SIGNS_SINCE: Final = 12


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
    if config.data.local:
        data_hooks().require_same_reading(first, own, config)

    def kept() -> list[Any]:
        parties: tuple[list[str], int] = [], 0
        if allows_absent_sites(config):
            parties = parties_of(meta) if meta else parties_in(first.checkpoints)
        began = first.config.exists()
        since = first.facts().get("format", 3) if began else FORMAT
        recipe = first.recipe.read_text() if first.recipe.exists() else ""
        trains_all_norms = began and not first.facts().get(FROZEN_NORMS)
        asks_codec = not began or ASKS_OWN_CODEC in first.facts()
        return [recipe, *parties, since, began, first.predates_model_guard(), trains_all_norms, asks_codec]

    def own_recipe(party: str) -> Preprocessing | None:
        paths = [path for folder in (first, own) if (path := folder.recipe_of(party)).exists()]
        return data_hooks().load_preprocessing(paths[0].read_text()) if paths else None

    stored = on_root(declare(transport, RESUME_STATE), kept)
    recipe, names, classes, since, began, unguarded, trains_all_norms, asks_codec = stored
    uncompensated = isinstance(config.exchange.codec, Custom) and not asks_codec
    shared = data_hooks().load_preprocessing(recipe) if recipe else None
    return ResumeInfo(
        shared,
        own_recipe,
        tuple(names),
        classes,
        legacy_split=since < _PRIVATE_SPLITS_SINCE,
        resumed=began,
        unguarded=unguarded,
        replicates_inner_state=since < _DROPS_INNER_STATE_SINCE,
        blank_merged_cells=since < _FILLS_MERGED_CELLS_SINCE,
        statistics_from_trial=since < _AVERAGES_ALL_STATISTICS_SINCE,
        rounds_float64=since < _KEEPS_FLOAT64_SINCE,
        monitors_mean_model=since < _MONITORS_OWN_MODELS_SINCE,
        trains_all_norms=trains_all_norms,
        scores_all_samples=since < _SAMPLES_SCORES_SINCE,
        earlier_gossip=since < _FOLLOWS_GRAPH_SINCE,
        unnamed_gossip_rules=since < _NAMES_GOSSIP_RULES_SINCE,
        shares_frozen=unguarded or since < _SEPARATES_FROZEN_SINCE,
        weighs_by_size=since < _WEIGHS_MICROBATCHES_SINCE,
        resets_adafactor=since < _KEEPS_ADAFACTOR_SINCE,
        drops_numeric_answers=since < _READS_NUMERIC_ANSWERS_SINCE and config.data.name == "text",
        unnamed_nodes=since < _MATCHES_NODE_NAMES_SINCE,
        fixed_groups=since < _SIZES_GROUPS_SINCE,
        earlier_windows=since < _SEPARATES_WINDOWS_SINCE,
        starts_from_global_model=since < _STEPS_AHEAD_SINCE[config.exchange.levels] or uncompensated,
        uncompensated=uncompensated,
        usual_shift=since < _LONG_SHIFT_SINCE,
        encodes_all=since < _EXACT_TENSORS_SINCE,
        overshoots=since < _BOUNDS_DILOCO_SINCE,
        extrapolates_exact=since < _STEPS_EXACT_PLAINLY_SINCE,
        exact_under_signs=since < _ENCODES_ALL_SIGNS_SINCE,
    )


def allows_absent_sites(config: Config) -> bool:
    """Return whether the run continues without a site that is absent."""
    return config.data.local and (config.cohort.within is not None or config.elastic.enabled)
