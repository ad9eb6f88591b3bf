"""A user's defaults for all jobs on a cluster, from ``~/.config/hpc_fl/slurm.yaml``."""

import os
from pathlib import Path
from string import Template
from typing import Any, Final

import yaml
from pydantic import Field

from hpc_fl.cluster.slurm.option_names import NEED_VALUE, full_name
from hpc_fl.config.load import make_section, parse_yaml, yaml_text
from hpc_fl.config.section import Section
from hpc_fl.config.yaml_limits import bounded_events
from hpc_fl.config.yaml_loader import read_value
from hpc_fl.core.filesystem import user_folder
from hpc_fl.errors import ConfigError

_SHELL: Final = ("prolog", "launcher", "python")
"""Keys whose values are bash. Their variables are expanded when the job runs."""
_LISTS: Final = {"modules", "prolog"}
_OWN_OPTIONS: Final = {"partition", "account", "qos"}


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

    Values keep the text in which they were written, and ``false`` or ``null`` omits an option. ``$NAME`` is
    expanded from the current environment, except in the bash values. Raises ConfigError, naming the file and
    the key, for an invalid value.
    """
    home = user_folder("XDG_CONFIG_HOME", ".config")
    path = path or (home and home / "hpc_fl" / "slurm.yaml")
    if path is None or not path.exists():
        return ClusterDefaults()
    try:
        text = yaml_text(path)
        typed = parse_yaml(text, path)
        tree = _as_written(text) if typed else {}
        for key in tree.keys() & typed.keys():
            if key in _OWN_OPTIONS:
                tree[key] = _option_value(key, typed[key], tree[key]) or None
            elif key == "sbatch" and isinstance(tree[key], dict):
                options = tree[key].items()
                tree[key] = {name: _option_value(name, typed[key].get(name), word) for name, word in options}
            elif typed[key] is None:
                tree[key] = None
        tree = {key: value if key in _SHELL else _expand_variables(key, value) for key, value in tree.items()}
        for key in _LISTS & tree.keys():
            if not isinstance(tree[key], list):
                raise ConfigError(f"{key}: got {tree[key]!r}, expected a list: [{tree[key] or ''}]")
        return make_section(ClusterDefaults, tree)
    except ConfigError as error:
        lines = str(error).splitlines()
        raise ConfigError(
            "\n".join(line if str(path) in line else f"{path}: {line}" for line in lines)
        ) from error


def _as_written(text: str) -> Any:
    """Parse YAML with every scalar as its text. YAML would read 8:00:00 as 28800, and 010 as 8."""
    events = bounded_events(text)
    for event in events:
        if isinstance(event, yaml.ScalarEvent) and event.value != "<<":  # That key merges mappings.
            event.implicit = (False, True)  # The scalar is written in quotes.
    return read_value(yaml.emit(events))


def _option_value(option: str, typed: Any, written: Any) -> Any:
    """Return False to omit an option, True for one without a value, and otherwise the ``written`` value."""
    if not isinstance(typed, bool):
        return False if typed is None else written
    name = full_name(option)
    # Slurm has such values itself: --kill-on-invalid-dep=no and --no-kill=off.
    is_value = written.lower() != "false" and (name in NEED_VALUE or (name, written) == ("no-kill", "off"))
    return written if is_value else typed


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
