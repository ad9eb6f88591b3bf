"""The rule for what a command may replace, and the checks that refuse anything else before the work begins.

A command replaces only what hpc_fl has written there for the same purpose, or a file that the user names as
its output. That output must not be one of the command's inputs, or a file of a run.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from hpc_fl.core.outputs import is_stream
from hpc_fl.errors import ConfigError

RUN_FILES: Final = (
    "config.yaml", "versions.json", "metrics.jsonl", "events.jsonl", "checkpoints", "model.safetensors",
    "student.safetensors", "report.html", "curves.png", "topology.json", "trace.json", "trace-[0-9]*.json",
    "preparation.json", "preparation-*.json", "privacy.json", "privacy.*.json", "privacy-*.json",
    "releases.txt", "elastic.json", "mlflow.txt", "wandb.txt", "site.jsonl", "shared-scores-*.txt",
    "sites/*/site.jsonl", "sites/*/report.html", "config.lock.yaml",
)  # fmt: skip
"""Patterns of the files that a run, or a later resume of it, may replace in its folder."""
OTHER_WEIGHTS: Final = ("model.safetensors.index.json", "pytorch_model.bin", "pytorch_model.bin.index.json")
"""The files of a model that transformers would no longer load beside a ``model.safetensors``."""
MODEL_RECORD: Final = "hpc_fl-files.json"
"""The file that lists which files of a folder's model hpc_fl has written, with their checksums."""
_FURTHER_FILES: Final = (
    MODEL_RECORD, "checkpoints/*", "config.json", "generation_config.json", "adapter", "adapter/*adapter_*",
    "sent/*.jsonl", "opened/*", "rescue/*.safetensors", "tensorboard/events.*", "notes-*.txt", "error-*.txt",
    "lock.json", "submitted.yaml", "job.sbatch", "job.id", "slurm-*.out", "train.log", "done",
)  # fmt: skip
"""Patterns of a run folder's files that only some runs have, or that a run only adds to."""


class ForeignFileError(ConfigError):
    """A file that hpc_fl has not written has the name of one that it would write."""


def is_run_folder(folder: Path) -> bool:
    """Return whether hpc_fl has begun a run in the folder. The user's own config.yaml does not make one."""
    with suppress(OSError):
        if b'"hpc_fl"' in (folder / "versions.json").read_bytes():
            return True
    return any(folder.glob("checkpoints/round-*/manifest.json"))


def require_output(option: str, output: Path, inputs: Iterable[Path | str | None] = ()) -> None:
    """Raise ConfigError unless the command may write the file that the user has named with ``option``.

    Args:
        option: The option, for the message.
        output: The file.
        inputs: The files that the command reads, and the folders whose files it reads.
    """
    if is_stream(output):
        return
    file = Path(os.path.realpath(output))
    require_no_run_file(option, output)
    if os.path.lexists(file) and any(read and file.is_relative_to(os.path.realpath(read)) for read in inputs):
        raise ConfigError(f"{option}: {output} is an input of this command; choose another file")
    is_protected = os.path.lexists(file) and not os.access(file, os.W_OK)
    if is_protected or not os.access(file.parent, os.W_OK) or not file.parent.is_dir() or file.is_dir():
        raise ConfigError(
            f"{option}: {output} cannot be written; give a file in a folder that exists and is writable"
        )


def require_no_run_file(option: str, output: Path) -> None:
    """Raise ConfigError if ``output`` is, or would be taken for, a file or a folder of any run."""
    file = Path(os.path.realpath(output))
    for folder in file.parents:
        name = str(file.relative_to(folder))
        patterns = [*RUN_FILES, *_FURTHER_FILES]
        if name == "scores.csv" and any(folder.glob("preparation-*.json")):  # The run is vertical.
            patterns.append(name)
        if any(fnmatchcase(name, pattern) for pattern in patterns) and is_run_folder(folder):
            raise ConfigError(f"{option}: {output} is a file of the run in {folder}; choose another name")


def require_own(path: Path, is_ours: Callable[[bytes], object], advice: str) -> None:
    """Raise ForeignFileError if a file that the user has not named exists, and is not from the same command.

    Args:
        path: The file, whose name the command has chosen.
        is_ours: Says whether the command has written this content. It may also raise for any other.
        advice: How the message goes on after "move it,".
    """
    if is_stream(path) or not os.path.lexists(path):
        return
    with suppress(Exception):
        if is_ours(path.read_bytes()):
            return
    raise ForeignFileError(f"{path} would be replaced, but hpc_fl has not written it; move it, {advice}")
