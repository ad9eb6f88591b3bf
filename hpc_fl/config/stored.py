"""Read the configuration of a stored run that an earlier release began.

Releases up to format 3 accepted some options in modes where they had no effect, or a wrong one. These
combinations are errors in a new run. A stored run must still open and resume, so the option is reset to the
value that comes closest to what the run did, with a warning.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from typing import Any, Final

from pydantic import ValidationError

from hpc_fl.checkpoint.migrations import FORMAT, migrate_config
from hpc_fl.config.aggregators import Counting, Robust
from hpc_fl.config.compatibility.exchange import compares_too_few_updates, ignores_global_k
from hpc_fl.config.compatibility.strategy import votes_over_tracked_updates
from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.config.modes import Mode
from hpc_fl.config.schema import RunSchema

_LAST_FORMAT_WITHOUT_DECLARED_SUPPORT: Final = 3
_LAST_FORMAT_WITHOUT_LOOKAHEAD: Final = 5

logger = logging.getLogger(__name__)


def upgrade_config(tree: Mapping[str, Any], source: object = "format", since: int = FORMAT) -> dict[str, Any]:
    """Return a configuration as this release would have written it, without its ``format`` key.

    Args:
        tree: The configuration as nested mappings.
        source: The file that it was read from, for messages.
        since: Its format, if it has no ``format`` key.

    Raises:
        ConfigError: If the format is newer than this release.
    """
    upgraded = migrate_config(tree, source, since)
    if tree.get("format", since) <= _LAST_FORMAT_WITHOUT_LOOKAHEAD:
        _name_gossip_method(upgraded)
    if tree.get("format", since) > _LAST_FORMAT_WITHOUT_DECLARED_SUPPORT:
        return upgraded

    try:
        config = RunSchema.model_validate(upgraded)
    except ValidationError:
        return upgraded  # The caller validates the tree, and explains its errors.
    for key, value in _resets(config):
        # Walk down the dotted key, so that holder[name] is its entry in the tree.
        section, *path = key.split(".")
        holder = upgraded
        name = section
        for part in path:
            if not isinstance(holder.get(name), dict):  # Expand a default, or a section given by its name.
                holder[name] = {} if holder.get(name) is None else {"name": holder[name]}
            holder = holder[name]
            name = part
        holder[name] = value
        logger.warning(
            "%s: %s is read as %r, because the stored value does not work in this run",
            source,
            key,
            value,
        )
    return upgraded


def _name_gossip_method(tree: dict[str, Any]) -> None:
    """Replace ``exchange.gossip.method: auto`` by ``choco`` where that was its meaning."""
    try:
        section = ExchangeSection.model_validate(tree.get("exchange"))
    except ValidationError:
        return  # The caller validates the tree, and explains its errors.
    has_auto = "method" in section.gossip.model_fields_set and section.gossip.method == "auto"
    if section.topology is not None and has_auto and section.codec.spec.mixed_by[:1] == ("choco",):
        tree["exchange"]["gossip"]["method"] = "choco"


def _resets(config: RunSchema) -> Iterator[tuple[str, object]]:
    """Yield the keys to change in a stored configuration, with their new values."""
    exchange = config.exchange
    rule = config.exchange.aggregator
    attack = config.attack
    mode = config.mode
    if compares_too_few_updates(config) or (config.cohort.name == "lazy" and isinstance(rule, Robust)):
        yield "exchange.aggregator", {"name": "mean"}
        yield "exchange.collective", "allgather"  # The rule implied it, and checkpoints hold its state.
    elif isinstance(rule, Counting) and config.keeps_pace != "synchronous":
        most_attackers = rule.most_attackers(config.expected_updates)
        if rule.attackers > most_attackers:
            yield "exchange.aggregator.attackers", most_attackers
    if votes_over_tracked_updates(config):
        yield "exchange.collective", "allgather"
    if ignores_global_k(config):
        yield "exchange.sparse.global_k", False
    if mode is Mode.OVERLAP and exchange.own_elements:
        yield "exchange.overlap", False
    if config.training.solver is not None and config.training.solver.name == "cocoa":
        yield from _cocoa_resets(config)
    if config.student and config.training.optimizer.name == "LBFGS":
        yield "student", None  # Its first step ended such a run.
    if config.strategy.spec.pairwise and exchange.gossip.radius is not None:
        yield "exchange.gossip.radius", None
    if attack is not None:
        vertical = mode is Mode.VERTICAL and (attack.name == "nan" or config.data.local)
        if vertical or (attack.name == "a_little" and config.single_update):
            # Without its attack, a section with no other keys would turn virtual time on, so it goes too.
            yield ("simulate", None) if config.timing is None else ("simulate.attack", None)


def _cocoa_resets(config: RunSchema) -> Iterator[tuple[str, object]]:
    cohort = config.cohort
    secure = config.exchange.secure
    if cohort.reweights:
        yield "cohort", {"name": "all", "first": cohort.first, "within": cohort.within, "late": "drop"}
    elif cohort.late == "next":
        yield "cohort.late", "drop"  # The first late update ended such a run.
    if config.mode is Mode.VIRTUAL_SSP:
        yield "pace", None  # So did the first stale update.
    if secure is not None and secure.bits < 32:
        yield "exchange.secure.bits", 32
