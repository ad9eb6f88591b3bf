"""Keeps the user's evaluation function informed of the round."""

from collections.abc import Mapping
from dataclasses import dataclass

from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.training.evaluation.function import IsolatedFunction


@dataclass(eq=False)
class EvaluationRounds(Callback):
    """Counts the rounds for :class:`hpc_fl.EvaluationContext`, and says what the run does not measure.

    Attributes:
        function: The user's function.
        skips_noise: Whether a run without that function would measure the noise of 1-bit.
    """

    may_run_late = True

    function: IsolatedFunction
    skips_noise: bool

    def on_resume(self, rounds_done: int) -> None:
        self.function.rounds_done = rounds_done

    def before_round(self, round_: int) -> None:
        self.function.rounds_done = round_ + 1

    def summary(self) -> Mapping[str, str]:
        return {"1-bit noise": "not measured with your evaluation function"} if self.skips_noise else {}
