"""Checks a run's configuration against a site's policy, without opening or importing anything."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from hpc_fl.config import Config
from hpc_fl.config.data import Files
from hpc_fl.config.modes import Mode
from hpc_fl.engine.agreement.conflict import Conflict
from hpc_fl.sites.policy.schema import Policy


def impose(policy: Policy, tree: dict[str, Any]) -> list[str]:
    """Write the settings that a policy fixes into a nested configuration, and return a warning for each."""
    data = tree["data"]
    warnings = []
    if tree["telemetry"]["audit"] is False:
        warnings.append("telemetry.audit: a site with a policy always keeps its audit log")
        tree["telemetry"]["audit"] = None
    if data["name"] != "files":
        return warnings
    if data["least"] < (least := policy.min_category_count or 0):
        warnings.append(f"data.least: this site's policy raises it from {data['least']} to {least}")
        data["least"] = least
    if policy.subject is not None:
        if data["subject"] not in (None, policy.subject):
            warnings.append(
                f"data.subject: this site's policy replaces {data['subject']} by {policy.subject}"
            )
        data["subject"] = policy.subject
    return warnings


def violations(policy: Policy, config: Config, chosen: Collection[str]) -> Iterator[Conflict]:
    """Yield a conflict for each setting that a policy forbids. ``chosen`` holds the site's own keys."""
    if policy.require_secure_aggregation and config.exchange.secure is None:
        yield Conflict("exchange.secure", "the policy requires secure aggregation; have the lead set it")
    if policy.require_full_cohort and (key := _partial_cohort(config, deadlines=True)):
        yield Conflict(key, "the policy requires every site in every round (require_full_cohort)")
    for entry in config.accept:
        if entry in policy.forbidden:
            yield Conflict("accept", f"the policy forbids {entry}; have the lead remove it")
    yield from _too_few_sites(policy.min_sites or 1, config)
    if policy.subject is not None or policy.min_category_count is not None:
        if config.data.name == "text":
            yield Conflict("data.name", "the policy's subject and min_category_count need tables, not text")
        headerless = isinstance(config.data, Files) and config.data.columns
        if policy.subject and headerless and "data.columns" not in chosen:
            yield Conflict(
                "data.columns", "it decides which column the policy's subject is; set it at this site"
            )
    if policy.max_epsilon is not None:
        for key, reason in _without_own_epsilon(config):
            yield Conflict(key, f"the policy has max_epsilon, but {reason}")


def _partial_cohort(config: Config, *, deadlines: bool) -> str | None:
    """Return the key by which a round can combine the updates of only some of the sites, if any."""
    cohort = config.cohort
    is_partial = {
        "cohort.name": cohort.name != "all",
        "cohort.first": cohort.first is not None,
        "cohort.within": deadlines and cohort.within is not None,
        "pace" if config.pace else "strategy.name": config.keeps_pace != "synchronous",
        "exchange.topology": config.exchange.topology is not None,
    }
    return next((key for key, applies in is_partial.items() if applies), None)


def _too_few_sites(fewest: int, config: Config) -> Iterator[Conflict]:
    """Yield a conflict for each setting under which a round may have fewer than ``fewest`` sites."""
    if fewest == 1:
        return
    if config.exchange.secure is None:  # Only secure aggregation can withhold a round that has too few.
        if key := _partial_cohort(config, deadlines=False):
            yield Conflict(key, f"a round could have fewer sites than the policy's min_sites of {fewest}")
        return
    # Only some kinds of cohort have a size, or a list of each round's parties.
    sizes = {"cohort.size": getattr(config.cohort, "size", None), "cohort.first": config.cohort.first}
    sizes["cohort.rounds"] = min(map(len, getattr(config.cohort, "rounds", ())), default=None)
    for key, size in sizes.items():
        if size is not None and size < fewest:
            yield Conflict(key, f"a round has {size} parties, but the policy's min_sites is {fewest}")


def _without_own_epsilon(config: Config) -> Iterator[tuple[str, str]]:
    """Yield the keys for which the noise that this site adds would not cover what it sends, with reasons."""
    noise = config.exchange.noise
    data = config.data
    if noise is None and config.training.dp is None:
        yield "training.dp", "the run adds no noise. It needs training.dp, or clip and local noise."
    if noise is not None and noise.where != "local":
        yield "exchange.transforms", f"other ranks add {noise.where} noise, which this site cannot verify"
    if config.mode is Mode.VERTICAL:
        yield "partition.name", "a vertical run has no epsilon"
    if config.training.balance_classes:
        yield "training.balance_classes", "class counts would be sent without noise"
    if isinstance(data, Files) and data.prepare != "none" and not (data.ranges or data.categories):
        yield (
            "data.prepare",
            "fitted preprocessing sends statistics without noise. Declare data.ranges and data.categories, "
            "or set data.prepare=none.",
        )
