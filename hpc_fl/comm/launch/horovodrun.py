"""Translation of horovodrun's options to mpirun options, ssh arguments and environment variables.

Like the rest of the launcher, it imports only the standard library.
"""

import os
import shlex
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from hpc_fl.errors import ConfigError


@dataclass(frozen=True)
class OptionTranslation:
    """The translation of one horovodrun option. ``{}`` in a template stands for its value.

    Attributes:
        mpirun: A template of arguments for Open MPI's mpirun.
        ssh: A template of arguments for the ssh that reaches other hosts.
        variable: A template of a ``NAME=value`` for the ranks' environment.
        alone: Whether the option is a switch without a value.
        refused: The error message, if the option is not supported.
        hydra: A template of arguments for the mpirun of MPICH, MVAPICH and Intel MPI, if it has any.
    """

    mpirun: str = ""
    ssh: str = ""
    variable: str = ""
    alone: bool = False
    refused: str = ""
    hydra: str = ""


_NIC: Final = OptionTranslation(
    mpirun="--mca btl_tcp_if_include {}", hydra="-iface {}", variable="NCCL_SOCKET_IFNAME={}"
)
_OUTPUT: Final = OptionTranslation(mpirun="--output-filename {}", hydra="-outfile-pattern {}")
_CHECKS: Final = OptionTranslation(alone=True, refused="hpc-fl doctor shows what this machine has")
_JOINING: Final = OptionTranslation(
    refused="hosts are not discovered or retried; use --elastic, and add workers with --spares or --join"
)
_ELASTIC_OPTIONS: Final = (
    "--host-discovery-script", "--max-np", "--max-num-proc", "--slots-per-host", "--reset-limit",
    "--blacklist-cooldown-range",
)  # fmt: skip
_UNUSED: Final = (
    "--autotune-bayes-opt-max-samples", "--autotune-gaussian-process-noise", "--autotune-log-file",
    "--autotune-steps-per-sample", "--autotune-warmup-samples", "--cache-capacity", "--cycle-time-ms",
    "--gloo-timeout-seconds", "--log-level", "--num-nccl-streams", "--stall-check-warning-time-seconds",
    "--thread-affinity",
)  # fmt: skip
_UNUSED_SWITCHES: Final = (
    "--disable-cache", "--hierarchical-allgather", "--hierarchical-allreduce", "--log-with-timestamp",
    "--log-without-timestamp", "--mpi", "--mpi-threads-disable", "--no-autotune",
    "--no-hierarchical-allgather", "--no-hierarchical-allreduce", "--no-mpi-threads-disable",
    "--no-stall-check", "--no-timeline-mark-cycles", "--no-torus-allreduce", "--stall-check", "--tcp",
    "--timeline-mark-cycles", "--torus-allreduce", "--verbose",
)  # fmt: skip
_OPTIONS: Final[Mapping[str, OptionTranslation]] = {
    "-p": OptionTranslation(ssh="-p {}"),
    "--ssh-port": OptionTranslation(ssh="-p {}"),
    "-i": OptionTranslation(ssh="-i {}"),
    "--ssh-identity-file": OptionTranslation(ssh="-i {}"),
    "--start-timeout": OptionTranslation(ssh="-o ConnectTimeout={}"),
    "--network-interface": _NIC,
    "--network-interfaces": _NIC,
    "--output-filename": _OUTPUT,
    "--prefix-output-with-timestamp": OptionTranslation(mpirun="--timestamp-output", alone=True),
    "--mpi-args": OptionTranslation(mpirun="{words}", hydra="{words}"),
    "--binding-args": OptionTranslation(mpirun="{words}", hydra="{words}"),
    "--fusion-threshold-mb": OptionTranslation(variable="HOROVOD_FUSION_THRESHOLD={bytes}"),
    "--timeline-filename": OptionTranslation(variable="HOROVOD_TIMELINE={}"),
    "--stall-check-shutdown-time-seconds": OptionTranslation(
        variable="HOROVOD_STALL_SHUTDOWN_TIME_SECONDS={}"
    ),
    "--autotune": OptionTranslation(variable="HOROVOD_AUTOTUNE=1", alone=True),
    "--check-build": _CHECKS,
    "-cb": _CHECKS,
    "--config-file": OptionTranslation(refused="give what it holds as options"),
    "--gloo": OptionTranslation(alone=True, refused="use --elastic --elastic-backend store to run over gloo"),
    "--jsrun": OptionTranslation(alone=True, refused="ranks are started by mpirun here"),
    **dict.fromkeys(_ELASTIC_OPTIONS, _JOINING),
    **dict.fromkeys(_UNUSED, OptionTranslation()),
    **dict.fromkeys(_UNUSED_SWITCHES, OptionTranslation(alone=True)),
}


