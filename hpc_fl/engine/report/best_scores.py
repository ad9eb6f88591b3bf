"""Finds each run's best round for ``hpc-fl compare --round best``, and the data that chose that round."""

from dataclasses import replace

from hpc_fl.checkpoint import layout
from hpc_fl.checkpoint.files import DamagedError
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
    monitored, best_round = _stored_choice(run)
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
    best = BestRound(History(scored), monitored, _validation_keys(run, scored[-1]))
    at_best = replace(run, best=best)
    at_best.history = run.history
    return at_best


def _stored_choice(run: RunRecords) -> tuple[Monitored, int | None]:
    """Return the score that the run has monitored, and the round whose model it has kept as the best."""
    root = RunDir(run.path).checkpoints
    try:
        if (kept := layout.best_folder(root)) is not None:
            manifest = read_manifest(kept)
            return Monitored(*manifest.meta["monitor"]), manifest.round
        last = root / layout.folder_name(max(layout.rounds(root)))
        return Monitored(*read_manifest(last).meta["monitor"]), None
    except (DamagedError, OSError, KeyError, ValueError) as error:
        raise ConfigError(
            f"--round best: {root} has no checkpoint that says which score the run has monitored. Put the "
            "run's checkpoints back, or use --round last."
        ) from error


def _validation_keys(run: RunRecords, record: Record) -> frozenset[str]:
    """Return the keys of the record's scores that come from ``evaluate.holdout``."""
    config = run.configuration
    # Under secure aggregation, the own models are scored on the shared test set.
    if not config.get("evaluate", {}).get("holdout") or config.get("exchange", {}).get("secure"):
        return frozenset()
    keys = [*record, *metric_values(record)]
    held_out = [key for key in keys if key in VALIDATION_SCORES or key.startswith("own_")]
    # A run without a global model repeats its own models' scores under the plain names.
    if "own_loss" in record and record["own_loss"] == record["loss"] and "validation_loss" not in record:
        held_out += [key.removeprefix("own_") for key in held_out]
    return frozenset(held_out)
