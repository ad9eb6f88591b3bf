"""Compares the privacy that a site asks for with the privacy that a run has."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from hpc_fl.config.accept import ACCEPTABLE, accept_setting
from hpc_fl.config.privacy import ClipSection, NoiseSection
from hpc_fl.config.schema import RunSchema
from hpc_fl.config.section import Named
from hpc_fl.engine.agreement.conflict import Conflict

_TRUST: Final = ("local", "distributed", "central")
"""The places where noise is added, by how much a site must rely on other ranks."""


def weakened_requests(site: RunSchema, run: RunSchema) -> Iterator[Conflict]:
    """Yield a conflict for each privacy setting of ``site`` that ``run`` lacks or weakens."""
    for entry in run.accept:
        if run.data.local and entry not in site.accept:
            yield Conflict(
                "accept",
                f"the lead (rank 0) lists {entry}, and this site does not. {ACCEPTABLE[entry]} To agree, add "
                f"{accept_setting(run.accept)} to this site's settings.",
            )
    for key, asked, in_run, holds in _comparisons(site, run):
        if not holds:
            yield Conflict(
                key,
                f"this site asks for {_shown(asked)}, but the run has {_shown(in_run)}, which does not "
                "protect as well. Have it set for all sites, in the configuration of the lead (rank 0).",
            )


def _comparisons(site: RunSchema, run: RunSchema) -> Iterator[tuple[str, Any, Any, bool]]:
    """Yield (key, the site's value, the run's value, whether the run's value suffices)."""
    yield "data.local", site.data.local, run.data.local, run.data.local or not site.data.local

    if (asked := site.exchange.secure) is not None:
        run_secure = run.exchange.secure
        yield "exchange.secure", "secure aggregation", run_secure, run_secure is not None
        if run_secure is not None:
            yield (
                "exchange.secure.threshold",
                asked.threshold,
                run_secure.threshold,
                run_secure.threshold >= asked.threshold,
            )
            yield "exchange.secure.by", asked.by, run_secure.by, asked.by in ("masks", run_secure.by)
            yield (
                "exchange.secure.elements",
                asked.elements,
                run_secure.elements,
                run_secure.elements in ("random", asked.elements),
            )

    if (dp := site.training.dp) is not None:
        run_dp = run.training.dp
        yield "training.dp", "DP-SGD", run_dp, run_dp is not None
        if run_dp is not None:
            enough = (run_dp.multiplier or 0) >= (dp.multiplier or 0)
            yield "training.dp.multiplier", dp.multiplier, run_dp.multiplier, enough
            yield "training.dp.norm", dp.norm, run_dp.norm, run_dp.norm <= dp.norm
            yield "training.dp.sampling", dp.sampling, run_dp.sampling, run_dp.sampling == dp.sampling

    transforms = run.exchange.transforms
    for wanted in site.exchange.transforms:
        covered = any(_covers(used, wanted) for used in transforms)
        yield "exchange.transforms", wanted.model_dump(), [used.model_dump() for used in transforms], covered

    budget = site.privacy
    allowed = run.privacy
    if budget.epsilon is not None:
        within = allowed.epsilon is not None and allowed.epsilon <= budget.epsilon
        yield "privacy.epsilon", budget.epsilon, allowed.epsilon, within
    # The default delta is a request only if the site asks for noise, or has changed the privacy section.
    if dp is not None or site.exchange.noise is not None or budget != type(budget)():
        yield "privacy.delta", budget.delta, allowed.delta, allowed.delta <= budget.delta


def _covers(used: Named, asked: Named) -> bool:
    """Return whether the transform ``used`` protects at least as well as ``asked``."""
    if isinstance(used, ClipSection) and isinstance(asked, ClipSection):
        clips_as_tightly = used.norm <= asked.norm
        clips_as_finely = used.per_segment or not asked.per_segment
        return clips_as_tightly and clips_as_finely
    if isinstance(used, NoiseSection) and isinstance(asked, NoiseSection):
        return used.multiplier >= asked.multiplier and _TRUST.index(used.where) <= _TRUST.index(asked.where)
    return used.model_dump() == asked.model_dump()


def _shown(value: object) -> str:
    return "none" if value in (None, []) else str(value)
