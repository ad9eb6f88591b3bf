"""Lets a script in a batch job resume its runs after a requeue, without an argument for that."""

import sys
import threading
from collections import Counter
from hashlib import blake2b
from pathlib import Path
from typing import Final

from hpc_fl.comm.launch.job_notes import (
    begun_earlier,
    claim_job_folder,
    is_started_by_script,
    job_folder,
    note_begun,
)
from hpc_fl.config import Config
from hpc_fl.config.scopes import leaves
from hpc_fl.engine.resumed_config import changeable_on_resume
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError

_CALLS_WITHOUT_FOLDER: Final = Counter[str]()
"""The number of this process's calls so far, by the digest of their settings."""


def run_in_job(
    config: Config, run_dir: Path | str | None, *, resume: bool, all_ranks: bool
) -> tuple[Path | str | None, bool]:
    """Return the ``run_dir`` and ``resume`` of a call of ``train``. Outside of a job, they stay as they are.

    A call without a folder is recognised by its settings. The first gets the job's folder, and others get a
    folder inside it. A run in the script's own folder resumes if an earlier start of the job has begun it.

    Args:
        config: The call's configuration.
        run_dir: The folder that the script has asked for.
        resume: Whether the script has asked to resume.
        all_ranks: Whether all of the job's ranks make this call together.

    Raises:
        ConfigError: If an earlier start has made several calls that this one may repeat.
    """
    if (job := job_folder()) is None:
        return run_dir, resume
    if run_dir is not None:
        folder = Path(run_dir).resolve()
        if not RunDir(folder).holds_run():
            note_begun(folder)
        return run_dir, resume or begun_earlier(folder)

    # Calls that may run side by side have no order by which the next start could recognise them.
    is_main = threading.current_thread() is threading.main_thread() and not is_started_by_script()
    if resume or not all_ranks or not is_main:
        return None, resume
    digest = _digest(config)
    _CALLS_WITHOUT_FOLDER[digest] += 1
    call = _CALLS_WITHOUT_FOLDER[digest]
    if call > 1:
        folder = job / f"run-{digest}-{call}"
        folder.mkdir(exist_ok=True)  # The next start must see this call, even if a signal stops it now.
        return folder, True
    if (job / f"run-{digest}-2").exists():
        raise ConfigError(
            f"run_dir: an earlier start of the job in {job} has called train several times with these "
            "settings, so it is unknown which run this call continues. Give each call its own run_dir, such "
            f"as {job} for the first and {job / f'run-{digest}-2'} for the second, and resume=True."
        )
    # A script that was told the job's folder may pass it to another call.
    if "--run-dir" not in sys.argv and claim_job_folder(digest):
        return job, True
    return job / f"run-{digest}", True


def _digest(config: Config) -> str:
    """Return a checksum of the settings that a resumed run may not change."""
    values = leaves(config.model_dump(mode="json"))
    lasting = {key: value for key, value in values.items() if key == "name" or not changeable_on_resume(key)}
    return blake2b(repr(lasting).encode(), digest_size=4).hexdigest()
