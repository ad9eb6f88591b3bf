"""Checks the runs in which the user writes the method: with a server function, weights, or nothing shared."""

from __future__ import annotations

from collections.abc import Iterator

from hpc_fl.config import options as o
from hpc_fl.config.compatibility.protections import PROTECTIONS
from hpc_fl.config.compatibility.settings import restricted_settings
from hpc_fl.config.modes import Mode
from hpc_fl.config.schema import RunSchema


def check_server(config: RunSchema) -> Iterator[str]:
    """Yield an error for what ``training.server`` needs or excludes, beyond the allow-lists."""
    if config.training.server is None:
        return
    if config.training.local is None:
        yield (
            "training.server: given without training.local, which sends its messages. Pass local= too, or "
            "change the model in a Strategy."
        )
    if reason := _why_unchecked(config):
        yield f"training.server: {reason}. Remove one of the two."


def why_no_weight(config: RunSchema) -> str | None:
    """Return why a local function may not set ``context.weight``, or None if it may."""
    if o.SERVER_FUNCTION not in config.mode.options:
        return f"{config.mode} mode does not implement it"
    in_use = {setting.option for setting in restricted_settings(config)}
    for protection in PROTECTIONS:
        if protection.option in in_use and o.SERVER_FUNCTION not in protection.options:
            return f"{protection.title} cannot be combined with it: {protection.requirement}"
    if in_use & o.UPDATE_BASED_COHORTS:
        return f"cohort: {config.cohort.name} fills in for absent parties by the usual weights"
    return _why_unchecked(config)


def _why_unchecked(config: RunSchema) -> str | None:
    """Return which check of the run a party's message or weight would bypass, or None."""
    if config.data.local:
        return "with data.local, a site's policy could not check what leaves the site"
    if (rule := config.exchange.aggregator.name) != "mean":
        return f"with exchange.aggregator: {rule}, a Byzantine party could bypass the rule"
    return None


def why_must_share(config: RunSchema) -> str | None:
    """Return the setting that needs a shared parameter, with the reason, or None if there is none."""
    reasons = {
        "exchange.transforms: noise protects only what is shared": config.exchange.noise is not None,
        "training.dp would have to cover each party's own model and scores": config.training.dp is not None,
        "exchange.secure would have nothing to sum": config.exchange.secure is not None,
        "data.local would leave the sites nothing to exchange": config.data.local,
        "student needs a global model to learn from": config.student is not None,
        f"cohort: {config.cohort.name} chooses by the size of the shared update": (
            f"cohort={config.cohort.name}" in o.UPDATE_BASED_COHORTS
        ),
        "evaluate.parties=false would leave the run without a score": not config.evaluate.parties,
        "exchange.topology would have nothing to mix": config.mode is Mode.GOSSIP,
        "training.buffers averages a buffer by the rule mean": "mean" in config.training.buffers.values(),
    }
    return next((reason for reason, applies in reasons.items() if applies), None)
