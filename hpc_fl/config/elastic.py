"""The ``elastic`` section of the configuration."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from hpc_fl.comm.membership_protocol import Rules
from hpc_fl.config.section import Section
from hpc_fl.core.limits import Count, Positive


class Elastic(Section):
    """Fault tolerance. Times are in seconds.

    Attributes:
        enabled: Continue when workers are lost. ``--elastic`` sets this.
        silence: A host or a link that is silent for this long is lost.
        wait: The longest wait for enough workers, for the store, or for space on the disk.
        round_timeout: A worker that is still computing this long after the last commit has hung.
        min_ranks: The fewest ranks with which training continues.
        replicas: The number of other ranks that keep a copy of each party's state.
        residuals: Whether a lost rank's error-feedback residuals are dropped, or replicated in every round.
            Under a lossy codec, this includes the parties' optimiser state and unsent changes.
    """

    enabled: bool = False
    silence: Annotated[float, Field(ge=0.25)] = Rules.silence
    wait: Positive = Rules.wait
    round_timeout: Positive = Rules.round_timeout
    min_ranks: Count = Rules.min_ranks
    replicas: Count = 1
    residuals: Literal["drop", "replicate"] = "drop"

    def rules(self) -> Rules:
        """Return the limits that the coordinator applies."""
        return Rules(self.silence, self.wait, self.round_timeout, self.min_ranks)
