"""Compares the best round that a run has kept with the best one in its records.

They can differ under differential privacy, after a kill or a failed write, and in runs up to format 14.
"""

from pathlib import Path

from hpc_fl.checkpoint import layout
from hpc_fl.checkpoint.files import DamagedError
from hpc_fl.checkpoint.store import read_manifest
from hpc_fl.core.telemetry.jsonl import JsonlFile
from hpc_fl.core.telemetry.totals import Monitored, Score, Totals
from hpc_fl.errors import HpcFlError


def describe_better_round(run_dir: Path) -> str | None:
    """Describe the best evaluated round of a run, if it has a better score than the kept one.

    Returns:
        Both rounds and their scores. None if no round is better, or if the files do not tell.
    """
    root = run_dir / "checkpoints"
    folder = layout.best_folder(root)
    if folder is None:
        return None
    try:
        manifest = read_manifest(folder)
        monitored = Monitored(*manifest.meta["monitor"])
        best, kept = _best_and_kept(run_dir / "metrics.jsonl", monitored, manifest.round)
    except DamagedError, HpcFlError, OSError, KeyError, TypeError, AttributeError:
        return None  # Early releases stored no monitor, and an export needs no intact records.
    if best is None or kept is None:
        return None

    best_text = f"{best.value:.4f}"
    kept_text = f"{kept.value:.4f}"
    if best_text == kept_text:  # The run prints these scores as equal.
        return None
    scores = (
        f"the best model, of round {kept.round}, has {monitored.name} {kept_text}, but round "
        f"{best.round} had {best_text}"
    )
    if best.round in layout.rounds(root):
        return f"{scores}. Take that round with --round {best.round}."
    return f"{scores} and was not kept."


def _best_and_kept(metrics: Path, monitored: Monitored, kept_round: int) -> tuple[Score | None, Score | None]:
    """Return the best exact score in a run's records, and the score of ``kept_round``."""
    totals = Totals(monitored=monitored)
    kept = None
    for record in JsonlFile(metrics):
        totals.add(record)
        latest = totals.last.get(monitored.key)
        if latest is not None and latest.round == kept_round and totals.competes(monitored.key):
            kept = latest
    return totals.best.get(monitored.key), kept
