"""What all jobs of a site have in common: ``~/.config/hpc_fl/slurm.yaml``."""

import os
from pathlib import Path
from string import Template
from typing import Any, Final

from pydantic import Field

from hpc_fl.config.load import make_section, read_yaml
from hpc_fl.config.section import Section
from hpc_fl.errors import ConfigError

_SHELL: Final = ("prolog", "launcher", "python")
"""Keys whose values are bash, in which variables are the job's."""
_LISTS: Final = {"modules", "prolog"}


class ClusterDefaults(Section):
    """The keys of the file.

    ``sbatch``: any other of its long options, in place of ours, ``{constraint: a100, exclusive: true}``.
    ``modules`` are loaded first, then come the lines of ``prolog``, in bash. ``launcher``: the command that
    starts a process for each task, ``srun --mpi=pmix`` (default: mpirun). ``python``: the command of the
    Python that has hpc_fl, ``apptainer exec hpc_fl.sif python3`` (default: the one that submits).
    """

    partition: str | None = None
    account: str | None = None
    qos: str | None = None
    sbatch: dict[str, bool | int | str] = Field(default_factory=dict)
    modules: tuple[str, ...] = ()
    prolog: tuple[str, ...] = ()
    launcher: str = ""
    python: str = ""


def read_site(path: Path | None = None) -> ClusterDefaults:
    """The defaults of the file, which need not exist. ``$NAME`` in a value is the present environment's; but
    what is bash is left to the job. Raises ConfigError with the file, the key and what is allowed.
    """
    home = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    path = path or home / "hpc_fl" / "slurm.yaml"
    if not path.exists():
        return ClusterDefaults()
    try:
        tree = {k: v if k in _SHELL else _filled(k, v) for k, v in read_yaml(path).items()}
        for key in _LISTS & tree.keys():
            if not isinstance(tree[key], list):
                raise ConfigError(f"{key}: got {tree[key]!r}, expected a list: [{tree[key] or ''}]")
        site = make_section(ClusterDefaults, tree)
        if isinstance(time := site.sbatch.get("time"), int):  # 8:00:00 is a number to YAML: of seconds
            raise ConfigError(f'sbatch.time: got {time}, expected a text in quotes: "8:00:00", "30"')
        return site
    except ConfigError as error:
        lines = str(error).splitlines()
        raise ConfigError(
            "\n".join(line if str(path) in line else f"{path}: {line}" for line in lines)
        ) from error


def _filled(key: str, value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _filled(f"{key}.{name}", inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [_filled(key, inner) for inner in value]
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
