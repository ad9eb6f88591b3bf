"""The result that a run returns."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from shlex import quote

from torch import nn

from hpc_fl.engine.outcome import Outcome
from hpc_fl.errors import ModelError
from hpc_fl.training.evaluation.scores import Scores


@dataclass(frozen=True)
class Result:
    """The result of a run, on every rank.

    Attributes:
        model: The whole trained module. If it was split over devices or ranks, it is on the CPU, as a private
            memory map of the last checkpoint that takes memory only where it is used. If the run has shared
            nothing, reading it raises ModelError.
        outcome: How the run ended, and its scores.
        run_dir: The run's folder, or None if none was kept.
        student: The distilled model, if one was configured.
        site_report: Under ``data.local``, this site's own report, or the folder with its records if no page
            was written. None on a rank without data.
        rank: This process's rank in the run, so that a script can let rank 0 alone write or print.
    """

    model: nn.Module = field(repr=False)
    outcome: Outcome
    run_dir: Path | None
    student: nn.Module | None = None
    site_report: Path | None = None
    rank: int = 0

    @property
    def accuracy(self) -> float | None:
        """The final test accuracy, or None for regression."""
        return None if self.outcome.scores is None else self.outcome.scores.accuracy

    @property
    def loss(self) -> float:
        """The final test loss."""
        return float("nan") if self.outcome.scores is None else self.outcome.scores.loss

    @property
    def initial_scores(self) -> Scores | None:
        """The test scores before the first round. None in a vertical run, and for sites' own test sets."""
        return self.outcome.initial_scores

    @property
    def metrics(self) -> dict[str, float]:
        """The final values of the user's evaluation metrics by name."""
        return {} if self.outcome.scores is None else dict(self.outcome.scores.metrics or {})

    @property
    def own_metrics(self) -> dict[str, float]:
        """The final values of those metrics for the parties' own models, in a personalised or gossip run.

        They come from a sample of the test set if ``outcome.scores.sampled`` has "own_metrics".
        """
        return {} if self.outcome.scores is None else dict(self.outcome.scores.own_metrics or {})


class ResultWithoutModel(Result):
    """The result of a run that has shared nothing, so that each party has a model of its own."""

    @property
    def model(self) -> nn.Module:
        """Raise ModelError, with the command that exports a party's model."""
        raise ModelError(
            "the run has no global model, because training.personal covers every parameter. Export a "
            f"party's model with: hpc-fl export {quote(str(self.run_dir))} --party 0 -o party.pt, and "
            "load it with model.load_state_dict(torch.load('party.pt'))."
        )

    @model.setter
    def model(self, _: nn.Module) -> None:
        """Drop the module that the constructor is given."""
