"""Checks that an elastic run could recover from the loss of a worker."""

from __future__ import annotations

from collections.abc import Iterator

from hpc_fl.config.compatibility.transport import require_torch_support
from hpc_fl.config.elastic import Elastic
from hpc_fl.config.modes import Mode
from hpc_fl.config.schema import RunSchema
from hpc_fl.errors import ConfigError


def require_recoverable(config: RunSchema, *, ulfm: bool) -> None:
    """Raise :class:`ConfigError` unless the survivors of a fault could continue the run.

    Args:
        config: The run's configuration.
        ulfm: Whether MPI's ULFM is the backend, and not the launcher's store.
    """
    for problem in _problems(config, ulfm=ulfm):
        raise ConfigError(f"--elastic: {problem}")
    if not ulfm:
        require_torch_support(config)


def require_no_elastic_settings(config: RunSchema) -> None:
    """Raise :class:`ConfigError` if a run that is not elastic sets a key that would have no effect."""
    for key, value in config.elastic:
        if value != getattr(Elastic(), key):
            raise ConfigError(f"elastic.{key}: got {value}, but the run is not elastic. Add --elastic.")


def _problems(config: RunSchema, *, ulfm: bool) -> Iterator[str]:
    transport = config.comm.transport
    required = "mpi" if ulfm else "torch"
    if transport not in ("auto", required):
        backend = "ULFM" if ulfm else "store"
        yield f"comm.transport is {transport}, but the {backend} backend needs {required}. Set it to auto."
    if config.exchange.topology is not None and config.strategy.spec.pairwise:
        yield rank_per_party_problem(config)
    if config.data.local and config.mode not in (Mode.SYNCHRONOUS, Mode.DEADLINE):
        yield (
            f"under data.local a lost site's parties are absent, which the mode {config.mode} does not "
            "support. Use synchronous rounds with a global model, or remove --elastic."
        )
    if config.data.local and config.data.online is not None:
        yield (
            "under data.local a lost site's parties are absent, but data.online reads the data of all sites "
            "again. Remove data.online or --elastic."
        )
    if config.data.local and config.parallel.party_ranks > 1:
        yield (
            "under data.local no other rank has the data of a lost rank's party, so parallel.party_ranks "
            "must be 1. Split the model over the devices of one rank, or remove --elastic."
        )


def rank_per_party_problem(config: RunSchema) -> str:
    """Return the reason why a strategy that averages pairs of ranks cannot be elastic."""
    return (
        f"{config.strategy.name} needs a rank for each party, also when one has died. Use another strategy."
    )
