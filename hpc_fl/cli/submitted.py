"""What ``submit`` runs, from its arguments and from the job that it resumes."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass, field
from pathlib import Path

import typer

from hpc_fl.bench.catalog import BENCHMARKS
from hpc_fl.cli.app import is_script, load, split_settings, warn_of_settings, with_elastic
from hpc_fl.cli.sweep import load_runs, require_used_codecs
from hpc_fl.cluster.slurm.defaults import ClusterDefaults
from hpc_fl.cluster.slurm.script import SETTINGS, StoredJob, Work, array_indices, read_job, working_folder
from hpc_fl.cluster.slurm.submit import check_run, require_no_job
from hpc_fl.cluster.slurm.sweep import read_sweep
from hpc_fl.cluster.slurm.sweep_folder import describe_skipped, is_sweep
from hpc_fl.comm.launch.job_notes import noted_runs
from hpc_fl.config import Config, load_config
from hpc_fl.config.load import dump_settings
from hpc_fl.engine.resumed_config import settings_for_job
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError


@dataclass(frozen=True)
class Submitted:
    """The contents of a job.

    Attributes:
        work: What the job runs.
        named: The configuration that names the job and its folder.
        configs: The configurations of the runs that the job trains.
        settings: The text of each run's settings, as ``submit_job`` takes them.
        indices: The tasks of a script's array.
    """

    work: Work
    named: Config
    configs: list[Config] = field(default_factory=list)
    settings: dict[str, str] = field(default_factory=dict)
    indices: list[range] = field(default_factory=list)


def continued_job(folder: Path | None, *, resume: bool) -> StoredJob:
    """Return the last job of the run or sweep that a submission continues, or else one without options."""
    if folder is None or not (resume or is_sweep(folder)):
        return StoredJob()
    job = read_job(folder)
    parent = folder.resolve().parent
    if job is None and (is_sweep(parent) or folder.name.isdecimal()):
        job = read_job(parent)
        if job is not None and job.options.get("array"):
            raise ConfigError(
                f"--run-dir: {folder} belongs to one task of an array; resume that task with "
                f"--run-dir {shlex.quote(str(parent))} --resume --sbatch array={folder.name}"
            )
    return job or StoredJob()


def _job_name(script: str) -> str:
    """Return the name of a script's job and folder."""
    return re.sub(r"[^\w.+-]+", "_", Path(script).stem, flags=re.ASCII)


def doctor_job(folder: Path | None) -> Submitted:
    """Return the job that checks the nodes."""
    if folder is not None and read_job(folder):
        raise ConfigError(f"--run-dir: {folder} holds another job's script; choose another folder")
    return Submitted(Work("doctor"), load(["name=doctor"]))


def _path_in_job(word: str, workdir: Path) -> str:
    """Return the path under which a job in the folder ``workdir`` finds a file that the user names here."""
    here = Path(word)
    there = workdir / word
    if here.is_file() and not there.is_file():
        return str(here.absolute())
    if here.is_file() and not here.samefile(there):
        raise ConfigError(
            f"{word}: is a file both here and in the job's working folder {workdir}; give its absolute path, "
            "or add --sbatch chdir=. to run the job here"
        )
    return word


def script_job(
    words: list[str], folder: Path | None, earlier: Work, site: ClusterDefaults, *, resume: bool
) -> Submitted:
    """Return the job of a script with its arguments. Without ``words``, those of ``earlier`` apply."""
    workdir = working_folder(site)
    words = [_path_in_job(words[0], workdir), *words[1:]] if words else list(earlier.arguments)
    if not is_script(words[0]):
        problem = f"{words[0]}: give the script first, and then all its arguments"
        if earlier.arguments:
            problem += f"; the job in {folder} has run {shlex.join(earlier.arguments)}"
        raise ConfigError(problem)
    if not (workdir / words[0]).is_file():
        raise ConfigError(
            f"{words[0]}: there is no such script in {workdir}; give its path, or its folder with "
            "--sbatch chdir=DIR"
        )
    named = load([f"name='{_job_name(words[0])}'"])
    array = site.sbatch.get("array")
    if folder is not None:
        _check_folder(folder, "script", named, resume=resume, is_array=bool(array))
    return Submitted(Work("script", tuple(words)), named, indices=array_indices(array) if array else [])


