"""Checks of the options that need MPI, for runs over torch.distributed."""

from __future__ import annotations

from collections.abc import Iterator

from hpc_fl.config.modes import Mode
from hpc_fl.config.schema import RunSchema
from hpc_fl.errors import ConfigError


def check_transport(config: RunSchema) -> Iterator[str]:
    """Yield an error if ``comm.transport`` is torch and an option needs MPI."""
    if config.comm.transport == "torch":
        yield from options_that_need_mpi(config)


def require_torch_support(config: RunSchema) -> None:
    """Raise :class:`ConfigError` if a run cannot use the torch transport, however that was chosen."""
    for problem in options_that_need_mpi(config):
        raise ConfigError(problem)


def options_that_need_mpi(config: RunSchema) -> Iterator[str]:
    """Yield the error of each option that the torch transport cannot run."""
    if config.mode is Mode.DEADLINE and config.cohort.first is not None:
        yield (
            f"cohort.first: got {config.cohort.first}, which counts arrivals in MPI windows, but this run "
            "uses the torch transport. Use cohort.within, or start with mpirun and comm.transport=mpi."
        )
