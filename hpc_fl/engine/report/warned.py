"""Reads the warnings that a run has stored, without importing torch or matplotlib."""

from contextlib import suppress
from pathlib import Path
from typing import Final

from hpc_fl.core.telemetry.jsonl import EVENTS_FILE, JsonlFile
from hpc_fl.errors import HpcFlError

_PREFIX: Final = "warning: "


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
