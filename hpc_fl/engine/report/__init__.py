"""HTML reports of finished or running runs, and comparisons between runs."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING

from hpc_fl.core.background import submit
from hpc_fl.errors import HpcFlError

if TYPE_CHECKING:
    from hpc_fl.engine.report.html import Plots

__all__ = ["write_report"]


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


def import_plots() -> Thread:
    """Import matplotlib in a background thread, so that the final report need not wait for it."""

    def load() -> None:
        with suppress(HpcFlError):  # write_report says what is missing
            import_module("hpc_fl.engine.report.html")

    thread = Thread(target=load, name="matplotlib", daemon=True)
    thread.start()
    return thread


class FinalReport:
    """The report at a run's end, of which threads do as much as they can while the run does other work."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._plots: Future[Plots] | None = None
        self._import = import_plots()

    def close(self) -> None:
        """Wait for the import, which would otherwise outlive a run that has failed early."""
        self._import.join()

    @contextmanager
    def drawing(self) -> Iterator[None]:
        """Draw the plots during the block, in which no record may be added."""
        with ThreadPoolExecutor(1, "report") as thread:
            self._plots = submit(thread, self._draw)
            yield

    def _draw(self) -> Plots:
        from hpc_fl.engine.report.folder import read_run
        from hpc_fl.engine.report.html import draw_plots

        return draw_plots(read_run(self._run_dir))

    def write(self) -> None:
        """Write the files, with the errors of :func:`write_report`."""
        from hpc_fl.engine.report.html import write

        write(self._run_dir, None if self._plots is None else self._plots.result())
