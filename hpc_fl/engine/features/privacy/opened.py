"""Builds the rules under which the sites of a run let a secure sum be opened."""

from __future__ import annotations

import numpy as np

from hpc_fl.config import Config
from hpc_fl.config.accept import TWO_SITES, how_to_accept
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.errors import ConfigError, PrivacyError, few
from hpc_fl.privacy.opened import MIN_SECURE_PARTIES, MIN_SECURE_SITES, OpenedSums


def _sites_with_data(context: RunContext) -> int:
    sizes = context.parties.sizes
    return sum(any(sizes[party] for party in hosted) for hosted in context.parties.placement)


def require_enough_sites(config: Config, sites: int) -> None:
    """Raise ConfigError if secure aggregation cannot hide each of so few sites, unless that is accepted."""
    if sites < MIN_SECURE_SITES and TWO_SITES not in config.accept:
        raise ConfigError(
            f"exchange.secure: got {sites} of the {MIN_SECURE_SITES} sites with data that it takes to hide a "
            "site's update. However many parties a site has, it can subtract its own updates, column "
            f"statistics and scores from the totals. Add sites. {how_to_accept(TWO_SITES, config.accept)}"
        )


def make_opened_sums(context: RunContext) -> OpenedSums:
    """Return the rules of a run with secure aggregation under ``data.local``.

    A sum needs three sites, or all sites if the run accepts fewer, and as many as any site's policy demands.

    Raises:
        ConfigError: On every rank, if the run has too few sites.
        PrivacyError: On every rank, if so many sites are absent that masks would hide none.
    """
    config = context.config
    sites = _sites_with_data(context)
    names = context.parties.store.names
    hosted = {party for ids in context.parties.placement for party in ids}
    absent = [name for party, name in enumerate(names) if party not in hosted]
    is_accepted = TWO_SITES in config.accept
    if absent and sites < MIN_SECURE_SITES and not is_accepted:
        waits = " With elastic.min_ranks, a run waits for them." if config.elastic.enabled else ""
        raise PrivacyError(
            f"exchange.secure: without {few(absent)}, only {sites} of the {MIN_SECURE_SITES} sites are left "
            f"that it takes to hide a site's update. Resume when more can take part.{waits} "
            f"{how_to_accept(TWO_SITES, config.accept)}"
        )
    # A single rank sends nothing.
    if context.transport.size > 1 and TWO_SITES not in context.before.accepted:
        require_enough_sites(config, sites)

    min_sites = max(min(MIN_SECURE_SITES, sites), context.min_sites)
    is_pair = is_accepted and np.count_nonzero(context.parties.sizes) == 2
    return OpenedSums(
        context.transport,
        names,
        min_sites,
        min_parties=2 if is_pair else MIN_SECURE_PARTIES,
        gives_up=config.elastic.enabled,
    )
