"""Read the configuration of a stored run that an earlier release began.

Releases up to format 3 accepted some options in modes where they had no effect, or a wrong one. These
combinations are errors in a new run. A stored run must still open and resume, so the option is reset to the
value that comes closest to what the run did, with a warning.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from functools import reduce
from typing import Any, Final, cast

from pydantic import ValidationError

from hpc_fl.checkpoint.migrations import FORMAT, migrate_config
from hpc_fl.compression.defaults import AUTO_BLOCK
from hpc_fl.compression.four_bits import is_four_bits
from hpc_fl.compression.specs import GOSSIP_RATIO, SIGN_BLOCK, USUAL_RATIO
from hpc_fl.config.aggregators import Counting, Robust
from hpc_fl.config.compatibility.exchange import compares_too_few_updates, ignores_global_k
from hpc_fl.config.compatibility.strategy import votes_over_tracked_updates
from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.config.modes import Mode
from hpc_fl.config.overrides import is_bare_name
from hpc_fl.config.run import Config
from hpc_fl.config.schema import RunSchema
from hpc_fl.config.section import Named

_LAST_FORMAT_WITHOUT_DECLARED_SUPPORT: Final = 3
_LAST_FORMAT_WITHOUT_LOOKAHEAD: Final = 5
_LAST_FORMAT_WITH_RESETTING_NAMES: Final = 7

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


def keep_earlier_defaults(requested: dict[str, Any], stored: Mapping[str, Any]) -> None:
    """Give the ``requested`` exchange section of a resume the ``stored`` values that once were the defaults.

    The file that a run was started with then still describes it. Both sections have all their keys.
    """
    if (requested["gossip"]["method"], stored["gossip"]["method"]) == ("auto", "choco"):
        requested["gossip"]["method"] = "choco"

    codec = stored["codec"]
    if is_four_bits(codec) and is_four_bits(requested["codec"]):  # The long spelling may state its block.
        requested["codec"] = dict(codec)

    # The default block of 1-bit has changed. A request with a later default continues with the stored block.
    defaults = [codec | {"block": block} for block in (AUTO_BLOCK, SIGN_BLOCK)]
    had_earlier_block = codec["name"] == "onebit" and codec["block"] in (None, SIGN_BLOCK)
    if had_earlier_block and requested["codec"] in defaults:
        requested["codec"] = dict(codec)
        if codec["block"] is None:
            logger.warning(
                "exchange.codec: the run began with one scale for all signs, and continues with it"
            )

    # So has the default ratio of top-k under gossip.
    had_usual_ratio = (
        stored["topology"] is not None and codec["name"] == "topk" and codec["ratio"] == USUAL_RATIO
    )
    if had_usual_ratio and requested["codec"] == codec | {"ratio": GOSSIP_RATIO}:
        requested["codec"] = dict(codec)
        logger.warning("exchange.codec: the run began with a ratio of %g, and continues with it", USUAL_RATIO)


def earlier_reading(config: Config, stored: Config, first_format: int) -> dict[str, Any]:
    """Return the ``stored`` sections that a run's release read differently from the settings of ``config``.

    Up to format 7, a bare name reset the other keys of its section, and no schedule cycled the momentum.
    The command that started such a run must still resume it. The result is by dotted key.
    """
    if first_format > _LAST_FORMAT_WITH_RESETTING_NAMES:
        return {}

    readings: dict[str, Any] = {}
    for key, value in config.origin.overrides:
        stored_section = _section(stored, key)
        current_section = _section(config, key)
        # A bare name is an override such as strategy=fedadam, which gives only a component's name.
        if (
            is_bare_name(key, value)
            and isinstance(stored_section, Named)
            and stored_section.name == value
            and stored_section != current_section
        ):
            # The name reset its section, and with it the earlier overrides inside that section.
            readings = {
                earlier_key: reading
                for earlier_key, reading in readings.items()
                if not f"{earlier_key}.".startswith(f"{key}.")
            }
            readings[key] = stored_section.model_dump(mode="json")
        elif any(f"{key}.".startswith(f"{section}.") for section in readings):
            readings[key] = value  # A key after the name counted then, too.

    schedule = config.training.schedule
    if schedule is not None and schedule.cycles_momentum:
        readings["training.schedule.cycle_momentum"] = False
    return readings


def _section(config: Config, key: str) -> object:
    """Return the value at a dotted key, or None if there is none."""
    return reduce(lambda section, name: getattr(section, name, None), key.split("."), cast("object", config))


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
