"""Lets a script in a batch job resume its runs after a requeue, without an argument for that."""

import sys
import threading
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final

from hpc_fl.checkpoint.migrations import FORMAT
from hpc_fl.comm.launch.job_notes import (
    begun_earlier,
    claim_job_folder,
    is_started_by_script,
    job_folder,
    note_begun,
)
from hpc_fl.config import Config, make_config
from hpc_fl.config.data import unset_division
from hpc_fl.config.scopes import leaves
from hpc_fl.config.values import write_yaml
from hpc_fl.engine.resumed_config import changeable_on_resume, config_for_resume
from hpc_fl.engine.rundir import GIVEN, RunDir
from hpc_fl.errors import ConfigError

_CALLS_SO_FAR: Final = Counter[str]()
"""The number of this process's calls without a folder, by each of two digests of their settings."""
_FOLDERS_SO_FAR: Final[list[Path]] = []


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
        ConfigError: If it is unknown which run of an earlier start the call continues.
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
    folder = _run_of_an_earlier_release(job, config) or _folder_of_call(job, config)
    _FOLDERS_SO_FAR.append(folder)
    if not RunDir(folder).holds_run():
        _require_no_abandoned_run(job)
    return folder, True


def _folder_of_call(job: Path, config: Config) -> Path:
    """Return the folder for these settings. The first run of its kind keeps it under more ``rounds``."""
    values = leaves(config.tree())
    kind = _digest({key: value for key, value in values.items() if not changeable_on_resume(key)})
    name = f"run-{kind}-{_digest(values)}"
    _CALLS_SO_FAR[name] += 1
    if _CALLS_SO_FAR[name] > 1:
        name += f"-{_CALLS_SO_FAR[name]}"
        (job / name).mkdir(exist_ok=True)  # The next start must see this call, even if a signal stops it now.
    elif (job / f"{name}-2").exists():
        raise ConfigError(
            f"run_dir: an earlier start of the job in {job} has called train several times with these "
            "settings, so it is unknown which run this call continues. Give each call its own run_dir, such "
            f"as {job / f'{name}-2'} for the second, and resume=True."
        )
    if _CALLS_SO_FAR[kind] or (job / name).exists():
        return job / name
    _CALLS_SO_FAR[kind] += 1
    # A script that was told the job's folder may pass it to another call.
    if "--run-dir" not in sys.argv and claim_job_folder(kind):
        return job
    return job / f"run-{kind}"


def _unclaimed_runs(job: Path) -> list[RunDir]:
    """Return the runs of the job's earlier starts that no call has continued."""
    folders = list(job.glob("run-????????*"))
    if "--run-dir" not in sys.argv:
        folders.append(job)
    runs = (RunDir(folder) for folder in folders if folder not in _FOLDERS_SO_FAR)
    return [run for run in runs if run.holds_run()]


def _run_of_an_earlier_release(job: Path, config: Config) -> Path | None:
    """Return the first such run that these settings continue. A release with other keys had other digests."""
    # An unset key would take any run's value. So spell out all but those that a release or the data decide.
    undecided = {*unset_division(config), *({"limit_lr"} - config.model_fields_set)}
    settings = {key: value for key, value in config.tree().items() if key not in undecided}
    runs = (run for run in _unclaimed_runs(job) if run.versions.exists())
    for run in sorted(runs, key=lambda run: run.versions.stat().st_mtime):
        with suppress(ConfigError):
            if run.facts().get("format") != FORMAT:
                config_for_resume(run, make_config(settings), run.facts()[GIVEN])
                return run.path
    return None


def _require_no_abandoned_run(job: Path) -> None:
    """Raise ConfigError if an earlier start has left a run unfinished that no call has continued."""
    for run in _unclaimed_runs(job):
        if not run.has_completed():
            raise ConfigError(
                f"run_dir: an earlier start of the job has left the run in {run.path} unfinished, but this "
                "call has other settings than its config.yaml. To continue that run, give it the same "
                "settings at every start. For a new run, give the call its own run_dir, or submit a new job."
            )


def _digest(values: Mapping[str, object]) -> str:
    return blake2b(write_yaml(values).encode(), digest_size=4).hexdigest()
