"""The round loop's decision on what follows a round."""

from dataclasses import dataclass

from hpc_fl.engine.callbacks.base import PartyPlacement


@dataclass(frozen=True, kw_only=True)
class Decision:
    """Whether a round is saved, and whether the run continues after it. All ranks reach equal decisions.

    A run *ends* when it is complete or has failed. It is *stopped*, and can resume, when a signal, the job's
    time limit or a callback interrupts it.

    Attributes:
        ends: Whether the run is complete or has failed.
        failure: Why the run cannot continue, or None.
        stopped: What has interrupted the run, or None.
        stopped_while_saving: Whether the stop came during the round's checkpoint, and so after its record.
        is_scheduled: Whether ``checkpoint.every`` asks for a checkpoint.
        is_timed: Whether ``checkpoint.seconds`` asks for a checkpoint.
        placement: The ranks' parties with which a new session is to continue the run, or None.
    """

    ends: bool
    failure: str | None = None
    stopped: str | None = None
    stopped_while_saving: bool = False
    is_scheduled: bool = False
    is_timed: bool = False
    placement: PartyPlacement | None = None

    @property
    def continues(self) -> bool:
        """Whether this session trains another round."""
        return not self.ends and self.stopped is None and self.placement is None

    @property
    def plans_checkpoint(self) -> bool:
        """Whether the round is saved whatever the clocks say."""
        return self.ends or self.is_scheduled
