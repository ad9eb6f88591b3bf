"""The final status of a run, as the round loop returns it."""

from dataclasses import dataclass

from hpc_fl.engine.callbacks.base import PartyPlacement
from hpc_fl.training.evaluation.evaluate import Scores


@dataclass(frozen=True)
class Outcome:
    """The final status of a run.

    Attributes:
        rounds_done: The number of completed rounds, including those before a resume.
        stopped: The signal or the time limit that ended the run early, or None.
        scores: The last evaluation.
        seconds: The wall time since the run was started or resumed.
        failure: Why the run could not continue, or None.
        reached: The early-stopping target or privacy budget that ended the run, or None.
        elapsed: The wall time of all rounds, including those before a resume.
        bytes_sent: The bytes that all ranks sent, including those before a resume.
        placement: The placement with which the run is to continue, if load balancing moves parties.
        initial_scores: The test scores of the model before the first round, or None if it was not scored.
        rounds_planned: The run's ``rounds``, which a resume may have taken from the run folder.
    """

    rounds_done: int
    stopped: str | None
    scores: Scores | None
    seconds: float
    failure: str | None = None
    reached: str | None = None
    elapsed: float = 0.0
    bytes_sent: int = 0
    placement: PartyPlacement | None = None
    initial_scores: Scores | None = None
    rounds_planned: int = 0

    @property
    def reason(self) -> str:
        """A short description of the reason for the run's end."""
        if self.failure is not None:
            return "failed"
        if self.stopped is not None:
            return f"stopped by {self.stopped}"
        return "completed" if self.reached is None else f"completed: {self.reached}"
