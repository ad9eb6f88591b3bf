"""Compares the privacy that a site asks for with the privacy that a run has."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from hpc_fl.config.privacy import ClipSection, NoiseSection
from hpc_fl.config.schema import RunSchema
from hpc_fl.config.section import Named
from hpc_fl.engine.agreement.conflict import Conflict

_TRUST: Final = ("local", "distributed", "central")
"""The places where noise is added, by how much a site must rely on other ranks."""


def weakened_requests(own: RunSchema, run: RunSchema) -> Iterator[Conflict]:
    """Yield a conflict for each privacy setting of ``own`` that ``run`` lacks or weakens."""
    for key, asked, got, holds in _comparisons(own, run):
        if not holds:
            yield Conflict(
                key,
                f"this site asks for {_shown(asked)}, but the run has {_shown(got)}, which does not protect "
                "as well. Have it set for all sites, in the configuration of the lead (rank 0).",
            )


def _comparisons(own: RunSchema, run: RunSchema) -> Iterator[tuple[str, Any, Any, bool]]:
    """Yield (key, the site's value, the run's value, whether the run's value suffices)."""
    yield "data.local", own.data.local, run.data.local, run.data.local or not own.data.local

    if (asked := own.exchange.secure) is not None:
        got = run.exchange.secure
        yield "exchange.secure", "secure aggregation", got, got is not None
        if got is not None:
            yield (
                "exchange.secure.threshold",
                asked.threshold,
                got.threshold,
                got.threshold >= asked.threshold,
            )
            yield "exchange.secure.by", asked.by, got.by, asked.by in ("masks", got.by)
            yield (
                "exchange.secure.elements",
                asked.elements,
                got.elements,
                got.elements in ("random", asked.elements),
            )

    if (dp := own.training.dp) is not None:
        run_dp = run.training.dp
        yield "training.dp", "DP-SGD", run_dp, run_dp is not None
        if run_dp is not None:
            enough = (run_dp.multiplier or 0) >= (dp.multiplier or 0)
            yield "training.dp.multiplier", dp.multiplier, run_dp.multiplier, enough
            yield "training.dp.norm", dp.norm, run_dp.norm, run_dp.norm <= dp.norm
            yield "training.dp.sampling", dp.sampling, run_dp.sampling, run_dp.sampling == dp.sampling

    transforms = run.exchange.transforms
    for wanted in own.exchange.transforms:
        covered = any(_covers(used, wanted) for used in transforms)
        yield "exchange.transforms", wanted.model_dump(), [used.model_dump() for used in transforms], covered

    budget = own.privacy
    allowed = run.privacy
    if budget.epsilon is not None:
        within = allowed.epsilon is not None and allowed.epsilon <= budget.epsilon
        yield "privacy.epsilon", budget.epsilon, allowed.epsilon, within
    # The default delta is a request only if the site asks for noise, or has changed the privacy section.
    if dp is not None or own.exchange.noise is not None or budget != type(budget)():
        yield "privacy.delta", budget.delta, allowed.delta, allowed.delta <= budget.delta


def _covers(got: Named, asked: Named) -> bool:
    """Return whether the transform ``got`` protects at least as well as ``asked``."""
    if isinstance(got, ClipSection) and isinstance(asked, ClipSection):
        return got.norm <= asked.norm and got.per_segment >= asked.per_segment
    if isinstance(got, NoiseSection) and isinstance(asked, NoiseSection):
        return got.multiplier >= asked.multiplier and _TRUST.index(got.where) <= _TRUST.index(asked.where)
    return got.model_dump() == asked.model_dump()


def _shown(value: object) -> str:
    return "none" if value in (None, []) else str(value)
