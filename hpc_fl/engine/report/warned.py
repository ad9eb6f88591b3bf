"""Reads a run's stored warnings, and whether it diverged, without importing torch or matplotlib."""

from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Final

from hpc_fl.core.telemetry.jsonl import EVENTS_FILE, JsonlFile
from hpc_fl.errors import HpcFlError

_PREFIX: Final = "warning: "
_DIVERGED: Final = 100
"""The factor by which the loss of a run that has diverged ends above its start."""


def warnings_of(run_dir: Path) -> list[str]:
    """Return a run's warnings in their order, each once and without the prefix "warning: ".

    Excluded updates count as one warning. A run that has not started has none. Of a damaged file, the lines
    before the damage count.
    """
    texts = []
    with suppress(OSError, HpcFlError):
        for event in JsonlFile(run_dir / EVENTS_FILE):
            text = str(event.get("text"))
            if event.get("event") == "Notice" and text.startswith(_PREFIX):
                texts.append(text.removeprefix(_PREFIX))
            elif event.get("event") == "PartyLeftOut":
                texts.append(f"updates were left out of some rounds. {EVENTS_FILE} says which, and why.")
    return list(dict.fromkeys(texts))


def describe_divergence(metrics_file: Path) -> str:
    """Describe how a run's loss has ended far above a positive start, or return "" if it has not.

    The training loss decides if the test loss was not recorded twice. Sites score no initial model.
    """
    start: dict[str, float] = {}
    end: dict[str, float] = {}
    with suppress(OSError, HpcFlError):
        for record in JsonlFile(metrics_file):
            for scores, key in product((record.get("initial_scores") or {}, record), ("loss", "train_loss")):
                if isinstance(loss := scores.get(key), int | float):  # A loss that is not finite is null.
                    (end if key in start else start)[key] = loss
    key, name = ("loss", "test loss") if "loss" in end else ("train_loss", "training loss")
    if key not in end or not 0 < _DIVERGED * start[key] <= end[key]:
        return ""
    return f"the {name} grew from {start[key]:.3g} to {end[key]:.3g}. Lower training.optimizer.lr."
