"""Builds what limits the scores that leave a site under ``data.local`` and ``exchange.secure``."""

from __future__ import annotations

from urllib.parse import quote

import numpy as np

from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.scores import FINAL_HISTOGRAM, MINIMUM_COUNT, SCORE_SUMS
from hpc_fl.config import Config
from hpc_fl.config.data import Files
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.assemble.training.masked_sums import masked_sum, masks_scores
from hpc_fl.engine.rundir import RunDir
from hpc_fl.sites.scores.masking import Masking
from hpc_fl.sites.scores.score_sharing import ScoreSharing


def minimum_count(config: Config) -> int:
    """Return this site's ``data.least``, or its default for data that have no such key."""
    return int(getattr(config.data, "least", Files.model_fields["least"].default))


def make_masking(context: RunContext) -> Masking | None:
    """Return the limits on the scores of all sites together, if there are any. Every rank must call this."""
    if not masks_scores(context.config):
        return None
    settings = allgather_integers(declare(context.transport, MINIMUM_COUNT), minimum_count(context.config))
    # The strictest site decides. A shared test set needs no minimum, since every site has its rows.
    least = int(np.max(settings)) if context.parties.test is None else 0
    return Masking(masked_sum(context.transport, context.ledger, SCORE_SUMS), least)


def site_file_name(context: RunContext) -> str | None:
    """Return the name of this rank's first party as a file name, or None if the rank has no party."""
    store = context.parties.store
    if not len(store):
        return None
    name = quote(store.names[store.party_ids[0]], safe=" ")[:200]
    return name if name.strip(".") else f"party{name}"  # "." and ".." would name folders.


def make_score_sharing(context: RunContext, folder: RunDir) -> ScoreSharing | None:
    """Return the callback that shares final scores, or None if scores are not masked (collective)."""
    masking = make_masking(context)
    if masking is None:
        return None
    name = site_file_name(context)
    return ScoreSharing(
        transport=context.transport,
        ledger=context.ledger,
        masking=masking,
        add_histogram=masked_sum(context.transport, context.ledger, FINAL_HISTOGRAM),
        least=minimum_count(context.config),
        sizes=dict(zip(context.parties.store.names, context.parties.sizes.tolist(), strict=True)),
        by_party=context.config.evaluate.parties,
        classifies=context.work.loss.classifies,
        history=None if name is None else folder.path / f"shared-scores-{name}.txt",
    )
