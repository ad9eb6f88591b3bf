"""HTML reports of finished or running runs, and comparisons between runs."""

from contextlib import suppress
from importlib import import_module
from pathlib import Path
from threading import Thread
from typing import Final

from hpc_fl.errors import HpcFlError

__all__ = ["write_report"]

SITE_FILE: Final = "site.jsonl"
"""The file with a site's own records."""


def write_report(run_dir: Path) -> Path:
    """Write a run's report.html and curves.png, or a site's own report.html.

    The files go into the run folder, or into the working directory if that folder is read-only. The run may
    still be in progress, but must have finished one round. Call this from one process only.

    Args:
        run_dir: The run folder, or the folder with a site's own records.

    Returns:
        The path of the HTML page.

    Raises:
        HpcFlError: If metrics.jsonl is missing or empty, a file of the run is damaged, matplotlib is not
            installed, or the output cannot be written.

    Example:
        ```python
        page = write_report(Path("runs/digits-20261121-093000"))
        ```
    """
    from hpc_fl.engine.report.html import write  # with matplotlib, which takes half a second

    return write(run_dir)


def import_plots() -> None:
    """Import matplotlib in a background thread, so that the final report need not wait for it."""

    def load() -> None:
        with suppress(HpcFlError):  # write_report says what is missing
            import_module("hpc_fl.engine.report.html")

    Thread(target=load, name="matplotlib", daemon=True).start()
