"""A reason for a site to refuse a run, and the collective by which all ranks learn of it."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.policy import CONSENT
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.errors import ConfigError, few


@dataclass(frozen=True)
class Conflict:
    """A reason for a site to refuse a run.

    Attributes:
        key: The configuration or policy key. The other ranks learn it.
        reason: What is wrong and what to do. It may quote values and paths, and stays at the site.
    """

    key: str
    reason: str

    def __str__(self) -> str:
        return f"{self.key}: {self.reason}"


def require_consent(
    transport: Transport, site: str, conflicts: Sequence[Conflict], **facts: object
) -> list[dict[str, Any]]:
    """Print this site's conflicts, and end the run if any site has one. Every rank must call this.

    Args:
        transport: All ranks of the run.
        site: This site's name.
        conflicts: This site's conflicts.
        **facts: JSON values for the other ranks.

    Returns:
        Each rank's facts.

    Raises:
        ConfigError: On every rank, with the sites that refuse and their keys.
    """
    for conflict in conflicts:
        print_and_log(__name__, logging.ERROR, f"{site} refuses the run: {conflict}")

    keys = list(dict.fromkeys(conflict.key for conflict in conflicts))
    refusal = {"site": site, "keys": keys} if keys else {}
    answers = allgather_json(declare(transport, CONSENT), refusal | facts)
    refusals = [f"{answer['site']} refuses {few(answer['keys'])}" for answer in answers if "keys" in answer]
    if refusals:
        raise ConfigError(
            f"the run conflicts with a site's settings or policy: {'; '.join(refusals[:8])}. That site's "
            "output says why."
        )
    return answers


def conflicts_of(error: ConfigError) -> list[Conflict]:
    """Turn each line of a validation error into a conflict. Only its key, not the values, may be sent."""
    conflicts = []
    for line in str(error).splitlines():
        key, _, reason = line.partition(": ")
        if reason and " " not in key:
            conflicts.append(Conflict(key, reason))
        else:
            conflicts.append(Conflict("configuration", line))
    return conflicts
