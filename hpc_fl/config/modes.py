"""The modes in which a run can execute its rounds."""

from __future__ import annotations

from enum import StrEnum


class Mode(StrEnum):
    """How the rounds of a run are executed. ``Config.mode`` resolves a configuration into one of these."""

    SYNCHRONOUS = "synchronous"
    DEADLINE = "deadline"
    LATE_NEXT = "late-next"
    OVERLAP = "overlap"
    ASYNCHRONOUS = "asynchronous"
    SSP = "ssp"
    VIRTUAL_SYNCHRONOUS = "virtual-synchronous"
    VIRTUAL_DEADLINE = "virtual-deadline"
    VIRTUAL_LATE_NEXT = "virtual-late-next"
    VIRTUAL_ASYNCHRONOUS = "virtual-asynchronous"
    VIRTUAL_SSP = "virtual-ssp"
    STREAMING = "streaming"
    GOSSIP = "gossip"
    VERTICAL = "vertical"

    @property
    def virtual_time(self) -> bool:
        """Whether arrival times come from ``simulate`` instead of the wall clock."""
        return self.startswith("virtual-")

    @property
    def trains_in_background(self) -> bool:
        """Whether a background thread of each rank trains while the main threads exchange updates."""
        return self in (Mode.LATE_NEXT, Mode.OVERLAP, Mode.ASYNCHRONOUS, Mode.SSP)
