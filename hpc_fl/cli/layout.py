"""The options of ``train`` and ``run`` that say where ranks start, and the choice of the elastic backend.

An elastic job continues when it loses a rank. Its backend is either ULFM, which is MPI's fault tolerance and
is used on one machine, or the store backend, which uses torch.distributed on any number of hosts.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from hpc_fl.comm.launch.hosts import Place


class Backend(StrEnum):
    """The values of ``--elastic-backend``."""

    AUTO = "auto"
    ULFM = "ulfm"
    STORE = "store"


HOSTS = "Hosts and their slots: h1:2,h2:2. Each needs this installation and ssh access."
HOSTFILE = "An mpirun hostfile, with a line such as 'h1 slots=2' for each host."
EXPORT = "Pass this environment variable to the ranks on other hosts. Repeat it for each name."
SPARES = "With --elastic: this many workers wait, in the last slots, to replace lost ones."
BACKEND = (
    "With --elastic: ulfm uses MPI on one machine, and store uses torch.distributed on any number of hosts. "
    "The default, auto, is ulfm where that suffices."
)
SPARE = "With --join: wait as a spare until a worker is lost."

Hosts = Annotated[str | None, typer.Option("-H", "--hosts", help=HOSTS)]
Hostfile = Annotated[Path | None, typer.Option("--hostfile", help=HOSTFILE)]
Exports = Annotated[list[str] | None, typer.Option("-x", metavar="NAME", help=EXPORT)]
Spares = Annotated[int, typer.Option("--spares", min=0, show_default=False, help=SPARES)]
ElasticBackend = Annotated[Backend, typer.Option("--elastic-backend", show_default=False, help=BACKEND)]
Spare = Annotated[bool, typer.Option("--spare", help=SPARE)]


def reject(options: Mapping[str, object], problem: str) -> None:
    """Raise ConfigError for the first of the options, by name, whose value is neither None nor False."""
    if names := _given(options):
        raise ConfigError(f"{names[0]}: {problem}")


def _given(options: Mapping[str, object]) -> list[str]:
    return [name for name, value in options.items() if value is not None and value is not False]


@dataclass(frozen=True)
class Layout:
    """The values of ``-n``, ``-H``, ``--hostfile``, ``--spares``, ``--elastic-backend`` and ``-x``."""

    ranks: int | None = None
    hosts: str | None = None
    hostfile: Path | None = None
    spares: int = 0
    backend: Backend = Backend.AUTO
    exports: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.hosts is not None and self.hostfile is not None:
            raise ConfigError("-H and --hostfile: give one of them")

    @property
    def host_options(self) -> dict[str, object]:
        """The options that name hosts, for :func:`reject`."""
        return {"-H": self.hosts, "--hostfile": self.hostfile}

    @property
    def elastic_options(self) -> dict[str, object]:
        """The options that need ``--elastic``, for :func:`reject`."""
        backend = None if self.backend is Backend.AUTO else self.backend
        return {"--spares": self.spares or None, "--elastic-backend": backend}

    @property
    def options(self) -> dict[str, object]:
        """All the options, for :func:`reject`."""
        return {"-n": self.ranks, **self.host_options, **self.elastic_options}

    def words(self) -> list[str]:
        """Return the options that were given, as on a command line. ``-x`` alone starts no ranks."""
        words: list[str] = []
        for option, value in self.options.items():
            if value is not None:
                words += [option, str(value)]
        if words:
            for name in self.exports:
                words += ["-x", name]
        return words

    def variables(self) -> dict[str, str]:
        """Return the environment variables that ``-x`` names."""
        return {name: os.environ[name] for name in self.exports}

    def mpirun_hosts(self) -> list[str]:
        """Return the mpirun options that name the hosts."""
        if self.hosts is not None:
            return ["--host", self.hosts]
        return [] if self.hostfile is None else ["--hostfile", str(self.hostfile)]

    def resolve(self, needs_store: Mapping[str, object]) -> Layout:
        """Return the layout of an elastic job, with its backend and its number of ranks decided.

        Args:
            needs_store: Further options that only the store backend supports, as for :func:`reject`.

        Raises:
            ConfigError: If the requested backend cannot run the job, or the number of ranks is unknown.
        """
        obstacle = None if self.backend is Backend.STORE else self._ulfm_obstacle(needs_store)
        if self.backend is Backend.ULFM and obstacle is not None:
            raise ConfigError(f"--elastic-backend: got ulfm, but {obstacle}; use --elastic-backend store")
        backend = Backend.ULFM if obstacle is None and self.backend is not Backend.STORE else Backend.STORE
        # Without -n, every slot of the hosts that is not a spare's gets a rank.
        return replace(self, backend=backend, ranks=self.ranks or len(self.places()) - self.spares)

    def require_ranks(self, name: str, least: int) -> None:
        """Raise ConfigError if the job starts with fewer ranks than the setting ``name`` demands."""
        if self.ranks is not None and self.ranks < least:
            raise ConfigError(f"{name}: got {least}, but the job has {self.ranks} ranks; lower it")

    def _ulfm_obstacle(self, needs_store: Mapping[str, object]) -> str | None:
        """Return the reason why ULFM cannot run this job, or None if it can."""
        from hpc_fl.comm.launch.mpirun import find_mpirun, open_mpi_major, ulfm_obstacle

        if names := _given({**self.host_options, "--spares": self.spares or None, **needs_store}):
            return f"ULFM does not support {names[0]}"
        try:
            return ulfm_obstacle(open_mpi_major(find_mpirun()))
        except ConfigError:
            return "there is no mpirun"

    def places(self) -> list[Place]:
        """Return the place of each worker: the ranks, and then the spares.

        Raises:
            ConfigError: If the hosts are malformed or too few, or the number of ranks is unknown.
        """
        from hpc_fl.comm.launch import hosts

        workers = self.ranks and self.ranks + self.spares  # None without -n
        if self.hosts is not None:
            host_list = hosts.parse_hosts(self.hosts)
        elif self.hostfile is not None:
            host_list = hosts.read_hostfile(self.hostfile)
        elif hosts.slurm_nodes():
            host_list = hosts.slurm_hosts(workers)
        elif workers is not None:
            host_list = [hosts.this_host(workers)]
        else:
            raise ConfigError("-n: give the number of ranks, or the hosts that they are to run on")
        return hosts.place_workers(host_list, self.ranks, self.spares)
