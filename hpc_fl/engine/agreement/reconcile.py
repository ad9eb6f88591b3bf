"""Combines rank 0's configuration with that of another rank, without opening or importing anything."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from hpc_fl.config import Config
from hpc_fl.config.scopes import Scope, leaves, put, scope_of
from hpc_fl.config.values import same_value
from hpc_fl.engine.agreement.conflict import Conflict
from hpc_fl.engine.agreement.privacy_requests import weakened_requests
from hpc_fl.errors import few


@dataclass
class Reconciled:
    """The configuration that a site would run, and what stands against it.

    Attributes:
        tree: The nested configuration. It must not be run if there are conflicts.
        chosen: The values that the site has chosen itself, by dotted key.
        conflicts: The reasons to refuse the run.
        warnings: The settings that are not taken as they were given.
    """

    tree: dict[str, Any]
    chosen: Mapping[str, Any]
    conflicts: list[Conflict] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def with_rank_zero(
    offered: Config,
    requested: Mapping[str, Any],
    local: Config,
    use_own_files: Callable[[Reconciled, Mapping[str, Any]], object] | None = None,
) -> Reconciled:
    """Combine the configurations of ranks that a launcher started. Rank 0's wins, except over privacy.

    Args:
        offered: The configuration that rank 0 has chosen, which may come from a stored run.
        requested: The nested configuration with which rank 0 was started.
        local: The configuration with which this rank was started.
        use_own_files: Under ``data.local``, replaces the files that rank 0's leaves name by the site's own.
    """
    tree = offered.tree()
    own_tree = local.tree()
    values = leaves(tree)  # The settings by dotted key.
    chosen = leaves(own_tree)
    result = Reconciled(tree, chosen, [*weakened_requests(local, offered)])

    if offered.data.local:  # Each rank keeps its own data section, with its own paths.
        tree["data"] = own_tree["data"] | {"local": True, "online": offered.data.online}
        assert use_own_files is not None
        use_own_files(result, values)
    # This rank keeps the settings that each rank chooses for itself, except in the ``common`` sections.
    common = ("data.",) if offered.data.local else ("data.", "telemetry.")
    for key, value in chosen.items():
        if scope_of(key) is Scope.OWN and not key.startswith(common):
            put(tree, key, value)
    # These took effect when the ranks started.
    tree["comm"] |= {"timeout": local.comm.timeout, "threads": offered.comm.threads or local.comm.threads}

    # Warn of each setting that is replaced because rank 0 was started with another value. An argument that
    # only rank 0 has counts as None here.
    final = leaves(tree)
    everything = {key: None for key in final if ".args." in key} | chosen
    requested_otherwise = differing_keys(everything, leaves(requested))  # A resumed run resolves `auto`.
    changed = [key for key in differing_keys(everything, final) if key in requested_otherwise]
    if changed and not result.conflicts:
        result.warnings.append(f"rank 0's settings replace this rank's for {few(changed, 20)}")
    return result


def differing_keys(settings: Mapping[str, Any], other: Mapping[str, Any]) -> list[str]:
    """Return the keys of ``settings`` that differ in ``other``, without those of a replaced component."""
    # All dotted prefixes of the other's keys. A setting differs if ``other`` has a section there.
    sections = {key.rsplit(".", depth)[0] for key in other for depth in range(1, key.count(".") + 1)}
    differing = [key for key in settings if not same_value(other.get(key), settings[key]) or key in sections]
    # If a component's name differs, that key stands for all keys of its section.
    renamed = tuple(key.removesuffix("name") for key in differing if key.endswith(".name"))
    return [key for key in differing if key.endswith(".name") or not key.startswith(renamed)]
