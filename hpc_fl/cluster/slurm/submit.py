"""Job submission: validate everything, write the job's files, then call sbatch."""

import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from hpc_fl.cluster.slurm import commands as slurm
from hpc_fl.cluster.slurm.allocation import AllocationRequest
from hpc_fl.cluster.slurm.defaults import ClusterDefaults
from hpc_fl.cluster.slurm.script import SETTINGS, WRITTEN_BY, render
from hpc_fl.cluster.slurm.submission import Submission
from hpc_fl.config import Config
from hpc_fl.config.compatibility.elastic import require_no_elastic_settings, require_recoverable
from hpc_fl.core.outputs import FileSet
from hpc_fl.core.own_files import require_own
from hpc_fl.engine.resumed_config import config_for_resume, settings_for_job
from hpc_fl.engine.rundir import RunDir, new_folder
from hpc_fl.errors import ConfigError, HpcFlError

_OTHER_FOLDER: Final = "or choose another --run-dir"


def prepare(
    runs: Mapping[str, Config],
    request: AllocationRequest,
    site: ClusterDefaults,
    *,
    run_dir: Path | None = None,
    resume: bool = False,
    at_once: int | None = None,
    dry_run: bool = False,
    spares: int = 0,
) -> tuple[Submission, str]:
    """Validate a submission and render its script, without writing any file.

    Args:
        runs: Each run's configuration by folder name. A single run has the name "" and no subfolder.
        request: The resources to request.
        site: The cluster's defaults.
        run_dir: The submission's folder. By default a new one is created.
        resume: Whether the folder may already hold a run.
        at_once: The maximum number of a sweep's runs that execute at the same time.
        dry_run: Whether to remove the new folder again, and to tolerate a machine without Slurm.
        spares: The number of tasks that wait as spares, if the runs are elastic.

    Returns:
        The submission and the text of its script.

    Raises:
        ConfigError: If the request does not fit the cluster or the configuration, or the folder is in use.
    """
    _check_elastic(list(runs.values()), request, site, spares)
    if slurm.installed() or not dry_run:
        request.check(slurm.cluster())

    first_config = next(iter(runs.values()))
    array: str | None = None
    if "" not in runs:  # A sweep is a job array, such as 0-9%4 for ten runs, four at a time.
        array = f"0-{len(runs) - 1}" + (f"%{at_once}" if at_once else "")
    created = []
    if (folder := run_dir) is None:
        created = _absent_folders(first_config.runs)
        folder = new_folder(first_config).path
        created.append(folder)
    submission = Submission(folder.absolute(), created=tuple(path.absolute() for path in created))
    try:
        _check_free(submission)
        require_own(submission.script, _is_job_script, _OTHER_FOLDER)
        require_own(
            submission.id_file, lambda content: all(map(bytes.isdigit, content.split())), _OTHER_FOLDER
        )
        for name, config in runs.items():
            _check_parties(request, config, spares)
            check_run(RunDir(folder / name), config, resume)
        script = render(
            request,
            site,
            first_config.name,
            submission.folder,
            array,
            elastic=first_config.elastic.enabled,
            spares=spares,
        )
        _check_script(script)
    except HpcFlError:
        _remove_empty(created)
        raise
    if dry_run:
        _remove_empty(created)
    return submission, script


def prepare_doctor(
    request: AllocationRequest, site: ClusterDefaults, folder: Path, *, dry_run: bool
) -> tuple[Submission, str]:
    """Like :func:`prepare`, for a job that runs ``hpc-fl doctor --cluster`` and reports into ``folder``."""
    if slurm.installed() or not dry_run:
        request.check(slurm.cluster())
    submission = Submission(folder.absolute())
    if submission.script.exists():
        raise ConfigError(f"--run-dir: {folder} holds another job's script; choose another folder")
    script = render(request, site, "doctor", submission.folder, doctor=True)
    _check_script(script)
    return submission, script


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


def submit_job(submission: Submission, script: str, runs: Mapping[str, Config]) -> str:
    """Write the script and configurations, submit the job with sbatch, and return its job id.

    Raises:
        HpcFlError: If the files cannot be written.
        ConfigError: If Slurm rejects the job. The previous files are then restored.
    """
    files = {}
    for name, config in runs.items():
        run = RunDir(submission.folder / name)
        files[run.path / SETTINGS] = settings_for_job(run, config)
    files[submission.script] = script
    previous_contents = {file: file.read_bytes() for file in files if file.exists()}
    created = {*submission.created, *(folder for file in files for folder in _absent_folders(file.parent))}
    try:
        _write_job_files(submission.folder, {file: text.encode() for file, text in files.items()})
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
    with submission.id_file.open("a") as numbers:
        numbers.write(f"{number}\n")
    return number


def _write_job_files(folder: Path, contents: Mapping[Path, bytes], removed: Iterable[Path] = ()) -> None:
    """Replace a job's script and settings all at once. Raises OSError."""
    with FileSet(folder, "job").replacing([str(file.relative_to(folder)) for file in removed]) as draft:
        for file, content in contents.items():
            written = draft / file.relative_to(folder)
            written.parent.mkdir(exist_ok=True)
            written.write_bytes(content)


def _check_free(submission: Submission) -> None:
    """Raise ConfigError if an active job uses the submission's folder."""
    if slurm.installed() and (jobs := submission.writers(slurm.jobs())):
        job = jobs[0]
        raise ConfigError(
            f"--run-dir: {submission.folder} is in use by job {job.number} ({job.state}): wait for its end, "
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
