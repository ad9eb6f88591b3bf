"""Builds the transforms of an exchange, such as clipping, from the configuration."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import CLIPPING_COUNTS
from hpc_fl.config.section import Named
from hpc_fl.engine.assemble.context import ExchangeContext, first_not_none
from hpc_fl.engine.plan.components import component
from hpc_fl.exchange import Transforms
from hpc_fl.exchange.robust.attack import NanAttack


def make_transforms(context: ExchangeContext) -> Transforms:
    """Build the configured transforms in their order."""
    of_feature = first_not_none(feature.make_transforms(context) for feature in context.features)
    if of_feature is not None:
        return of_feature
    return Transforms(build_transforms(context, context.config.exchange.transforms))


def build_transforms(context: ExchangeContext, sections: Sequence[Named], **replaced: Any) -> list[Any]:
    """Construct the transforms of ``sections``. Each takes those arguments that it has parameters for."""
    arguments: dict[str, Any] = {
        "counts": context.counts,
        "segments": [segment.stop - segment.start for segment in context.segments],
        "transport": context.transport,
        "ledger": context.ledger,
        "expected": context.cohort.expected(),
        "add_up": partial(_add_up, context),
        **replaced,
    }
    attack = context.config.attack
    transforms: list[Any] = [NanAttack(attack.parties)] if attack is not None and attack.name == "nan" else []
    for section in sections:
        # A factory with a `clip` parameter gets the preceding transform.
        clip = {"clip": transforms[-1]} if transforms else {}
        transforms.append(component(section, "exchange.transforms", **arguments, **clip)())
    return transforms


def _add_up(context: ExchangeContext, number: float, deviation: float) -> float:
    """Sum a count of clipped updates over the ranks."""
    assert not deviation, "a run with noise has its own sum"
    total = torch.tensor([number], dtype=torch.float32)
    declare(context.transport, CLIPPING_COUNTS).allreduce(total)
    return total.item()