def scaling_job(
    words: list[str], folder: Path | None, earlier: Work, site: ClusterDefaults, *, resume: bool
) -> Submitted:
    """Return the job of the scaling sweep. ``words`` override the arguments of the ``earlier`` job."""
    workdir = working_folder(site)
    file, overrides = split_settings(words)
    earlier_file, earlier_overrides = split_settings(list(earlier.arguments))
    files = [str(earlier_file)] if earlier_file else []
    if file is not None:
        files = [_path_in_job(str(file), workdir)]
    overrides = [*earlier_overrides, *overrides]

    # Check the configuration now, and not after the wait in the queue.
    benchmark = BENCHMARKS["scaling"]
    options = {*benchmark.options, *benchmark.case_options["sweep"]}
    if files:
        settings = [word for word in overrides if word.partition("=")[0] not in options]
        load_config(workdir / files[0], settings)
    named = load(["name=scaling"])
    if folder is not None:
        _check_folder(folder, "scaling", named, resume=resume)
    return Submitted(Work("scaling", (*files, *overrides)), named)


def _check_folder(folder: Path, kind: str, config: Config, *, resume: bool, is_array: bool = False) -> None:
    """Raise ConfigError unless a job of this kind may begin or resume in the folder."""
    require_no_job(folder)
    job = read_job(folder)
    was_array = job is not None and bool(job.options.get("array"))
    runs = [folder]
    if is_array or was_array:
        runs += [path for path in folder.glob("[0-9]*") if path.name.isdecimal()]
    has_begun = any(RunDir(run).holds_run() or noted_runs(run) for run in runs)
    if (job is not None and job.work.kind != kind) or (folder / SETTINGS).exists():
        raise ConfigError(f"--run-dir: {folder} holds another kind of job; choose another folder")
    if (job is not None or has_begun) and is_array != was_array:
        held = "an array" if was_array else "a job that is no array"
        raise ConfigError(f"--sbatch array: {folder} holds {held}; keep it so, or choose another --run-dir")
    if resume and job is None and not has_begun:
        raise ConfigError(f"--resume: no run in {folder}; give the folder of one with --run-dir")
    if has_begun and not resume:
        raise ConfigError(
            f"--run-dir: {folder} holds a run; add --resume to continue it, or choose another folder"
        )
    if not has_begun:
        RunDir(folder).require_unused(config)


def training_job(
    words: list[str],
    array: str | None,
    folder: Path | None,
    earlier: Work,
    *,
    resume: bool,
    elastic: bool,
    spares: int | None,
    ranks: int,
) -> Submitted | None:
    """Return the job of a run, or of a sweep's missing runs, or None if a sweep lacks none."""
    if elastic or (earlier.elastic and "elastic.enabled=false" not in words):
        words = with_elastic(words)
        spares = earlier.spares if spares is None else spares
    if folder is not None and (job := read_job(folder)) and job.work.kind in ("script", "scaling"):
        raise ConfigError(f"--run-dir: {folder} holds another kind of job; choose another folder")

    if array is None and not (resume and folder and is_sweep(folder)):
        config, text = _single_run(words, folder, resume=resume)
        work = Work(elastic=config.elastic.enabled, spares=spares or 0)
        return Submitted(work, config, [config], {"": text})

    sweep = None if array is None else read_sweep(array)
    runs = load_runs(sweep, words, folder, resume=resume)
    require_used_codecs(runs, folder, ranks)
    missing = [run for run in runs if run.is_missing]
    if len(missing) < len(runs):
        typer.echo(f"{len(runs)} runs in {folder}, of which {describe_skipped(runs)}", err=bool(missing))
    if not missing:
        return None
    first = missing[0].config
    work = Work(
        tasks=tuple(run.name for run in missing),
        at_once=(sweep.at_once if sweep else None) or earlier.at_once,
        elastic=first.elastic.enabled,
        spares=spares or 0,
    )
    return Submitted(
        work, first, [run.config for run in missing], {run.name: run.settings for run in missing}
    )


def _single_run(words: list[str], folder: Path | None, *, resume: bool) -> tuple[Config, str]:
    """Return a run's configuration and the text of its settings."""
    if folder is not None:
        require_no_job(folder)
    if resume and folder is not None and not RunDir(folder).holds_run():
        if not (folder / SETTINGS).exists():
            raise ConfigError(f"--resume: no run in {folder}; give the folder of one with --run-dir")
        if split_settings(words)[0] is None:  # Its job has ended before the run began.
            words = [str(folder / SETTINGS), *words]
    config = load(words, folder if resume else None)
    warn_of_settings(config)
    if folder is None:
        return config, dump_settings(config)
    check_run(RunDir(folder), config, resume)
    return config, settings_for_job(RunDir(folder), config)
