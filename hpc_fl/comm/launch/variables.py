"""Chooses the environment variables for ranks on other hosts. Only the standard library is imported."""

import os
import re
from collections.abc import Iterable
from typing import Final

from hpc_fl.errors import ConfigError

_NAME: Final = re.compile(r"\w[\w.-]*")
_PORTABLE: Final = re.compile(
    r"PATH|LD_LIBRARY_PATH|VIRTUAL_ENV|PYTHON\w+|(HPC_FL|HOROVOD|(PY)?TORCH|NCCL|GLOO|CUBLAS|G?OMP|MKL|HF)_\w+"
)
_OF_HOST: Final = re.compile(
    r"\w*_VISIBLE_(DEVICES|CORES)|GPU_DEVICE_ORDINAL|ZE_AFFINITY_MASK|CUDA_MPS_\w+_DIRECTORY"
    r"|HOST(NAME|TYPE)?|HOME|USER|LOGNAME|MAIL|SHELL|SHLVL|_|(OLD)?PWD|TMP(DIR)?|TEMP|BASH_FUNC_.*"
    r"|(WAYLAND_)?DISPLAY|XAUTHORITY|KRB5CCNAME|TMUX(_PANE)?|STY|(SSH|DBUS|XDG_SESSION|XDG_RUNTIME)_\w+"
)
"""The variables that describe a machine's devices, or a login there."""
_OF_LAUNCHER: Final = re.compile(
    r"(SLURMD?|SRUN|PBS|LSB|LSF|SGE|OMPI|PRTE|ORTE|PMIX?|MV2_COMM_WORLD|TORCHELASTIC)_\w+|PE_HOSTFILE"
    r"|((LOCAL|GROUP|ROLE|NODE)_)?(RANK|WORLD_SIZE)|MPI_LOCAL(RANKID|NRANKS)"
    r"|HOROVOD_(SECRET_KEY|HOSTNAME|((LOCAL|CROSS)_)?(RANK|SIZE))"
    r"|HPC_FL_(TICKET|RANK_PROCESS|CLAIM_\w*|ACTIVITY_FILE|REPORT_FILE|ROLL_FOLDER)"
)
"""The variables that give a process its place in a job. mpirun forwards its MCA settings by itself."""


def user_variables() -> dict[str, str]:
    """Return this process's environment without the variables of a host or launcher, for ``hpc-fl run``."""
    return {
        name: value
        for name, value in os.environ.items()
        if _NAME.fullmatch(name) and not (_OF_HOST.fullmatch(name) or _OF_LAUNCHER.fullmatch(name))
    }


def portable_variables() -> dict[str, str]:
    """Return the search paths and the libraries' settings, which ranks on other hosts always need."""
    return {name: value for name, value in user_variables().items() if _PORTABLE.fullmatch(name)}


def export(options: Iterable[str]) -> tuple[str, ...]:
    """Return the names in the values of ``-x``, and set each ``NAME=VALUE`` in this process's environment.

    Raises:
        ConfigError: If a name is malformed, or has no value.
    """
    names = []
    for option in options:
        name, sign, value = option.partition("=")
        if sign and _NAME.fullmatch(name):
            os.environ[name] = value
        elif name not in os.environ:
            raise ConfigError(f"-x: no variable {name!r} is set; export it first, and give -x for each name")
        names.append(name)
    return tuple(names)
