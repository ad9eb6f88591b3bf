"""A site's decision on the configuration that is about to run. Nothing here communicates or opens data."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from hpc_fl.config import Config, make_config
from hpc_fl.config.scopes import leaves
from hpc_fl.engine.agreement.conflict import Conflict, conflicts_of
from hpc_fl.errors import ConfigError
from hpc_fl.sites.policy import functions
from hpc_fl.sites.policy.conditions import impose, violations
from hpc_fl.sites.policy.paths import forbidden_files
from hpc_fl.sites.policy.reconcile import with_lead, with_rank_zero
from hpc_fl.sites.policy.schema import Policy
from hpc_fl.sites.policy.settings import SiteSettings


@dataclass(frozen=True)
class SiteRules:
    """The inputs, besides its configuration, with which a rank reviews a run.

    Attributes:
        policy: Its policy, if any.
        settings: Its settings, if it is a site that takes its configuration from a lead.
    """

    policy: Policy | None = None
    settings: SiteSettings | None = None


@dataclass(frozen=True)
class Review:
    """The result of :func:`review`.

    Attributes:
        config: The configuration to run, if there are no conflicts.
        conflicts: The reasons to refuse the run.
        warnings: The settings that are not taken as they were given.
        values: The leaves of ``config``, without the sections that objects from Python replace.
        unchecked: The functions whose names have passed, but which are yet to be imported and inspected.
    """

    config: Config
    conflicts: tuple[Conflict, ...]
    warnings: tuple[str, ...] = ()
    values: Mapping[str, Any] | None = None
    unchecked: tuple[functions.Reference, ...] = ()


def review(
    offered: Mapping[str, Any],
    requested: Mapping[str, Any],
    site_config: Config,
    rules: SiteRules,
    given: Collection[str] = (),
) -> Review:
    """Combine rank 0's configuration with this rank's settings and policy. No named module is imported.

    Args:
        offered: The nested configuration that rank 0 has chosen. It is not trusted.
        requested: The nested configuration with which rank 0 was started.
        site_config: The configuration with which this rank was started.
        rules: This rank's policy and settings.
        given: The sections ("model", "data") that objects from Python replace.
    """
    policy = rules.policy
    try:
        offered_config = make_config(offered)
        if rules.settings:
            reconciled = with_lead(offered_config, rules.settings)
        else:
            reconciled = with_rank_zero(offered_config, requested, site_config)
        warnings = list(reconciled.warnings)
        if policy:
            warnings += impose(policy, reconciled.tree)  # This also changes the tree.
        config = make_config(reconciled.tree)
    except ConfigError as error:
        return Review(site_config, tuple(conflicts_of(error)))

    values = {
        key: value for key, value in leaves(config.tree()).items() if key.partition(".")[0] not in given
    }
    conflicts = reconciled.conflicts
    unchecked = []
    if config.data.local:
        references = functions.references_in(values)
        patterns = None if policy is None else policy.functions
        unchecked = functions.untrusted(
            references, functions.references_in(reconciled.chosen), patterns or ()
        )
        if unlisted := list(functions.unlisted(references, patterns)):
            conflicts += unlisted
        else:
            conflicts += functions.refused_names(unchecked)

    if policy is not None and not site_config.data.local:
        reason = "a policy protects data that stay at their site; set data.local=true"
        conflicts.append(Conflict("data.local", reason))
    elif policy is not None:
        # Only the site's own patterns are expanded: one of rank 0's could search the whole file system.
        offered_files = {key: value for key, value in values.items() if reconciled.chosen.get(key) == value}
        conflicts += [
            *violations(policy, config, reconciled.chosen),
            *forbidden_files(offered_files, policy.files),
        ]
    return Review(config, tuple(conflicts), tuple(warnings), values, tuple(unchecked))
