"""Finds each run's best round for ``hpc-fl compare --round best``, and the data that chose that round."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from hpc_fl.checkpoint import layout
from hpc_fl.checkpoint.files import DamagedError
from hpc_fl.checkpoint.model_file import OWN_ON_SHARED_TEST, SHARES_NOTHING
from hpc_fl.checkpoint.store import read_manifest
from hpc_fl.core.telemetry.totals import VALIDATION_SCORES, Monitored, Totals, metric_values
from hpc_fl.engine.report.folder import BestRound, RunRecords
from hpc_fl.engine.report.history import History, Record
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError


def at_best_round(run: RunRecords) -> RunRecords:
    """Return a run whose scores are those of its best round. Its costs stay those of all rounds.

    Raises:
        ConfigError: If the run's files do not tell which round is the best.
    """
    monitored, best_round, meta = _stored_choice(run)
    if best_round is None:
        totals = Totals(monitored=monitored)
        for record in run.records:
            totals.add(record)
        if best_score := totals.best.get(monitored.key):
            best_round = best_score.round
    scored = [record for record in run.records if record["round"] == best_round and "loss" in record]
    if not scored:
        raise ConfigError(
            f"--round best: {run.path} has no best round, because it has recorded no finite "
            f"{monitored.name}. Leave that run out, or use --round last."
        )
    best = BestRound(History(scored), monitored, _validation_keys(run, scored[-1], meta))
    at_best = replace(run, best=best)
    at_best.history = run.history
    return at_best


def _stored_choice(run: RunRecords) -> tuple[Monitored, int | None, Mapping[str, Any]]:
    """Return the monitored score, the round whose model is kept as the best, and a checkpoint's metadata."""
    root = RunDir(run.path).checkpoints
    try:
        kept = layout.best_folder(root)
        manifest = read_manifest(kept or root / layout.folder_name(max(layout.rounds(root))))
        return Monitored(*manifest.meta["monitor"]), manifest.round if kept else None, manifest.meta
    except (DamagedError, OSError, KeyError, ValueError) as error:
        raise ConfigError(
            f"--round best: {root} has no checkpoint that says which score the run has monitored. Put the "
            "run's checkpoints back, or use --round last."
        ) from error


def _validation_keys(run: RunRecords, record: Record, meta: Mapping[str, Any]) -> frozenset[str]:
    """Return the keys of the record's scores that come from ``evaluate.holdout``."""
    config = run.configuration
    if not config.get("evaluate", {}).get("holdout"):
        return frozenset()
    keys = [*record, *metric_values(record)]
    held_out = [key for key in keys if key in VALIDATION_SCORES]
    # Checkpoints up to format 16 lack the entry. Secure aggregation prefers the shared test set.
    if not meta.get(OWN_ON_SHARED_TEST, config.get("exchange", {}).get("secure")):
        held_out += [key for key in keys if key.startswith("own_")]
        if meta.get(SHARES_NOTHING):  # Such a run repeats its own models' scores under the plain names.
            held_out += [key.removeprefix("own_") for key in held_out]
    return frozenset(held_out)
