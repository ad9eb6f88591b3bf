"""Parties that a thread of their rank trains, while their ranks exchange: configuration -> pace."""

from __future__ import annotations

import numpy as np

from hpc_fl.assemble.pace import buffer_of
from hpc_fl.assemble.site import Site
from hpc_fl.assemble.work import make_loop_executor
from hpc_fl.rounds.ahead import Ahead
from hpc_fl.rounds.aside import Aside
from hpc_fl.rounds.live import Live
from hpc_fl.training.executor import LocalBuffers, samples_of


def make_live(site: Site) -> Live | Ahead | None:
    """Return the scheduler that trains in a background thread, if the mode has one (collective)."""
    config, parties = site.config, site.parties
    if not config.in_real_time:
        return None
    model = site.model.twin()
    own = LocalBuffers(model)
    executor = make_loop_executor(config, model, parties.store, site.work, own, site.stages)
    aside = Aside(executor, own, site.buffers)
    hosted = parties.store.party_ids
    if config.exchange.overlap:
        return Ahead(aside, site.cohort, hosted, config.rounds)
    bound = config.pace.options()["bound"] if config.pace is not None and config.keeps_pace == "ssp" else None
    weigh = np.zeros(config.parties)
    weigh[list(hosted)] = samples_of(parties.store, site.work.loss, hosted)
    site.transport.allreduce(weigh)
    weighing = np.flatnonzero(weigh).tolist()
    made = Live(
        aside,
        [party for party in hosted if weigh[party]],
        weighing,
        site.transport,
        site.ledger,
        buffer_of(config, len(weighing)),
        bound,
        **config.sends_apart,
    )
    if config.cohort.late == "next":
        made.few, made.from_start = False, True
    return made
