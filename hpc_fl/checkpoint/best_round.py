"""Compares a run's best checkpoint with its best evaluated round, which may have no checkpoint."""

from pathlib import Path

from hpc_fl.checkpoint import layout
from hpc_fl.checkpoint.files import DamagedError
from hpc_fl.checkpoint.store import read_manifest
from hpc_fl.core.telemetry.jsonl import JsonlFile
from hpc_fl.core.telemetry.totals import Monitored, Score, Totals
from hpc_fl.errors import HpcFlError


def describe_better_round(run_dir: Path) -> str | None:
    """Describe the best evaluated round of a run, if it has a better score than the best checkpoint.

    Returns:
        Both rounds, their scores and advice. None if no round is better, or if the files do not tell.
    """
    root = run_dir / "checkpoints"
    kept_round = layout.best(root)
    if kept_round is None:
        return None
    try:
        monitored = Monitored(*read_manifest(root / layout.folder_name(kept_round)).meta["monitor"])
        best, kept = _best_and_kept(run_dir / "metrics.jsonl", monitored, kept_round)
    except (DamagedError, HpcFlError, OSError, KeyError, TypeError, AttributeError):
        return None  # Early releases stored no monitor, and an export needs no intact records.
    if best is None or kept is None:
        return None

    best_text = f"{best.value:.4f}"
    kept_text = f"{kept.value:.4f}"
    if best_text == kept_text:  # The run prints these scores as equal.
        return None
    scores = (
        f"the best checkpoint, of round {kept.round}, has {monitored.name} {kept_text}, but round "
        f"{best.round} had {best_text}"
    )
    if best.round in layout.rounds(root):
        return f"{scores}. That round was saved outside checkpoint.every: take it with --round {best.round}."
    return (
        f"{scores} and has no checkpoint. To keep the best round of a run, set checkpoint.every to 1, or to "
        "the value of evaluate.every."
    )


def _best_and_kept(metrics: Path, monitored: Monitored, kept_round: int) -> tuple[Score | None, Score | None]:
    """Return the best exact score in a run's records, and the score of ``kept_round``."""
    totals = Totals(monitored=monitored)
    kept = None
    for record in JsonlFile(metrics):
        totals.add(record)
        latest = totals.last.get(monitored.key)
        if latest is not None and latest.round == kept_round:
            kept = latest
    return totals.best.get(monitored.key), kept
