"""Combines a lead's configuration with a site's own settings, without opening or importing anything.

A key's scope says who decides it. SHARED and PRIVACY keys are equal at all sites. For a LOCAL key the lead's
value is only a default, and for an OWN key it is ignored. ``chosen`` holds what the site has set itself.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final

from hpc_fl.config import Config
from hpc_fl.config.data import Files
from hpc_fl.config.load import make_section
from hpc_fl.config.schema import RunSchema
from hpc_fl.config.scopes import Scope, leaves, put, scope_of
from hpc_fl.config.values import as_stored_through_json, same_value
from hpc_fl.engine.agreement import reconcile
from hpc_fl.engine.agreement.conflict import Conflict
from hpc_fl.engine.agreement.privacy_requests import weakened_requests
from hpc_fl.engine.agreement.reconcile import Reconciled, differing_keys
from hpc_fl.errors import ConfigError, few
from hpc_fl.sites.policy.paths import locations_in
from hpc_fl.sites.policy.settings import FILE_DATA, SiteSettings

DEFAULT_LEAST: Final[int] = Files.model_fields["least"].default
_DEFAULTS: Final = leaves(RunSchema().tree())
_ABSENT: Final = object()
_COLUMN_CHOICES: Final = ("data.subject", "data.exclude", "data.features", "data.target", "data.id")


def with_lead(offered: Config, site: SiteSettings) -> Reconciled:
    """Apply a site's settings to its lead's configuration. Each takes effect, or is a conflict."""
    tree = offered.tree()
    lead_values = leaves(tree)
    # Reset the keys on which the lead has no say, and see what the site's settings would make of the rest.
    for key in lead_values:
        if scope_of(key) is Scope.OWN:
            put(tree, key, _DEFAULTS.get(key))
    try:
        wanted = make_section(RunSchema, site.applied_to(tree | {"accept": []}))  # A site accepts for itself.
    except ConfigError as error:
        conflicts = [Conflict(_own_key(line, site), _misfit(line)) for line in str(error).splitlines()]
        return Reconciled(tree, {}, conflicts)

    # The run keeps the lead's values, except for the data and the keys that a site decides.
    chosen = site.chosen(wanted)
    site_tree = wanted.tree()
    result = Reconciled(tree | {"data": site_tree["data"]}, chosen, [*weakened_requests(wanted, offered)])
    for key, value in leaves(site_tree).items():
        if scope_of(key) in (Scope.LOCAL, Scope.OWN):
            put(result.tree, key, value)
    _compare_shared(result, lead_values, use_own_locations(result, lead_values))
    result.conflicts += _data_conflicts(result.tree["data"], site)
    _protect_table(result, lead_values)
    return result


def _compare_shared(result: Reconciled, offered: Mapping[str, Any], replaced: Collection[str]) -> None:
    """Add a conflict for each setting that all ranks must share, and that differs from the lead's."""
    # With earlier conflicts, a differing privacy setting may be weaker, and must not be called better.
    weakened = bool(result.conflicts)
    for key in differing_keys(result.chosen, offered):
        scope = scope_of(key)
        site_value = result.chosen[key]
        if key in replaced or key == "accept" or site_value == "auto":
            continue
        # The lead may resume a run that stored its values through JSON. The run takes the lead's in any case.
        if key in offered and same_value(as_stored_through_json(site_value, offered[key]), offered[key]):
            continue
        if scope is Scope.SHARED or (scope is Scope.PRIVACY and site_value in (None, [])):
            lead_value = repr(offered[key]) if key in offered else "another setting"
            reason = (
                f"this site has {site_value!r}, but the lead has {lead_value}, and all sites need the same "
                "value. Remove the setting here, or have the lead change it."
            )
            result.conflicts.append(Conflict(key, reason))
        elif scope is Scope.PRIVACY and not weakened:
            result.warnings.append(
                f"{key}: the run has {offered.get(key)}, which protects better than {site_value}"
            )


def use_own_locations(result: Reconciled, offered: Mapping[str, Any]) -> set[str]:
    """Replace each file that rank 0 names by the site's own, or add a conflict. Return the replaced keys."""
    replaced = set()
    for key, value in leaves(result.tree).items():
        site_value = result.chosen.get(key, _ABSENT)
        # The site has named this very location itself.
        if site_value == value and (key.startswith("data.") or site_value == offered.get(key)):
            continue
        if not (locations := locations_in(key, value)):
            continue
        if site_value is not _ABSENT and site_value is not None and key != "exchange.transforms":
            put(result.tree, key, site_value)
            replaced.add(key)
        else:
            result.conflicts.append(
                Conflict(
                    key,
                    f"the lead (rank 0) names {few(locations, 3)}, which this site has not offered. To offer "
                    f"it, or a file in its place, add {key}=... to this site's settings.",
                )
            )
    return replaced


def _data_conflicts(data: Mapping[str, Any], site: SiteSettings) -> Iterator[Conflict]:
    if site.data is not None and data["name"] not in FILE_DATA:
        yield Conflict(
            "data.name",
            f"the lead has {data['name']}, which does not read the files of --data. To let it load its own "
            "data here, leave --data out.",
        )
    if data["name"] in FILE_DATA and data["train"] is None:
        yield Conflict("data.train", f"the run reads data.name: {data['name']}; name this site's with --data")
    named = [key for key in _COLUMN_CHOICES if site.values.get(key)]
    if named and data.get("columns") and "data.columns" not in site.values:
        yield Conflict(
            "data.columns",
            f"the lead names this site's columns, and would so decide what {named[0]} means. Give "
            "data.columns at this site too.",
        )


def _protect_table(result: Reconciled, offered: Mapping[str, Any]) -> None:
    """Keep the default ``data.least`` against a lower one from the lead, and the exclusions of both sides."""
    data = result.tree["data"]
    if data["name"] != "files":
        return
    if data["least"] < DEFAULT_LEAST and "data.least" not in result.chosen:
        result.warnings.append(
            f"data.least: the lead asks for {data['least']}, but this site keeps {DEFAULT_LEAST}. Only the "
            f"site's own setting data.least={data['least']} lowers it."
        )
        data["least"] = DEFAULT_LEAST
    data["exclude"] = list(dict.fromkeys([*offered.get("data.exclude", ()), *data["exclude"]]))


def _own_key(line: str, site: SiteSettings) -> str:
    """Return the site's key that a line of a validation error is about."""
    key = line.partition(":")[0]
    section = key.partition(".")[0]
    related = [site_key for site_key in site.values if site_key.partition(".")[0] == section]
    return key if key in related or not related else related[0]


def _misfit(line: str) -> str:
    return f"this site's settings do not fit the lead's configuration ({line})"


def with_rank_zero(offered: Config, requested: Mapping[str, Any], site_config: Config) -> Reconciled:
    """Combine the configurations of ranks that a launcher started. A site keeps its own files."""
    return reconcile.with_rank_zero(offered, requested, site_config, use_own_locations)