@dataclass
class HorovodrunOptions:
    """The translated horovodrun options of a command line.

    ``unused`` lists the options that have no effect, and ``mpirun_only`` those that have none without mpirun.
    ``given`` holds each option's name and value.
    """

    mpirun: list[str] = field(default_factory=list)
    ssh: list[str] = field(default_factory=list)
    variables: dict[str, str] = field(default_factory=dict)
    unused: list[str] = field(default_factory=list)
    mpirun_only: list[str] = field(default_factory=list)
    given: list[tuple[str, str]] = field(default_factory=list)

    def add(self, name: str, value: str) -> None:
        """Translate and record one option. Raises ConfigError if it is not supported."""
        option = _OPTIONS[name]
        if option.refused:
            raise ConfigError(f"{name}: {option.refused}")

        # An option in megabytes becomes a variable in bytes.
        size = str(int(value) << 20) if value.isdecimal() else value
        mpirun, ssh, variable = (
            text.format(shlex.quote(value), words=value, bytes=size)
            for text in (option.mpirun, option.ssh, option.variable)
        )

        self.given.append((name, value))
        self.mpirun += shlex.split(mpirun)
        if ssh:
            self.ssh.append(ssh)
        if variable:
            variable_name, variable_value = shlex.split(variable)[0].split("=", 1)
            self.variables[variable_name] = variable_value
        if not (mpirun or ssh or variable):
            self.unused.append(name)
        if mpirun and not variable:
            self.mpirun_only.append(name)

    def for_hydra(self) -> list[str]:
        """Return the arguments for Hydra, the mpirun of MPICH, and create the folder for the ranks' output.

        Raises:
            ConfigError: If Hydra lacks an option, or the folder cannot be created.
        """
        arguments: list[str] = []
        for name, value in self.given:
            option = _OPTIONS[name]
            if option.mpirun and not option.hydra:
                raise ConfigError(f"{name}: only Open MPI's mpirun has this, and yours is Hydra. Remove it.")
            if option is _NIC and "," in value:
                raise ConfigError(f"{name}: got {value!r}, but your mpirun, Hydra, takes one interface.")
            if option is _OUTPUT and _names_folder(value):
                arguments += _hydra_output_into(Path(value))
            else:
                arguments += shlex.split(option.hydra.format(shlex.quote(value), words=value))
        return arguments


def _names_folder(name: str) -> bool:
    """Return whether ``--output-filename`` names a folder, as in horovodrun, and not a file or a pattern."""
    path = Path(name)
    if os.path.exists(path):  # noqa: PTH110 - Path.exists raises PermissionError
        return path.is_dir()
    return "%" not in name and (name.endswith("/") or not path.suffix)


def _hydra_output_into(folder: Path) -> list[str]:
    """Create a folder, which Hydra would not do, and return the arguments that put the output in it."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(
            f"--output-filename: cannot create the folder {folder}: {error.strerror}. Name another one."
        ) from error
    stem = str(folder).replace("%", "%%") + "/rank.%r"
    return ["-outfile-pattern", f"{stem}.stdout", "-errfile-pattern", f"{stem}.stderr"]


def extract_horovodrun_options(
    words: Sequence[str], valued: Container[str]
) -> tuple[HorovodrunOptions, list[str]]:
    """Extract horovodrun's options from the words before the program. Return them and the other words.

    ``valued`` names the other options that take a value. Raises ConfigError for an unsupported option or a
    missing value.
    """
    given = HorovodrunOptions()
    rest = list[str]()
    remaining = list(words)
    while remaining and remaining[0].startswith("-") and remaining[0] != "--":
        word = remaining.pop(0)
        name, equals_sign, value = word.partition("=")
        if name not in _OPTIONS:
            rest.append(word)
            if name in valued and not equals_sign and remaining:
                rest.append(remaining.pop(0))
            continue
        if not (_OPTIONS[name].alone or equals_sign):
            if not remaining:
                raise ConfigError(f"{name}: it needs a value")
            value = remaining.pop(0)
        given.add(name, value)
    return given, [*rest, *remaining]
