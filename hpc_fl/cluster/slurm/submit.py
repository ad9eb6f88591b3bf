"""Job submission: validate everything, write the job's files, then call sbatch."""

import json
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from hpc_fl.cluster.slurm import commands as slurm
from hpc_fl.cluster.slurm.allocation import AllocationRequest
from hpc_fl.cluster.slurm.defaults import ClusterDefaults
from hpc_fl.cluster.slurm.script import SETTINGS, TRAINING, WRITTEN_BY, Work, render
from hpc_fl.cluster.slurm.submission import Submission, is_task_list
from hpc_fl.config import Config
from hpc_fl.config.compatibility.elastic import require_no_elastic_settings, require_recoverable
from hpc_fl.core.filesystem import create_private
from hpc_fl.core.outputs import FileSet
from hpc_fl.core.own_files import require_own
from hpc_fl.engine.resumed_config import config_for_resume
from hpc_fl.engine.rundir import RunDir, new_folder
from hpc_fl.errors import ConfigError, HpcFlError

_OTHER_FOLDER: Final = "or choose another --run-dir"


def prepare(
    request: AllocationRequest,
    site: ClusterDefaults,
    config: Config,
    run_dir: Path | None,
    work: Work = TRAINING,
    *,
    dry_run: bool = False,
) -> tuple[Submission, str]:
    """Validate a submission and render its script, without writing any file.

    Args:
        request: The resources to request.
        site: The cluster's defaults.
        config: The configuration whose ``name`` and ``runs`` name the job and a new folder.
        run_dir: The submission's folder. By default a new one is created.
        work: What the job runs.
        dry_run: Whether to remove the new folder again, and to tolerate a machine without Slurm.

    Returns:
        The submission and the text of its script.

    Raises:
        ConfigError: If the request does not fit the cluster, or the script would replace the user's file.
    """
    if slurm.installed() or not dry_run:
        request.check(slurm.cluster())

    created = []
    if (folder := run_dir) is None:
        created = _absent_folders(config.runs)
        folder = new_folder(config).path
        created.append(folder)
    submission = Submission(folder.absolute(), created=tuple(path.absolute() for path in created))
    try:
        require_own(submission.script, _is_job_script, _OTHER_FOLDER)
        require_own(
            submission.id_file, lambda content: all(map(bytes.isdigit, content.split())), _OTHER_FOLDER
        )
        if work.tasks or site.sbatch.get("array"):
            require_own(submission.tasks_file, lambda text: is_task_list(json.loads(text)), _OTHER_FOLDER)
        script = render(request, site, config.name, submission.folder, work)
        _check_script(script)
    except HpcFlError:
        _remove_empty(created)
        raise
    if dry_run:
        _remove_empty(created)
    return submission, script


def check_configs(
    configs: Sequence[Config], request: AllocationRequest, site: ClusterDefaults, spares: int
) -> None:
    """Raise ConfigError if a run does not fit the job's ranks, before the job waits in the queue."""
    _check_elastic(configs, request, site, spares)
    for config in configs:
        _check_parties(request, config, spares)


def _is_job_script(content: bytes) -> bool:
    return WRITTEN_BY.encode() in content


def _is_settings(content: bytes) -> bool:
    """Return whether these are settings as a job gets them, with keys that no user writes out together."""
    return all(f"\n{key}:".encode() in content for key in ("runs", "trace", "telemetry", "checkpoint"))


def _absent_folders(folder: Path) -> list[Path]:
    """Return the folder and those above it, as far as they do not exist."""
    return [path for path in (folder, *folder.parents) if not path.exists()]


def _remove_empty(created: Iterable[Path]) -> None:
    """Remove those of the folders that this command has created which are empty, the innermost first."""
    for folder in sorted(created, reverse=True):
        with suppress(OSError):  # not empty
            folder.rmdir()


def submit_job(
    submission: Submission,
    script: str,
    settings: Mapping[str, str],
    indices: Sequence[range] = (),
    *,
    private: bool = False,
) -> str:
    """Write the script and the settings, submit the job with sbatch, and return its job id.

    Args:
        submission: The job's folder.
        script: The text of the batch script.
        settings: The text of each run's settings by its folder's name, in the order of the array's tasks. A
            single run has the name "" and no subfolder.
        indices: The tasks of a script's array, whose folders are named by their numbers.
        private: Whether only the owner may read the batch script.

    Raises:
        HpcFlError: If the files cannot be written.
        ConfigError: If Slurm rejects the job. The previous files are then restored.
    """
    tasks = {str(task): name for task, name in enumerate(settings) if name}
    earlier_tasks = submission.all_tasks(slurm.jobs()) if tasks or indices else {}
    files = {submission.folder / name / SETTINGS: text for name, text in settings.items()}
    files[submission.script] = script
    previous_contents = {file: file.read_bytes() for file in files if file.exists()}
    created = {*submission.created, *(folder for file in files for folder in _absent_folders(file.parent))}
    contents = {file: text.encode() for file, text in files.items()}
    try:
        _write_job_files(submission.folder, contents, private=submission.script if private else None)
    except OSError as error:
        raise HpcFlError(
            f"{submission.folder}: cannot be written ({error.strerror}); choose another with --run-dir"
        ) from error

    done = slurm.run_slurm_command("sbatch", "--parsable", str(submission.script))
    if done.returncode:
        _write_job_files(
            submission.folder, previous_contents, removed=files.keys() - previous_contents.keys()
        )
        _remove_empty(created)
        reason = slurm.command_message(done)
        if "requeu" in f"{done.stderr}{done.stdout}".lower():  # "requeue" or "requeuing"
            reason += ". Add --sbatch no-requeue, and continue a stopped run with --run-dir RUN --resume."
        raise ConfigError(f"Slurm would not take this job: {reason}")

    number = done.stdout.strip().partition(";")[0]  # a cluster's name may follow
    tasks |= {str(task): str(task) for numbers in indices for task in numbers}
    if tasks:
        submission.record_tasks(earlier_tasks | {number: tasks})
    with submission.id_file.open("a") as ids:
        ids.write(f"{number}\n")
    return number


