"""A user's defaults for all jobs on a cluster, from ``~/.config/hpc_fl/slurm.yaml``."""

import os
from pathlib import Path
from string import Template
from typing import Any, Final

from pydantic import Field

from hpc_fl.config.load import make_section, read_yaml
from hpc_fl.config.section import Section
from hpc_fl.core.filesystem import user_folder
from hpc_fl.errors import ConfigError

_SHELL: Final = ("prolog", "launcher", "python")
"""Keys whose values are bash. Their variables are expanded when the job runs."""
_LISTS: Final = {"modules", "prolog"}


class ClusterDefaults(Section):
    """The contents of ``slurm.yaml``.

    Attributes:
        partition: The default ``--partition``.
        account: The ``--account`` of every job.
        qos: The ``--qos`` of every job.
        sbatch: Other long options, which override ours, such as ``{constraint: a100, exclusive: true}``.
        modules: Environment modules to load first.
        prolog: Lines of bash to run after the modules are loaded.
        launcher: The command that starts one process per task, such as ``srun --mpi=pmix``. The default is
            mpirun.
        python: The command of a Python with hpc_fl, such as ``apptainer exec hpc_fl.sif python3``. The
            default is the interpreter that submits.
    """

    partition: str | None = None
    account: str | None = None
    qos: str | None = None
    sbatch: dict[str, bool | int | str] = Field(default_factory=dict)
    modules: tuple[str, ...] = ()
    prolog: tuple[str, ...] = ()
    launcher: str = ""
    python: str = ""


def read_cluster_defaults(path: Path | None = None) -> ClusterDefaults:
    """Read the cluster's defaults from ``slurm.yaml``. A missing file gives empty defaults.

    ``$NAME`` is expanded from the current environment, except in the bash values. Raises ConfigError, naming
    the file and the key, for an invalid value.
    """
    home = user_folder("XDG_CONFIG_HOME", ".config")
    path = path or (home and home / "hpc_fl" / "slurm.yaml")
    if path is None or not path.exists():
        return ClusterDefaults()
    try:
        tree = {
            key: value if key in _SHELL else _expand_variables(key, value)
            for key, value in read_yaml(path).items()
        }
        for key in _LISTS & tree.keys():
            if not isinstance(tree[key], list):
                raise ConfigError(f"{key}: got {tree[key]!r}, expected a list: [{tree[key] or ''}]")
        defaults = make_section(ClusterDefaults, tree)
        if isinstance(time := defaults.sbatch.get("time"), int):  # YAML reads an unquoted 8:00:00 as seconds
            raise ConfigError(f'sbatch.time: got {time}, expected a text in quotes: "8:00:00", "30"')
        return defaults
    except ConfigError as error:
        lines = str(error).splitlines()
        raise ConfigError(
            "\n".join(line if str(path) in line else f"{path}: {line}" for line in lines)
        ) from error


def _expand_variables(key: str, value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _expand_variables(f"{key}.{name}", inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [_expand_variables(key, inner) for inner in value]
    if not isinstance(value, str):
        return value
    try:
        return Template(value).substitute({name: text for name, text in os.environ.items() if text})
    except KeyError as error:
        name = error.args[0]
        raise ConfigError(
            f"{key}: got {value!r}, but ${name} is not set, or empty; export {name}=..., or write its value"
        ) from error
    except ValueError as error:
        raise ConfigError(
            f"{key}: got {value!r}, expected $NAME; a dollar sign itself is written $$"
        ) from error
