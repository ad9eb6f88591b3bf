"""Builds the rules under which the sites of a run let a secure sum be opened."""

from __future__ import annotations

import logging

from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.errors import PrivacyError, few
from hpc_fl.privacy.opened import MIN_SECURE_SITES, OpenedSums


def present_parties(context: RunContext) -> list[int]:
    """Return the ids of this rank's parties that have samples."""
    return [party for party in context.parties.store.party_ids if context.parties.sizes[party]]


def _sites_with_data(context: RunContext) -> int:
    sizes = context.parties.sizes
    return sum(any(sizes[party] for party in hosted) for hosted in context.parties.placement)


def make_opened_sums(context: RunContext) -> OpenedSums:
    """Return the rules of a run with secure aggregation under ``data.local``, and no rules for other runs.

    A sum needs three sites, or all sites if the run has fewer, and as many as any site's policy demands.

    Raises:
        PrivacyError: On every rank, if an elastic run has lost so many sites that masks would hide none.
    """
    config = context.config
    sites = _sites_with_data(context)
    names = context.parties.store.names
    if config.exchange.secure is None or not config.data.local:
        return OpenedSums()
    hosted = {party for ids in context.parties.placement for party in ids}
    absent = [name for party, name in enumerate(names) if party not in hosted]
    if config.elastic.enabled and absent and sites < MIN_SECURE_SITES:
        raise PrivacyError(
            f"exchange.secure: without {few(absent)}, only {sites} of the {MIN_SECURE_SITES} sites are left "
            "that it takes to hide a site's update. Resume when more can take part. With elastic.min_ranks, "
            "a run waits for them."
        )
    min_sites = max(min(MIN_SECURE_SITES, sites), context.min_sites)
    return OpenedSums(context.transport, names, min_sites, gives_up=config.elastic.enabled)


def warn_of_few_sites(context: RunContext) -> None:
    """Warn at every site if the run has too few sites for secure aggregation to hide each one."""
    config = context.config
    sites = _sites_with_data(context)
    applies = config.exchange.secure is not None and config.data.local and context.transport.size > 1
    if applies and sites < MIN_SECURE_SITES:
        print_and_log(
            __name__,
            logging.WARNING,
            f"warning: exchange.secure: the parties are at {sites} of the {MIN_SECURE_SITES} sites that it "
            "takes to hide a site's update. Masks do not hide a site's sum from the other ranks in this run: "
            "each can subtract its own updates, column statistics and scores from the totals. A site's "
            "policy refuses such a run with min_sites: 3.",
        )
