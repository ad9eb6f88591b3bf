"""Lets a script in a batch job resume its runs after a requeue, without an argument for that."""

import itertools
import multiprocessing
import sys
import threading
from pathlib import Path
from typing import Final

from hpc_fl.comm.launch.job_notes import begun_earlier, job_folder, note_begun
from hpc_fl.engine.rundir import RunDir

_CALLS_WITHOUT_FOLDER: Final = itertools.count(1)


def run_in_job(
    run_dir: Path | str | None, *, resume: bool, all_ranks: bool
) -> tuple[Path | str | None, bool]:
    """Return the ``run_dir`` and ``resume`` of a call of ``train``. Outside of a job, they stay as they are.

    The script's first call without a folder gets the job's folder, and later ones get ``run-2``, ``run-3``,
    ... inside it. A run in the script's own folder resumes if an earlier start of the job has begun it.

    Args:
        run_dir: The folder that the script has asked for.
        resume: Whether the script has asked to resume.
        all_ranks: Whether all of the job's ranks make this call together.
    """
    if (job := job_folder()) is None:
        return run_dir, resume
    if run_dir is not None:
        folder = Path(run_dir).resolve()
        if not RunDir(folder).holds_run():
            note_begun(folder)
        return run_dir, resume or begun_earlier(folder)

    # Calls that may run side by side have no order by which the next start could recognise them.
    is_main = threading.current_thread() is threading.main_thread() and not multiprocessing.parent_process()
    if resume or not all_ranks or not is_main:
        return None, resume
    call = next(_CALLS_WITHOUT_FOLDER)
    # A script that was told the job's folder may pass it to another call.
    if call == 1 and "--run-dir" not in sys.argv:
        return job, True
    return job / f"run-{call}", True
