"""The ``elastic`` section of the configuration."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from hpc_fl.comm.membership_protocol import Rules
from hpc_fl.config.section import Section
from hpc_fl.core.limits import Count, Positive


class Elastic(Section):
    """Fault tolerance."""

    enabled: bool = False
    """Continue when workers are lost. ``--elastic`` sets this."""
    silence: Annotated[float, Field(ge=0.25)] = Rules.silence
    """Seconds after which a silent host or link is lost."""
    wait: Positive = Rules.wait
    """The most seconds to wait for enough workers, for the store, or for space on the disk.

    The run then stops, and can be resumed.
    """
    round_timeout: Positive = Rules.round_timeout
    """Seconds after the last commit at which a worker that is still computing has hung.

    It also limits the start-up and the end of a run.
    """
    min_ranks: Count = Rules.min_ranks
    """The fewest ranks with which training continues. The store backend also needs half of the last group."""
    replicas: Count = 1
    """The number of other ranks that keep a copy of each party's state."""
    residuals: Literal["drop", "replicate"] = "drop"
    """``drop`` loses the error-feedback residuals of a lost rank, and under a lossy codec its optimiser state
    and unsent changes. ``replicate`` copies them in every round.
    """

    def rules(self) -> Rules:
        """Return the limits that the coordinator applies."""
        return Rules(self.silence, self.wait, self.round_timeout, self.min_ranks)
