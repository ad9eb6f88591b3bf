"""Builds the rounds of a vertical run, whose parties have different features of the same samples."""

from __future__ import annotations

from functools import partial
from typing import Any

from hpc_fl.compression.registry import CODECS
from hpc_fl.engine.assemble.context import ExchangeContext, RunContext
from hpc_fl.engine.assemble.exchanges.transforms import build_transforms, make_transforms
from hpc_fl.engine.assemble.training.work import targets_of
from hpc_fl.engine.parties.parties import Alignment
from hpc_fl.engine.plan.data.data_privacy import VERTICAL_NO_BOUND
from hpc_fl.engine.rounds import VerticalRounds
from hpc_fl.engine.rounds.vertical import LocalColumns
from hpc_fl.exchange import Transforms
from hpc_fl.privacy.mechanism import GaussianMechanism
from hpc_fl.privacy.packages import require_packages
from hpc_fl.privacy.record import Event


def make_vertical(context: RunContext, shared: dict[str, Any]) -> VerticalRounds:
    """Build the rounds of a vertical run. ``shared`` holds the arguments of :class:`Rounds`."""
    parties = context.parties
    section = context.config.exchange
    columns = parties.dataset.columns
    linked = parties.linked
    assert columns is not None
    assert parties.test is not None
    rank_of_party_0 = next(rank for rank, hosted in enumerate(parties.placement) if 0 in hosted)
    recipe = None if linked is None else linked.own_recipe
    dense = not section.compresses
    transforms, mechanism = _protection(ExchangeContext(**vars(context)))
    return VerticalRounds(
        parties=context.config.parties,
        columns=[columns[party] for party in parties.store.party_ids],
        store=parties.store,
        work=context.work,
        transport=context.transport,
        ledger=context.ledger,
        test=parties.test,
        judge=rank_of_party_0 if linked is None else linked.judge,
        codec=None if dense else section.codec.make(CODECS, (1,), seed=context.config.seed),
        transforms=transforms,
        mechanism=mechanism,
        targets=targets_of(recipe, context.work.loss),
        measured_by=getattr(context.work.loss, "plain", None),
        apart=None if linked is None else _local_columns(context, linked),
        **shared,
    )


def _protection(context: ExchangeContext) -> tuple[Transforms | None, GaussianMechanism | None]:
    """Return the transforms of activations, and the mechanism that replaces a final clip and its noise."""
    config = context.config
    if (noise := config.exchange.noise) is None:
        transforms = make_transforms(context) if config.exchange.transforms else None
        return transforms, None

    require_packages()
    context.record.no_bound(VERTICAL_NO_BOUND)
    clip = config.exchange.transforms[-2]  # The last one is the noise.
    event = Event("sample", noise.multiplier, "replace_one")
    earlier_transforms = Transforms(build_transforms(context, config.exchange.transforms[:-2]))
    mechanism = GaussianMechanism(clip.options()["norm"], event, context.record)
    return earlier_transforms, mechanism


def _local_columns(context: RunContext, linked: Alignment) -> LocalColumns:
    """Return this site's features of the rows without a target, and the function that writes their scores."""
    return LocalColumns(
        linked.unlabelled_rows().to(context.model.device),
        partial(linked.write_unlabelled_scores, context.config.data.options()["id"]),
    )