def _write_job_files(
    folder: Path, contents: Mapping[Path, bytes], removed: Iterable[Path] = (), private: Path | None = None
) -> None:
    """Replace a job's script and settings all at once, with ``private`` for its owner. Raises OSError."""
    with FileSet(folder, "job").replacing([str(file.relative_to(folder)) for file in removed]) as draft:
        for file, content in contents.items():
            written = draft / file.relative_to(folder)
            written.parent.mkdir(exist_ok=True)
            if file == private or (file.exists() and not file.stat().st_mode & 0o077):
                create_private(written).close()
            written.write_bytes(content)
        if private is not None and private.exists() and private.stat().st_mode & 0o077:
            try:
                private.chmod(0o600)  # A replaced file passes on its permissions.
            except PermissionError:  # It is another user's, or the mount has fixed modes.
                private.unlink()


def require_no_job(folder: Path) -> None:
    """Raise ConfigError if an active job uses the folder, also as one run of a sweep."""
    jobs = slurm.jobs() if slurm.installed() else {}
    folder = folder.absolute()
    if writers := Submission(folder).writers(jobs):
        raise in_use(folder, writers[0])
    if task := Submission(folder.parent).task_writers(jobs).get(folder.name):
        raise in_use(folder, task)


def in_use(folder: Path, job: slurm.SlurmJob) -> ConfigError:
    """Build the error for a folder that an active job uses."""
    return ConfigError(
        f"--run-dir: {folder} is in use by job {job.number} ({job.state}): wait for its end, "
        f"or end it with hpc-fl cancel {job.number}, or choose another folder"
    )


def _check_elastic(
    configs: Sequence[Config], request: AllocationRequest, site: ClusterDefaults, spares: int
) -> None:
    """Raise ConfigError if the runs cannot be elastic as they ask, before the job waits in the queue."""
    elastic = [config for config in configs if config.elastic.enabled]
    if not elastic:
        for config in configs:
            require_no_elastic_settings(config)
        if spares:
            raise ConfigError("--spares: needs --elastic; add that, or remove this option")
        return
    if len(elastic) < len(configs):
        raise ConfigError("elastic.enabled: the runs of a sweep share one script; submit two sweeps")
    if len(site.python.split()) > 1:
        raise ConfigError(
            f"python: got {site.python!r}, but an elastic job starts the interpreter itself with srun, "
            "outside any container; give the path of a Python in slurm.yaml, or remove --elastic"
        )
    for config in configs:
        require_recoverable(config, ulfm=False)
        if request.ranks - spares < config.elastic.min_ranks:
            raise ConfigError(
                f"--spares, elastic.min_ranks: {spares} + {config.elastic.min_ranks} workers do not fit into "
                f"{request}; ask for more with --nodes and --ntasks-per-node"
            )


def _check_parties(request: AllocationRequest, config: Config, spares: int) -> None:
    """Raise ConfigError if the ranks cannot be divided into parties, before the job waits in the queue."""
    size = config.parallel.party_ranks
    if (request.ranks - spares) % size:
        raise ConfigError(
            f"parallel.party_ranks: {request} cannot be divided into parties of {size}: ask for a "
            f"multiple of {size} with --nodes and --ntasks-per-node"
            + (", besides the spares" if spares else "")
        )


def check_run(folder: RunDir, config: Config, resume: bool) -> None:
    """Raise ConfigError unless a new run may use the folder, or its run may be resumed with `config`."""
    require_own(folder.path / SETTINGS, _is_settings, _OTHER_FOLDER)
    if not (resume and folder.holds_run()):
        folder.require_unused(config)
        return
    config_for_resume(folder, config)
    from hpc_fl.checkpoint.lock import locked  # imports torch

    with locked(folder.path):  # raises where a job is writing it
        pass


def warn_if_unschedulable(script: str) -> None:
    """Run ``sbatch --test-only`` and warn on stderr if Slurm could not schedule the job now.

    This is only a warning, because sbatch still queues a job that the nodes' current state holds up.
    """
    if not slurm.installed():
        return
    done = slurm.run_slurm_command("sbatch", "--test-only", text=script)
    if done.returncode:
        print(
            f"hpc-fl submit: Slurm could not start this job now: {slurm.command_message(done)}",
            file=sys.stderr,
        )


def _check_script(script: str) -> None:
    """Raise ConfigError if the script has a bash syntax error."""
    syntax_check = subprocess.run(["bash", "-n"], input=script, capture_output=True, text=True, check=False)
    if syntax_check.returncode:
        raise ConfigError(
            f"the site's prolog, launcher or python is not bash: {syntax_check.stderr.splitlines()[0]}"
        )
