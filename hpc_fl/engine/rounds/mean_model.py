"""Decides whether an evaluation of a gossip run sees the exact mean model or a compressed estimate."""

from __future__ import annotations

import torch
from torch import Tensor

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.scores import CONSENSUS_MODEL
from hpc_fl.exchange.mean_estimate import MeanEstimate
from hpc_fl.training.evaluation.evaluate import ConsensusEvaluator


class EstimatedMeanModel:
    """The mean of all parties' models, as a running estimate that each exact mean corrects.

    An exact mean is a dense allreduce, so a round's evaluation and its checkpoint share one. The methods take
    the hosted parties' models ``rows`` (B, n), and return means (n,) in host memory that the caller must
    not change. Every rank must make the same calls.

    Args:
        evaluator: Computes the exact mean.
    """

    def __init__(self, evaluator: ConsensusEvaluator) -> None:
        model, transport = evaluator.model, declare(evaluator.transport, CONSENSUS_MODEL)
        self._evaluator = evaluator
        self._estimate = MeanEstimate(
            transport, evaluator.ledger, compressed=model.shared, exact=slice(model.trainable, None)
        )
        self._is_exact = False

    def start_from(self, mean: Tensor, rows: Tensor) -> None:
        """Start the estimate from the known ``mean`` (n,) of the models, without communicating."""
        self._estimate.restart(mean.cpu().clone(), self._evaluator.term_of_mean(rows).cpu())
        self._is_exact = False

    def models_changed(self) -> None:
        """Note that the last exact mean is out of date."""
        self._is_exact = False

    def exact(self, rows: Tensor) -> Tensor:
        """Return the exact mean. Only the first call after a change of the models communicates."""
        if not self._is_exact:
            self.start_from(self._evaluator.mean(rows), rows)
            self._is_exact = True
        return self._estimate.value

    def exact_aside(self, rows: Tensor) -> Tensor:
        """Like :meth:`exact`, but leave the estimate as it is, so that no later score changes."""
        return self._estimate.value if self._is_exact else self._evaluator.mean(rows).cpu()

    def estimate(self, rows: Tensor) -> Tensor | None:
        """Update and return the estimate, or return None if a model has diverged."""
        self._is_exact = False
        updated = self._estimate.update(self._evaluator.term_of_mean(rows).cpu())
        # The ranks that share a party's layers have separate estimates, and must agree.
        diverged = self._evaluator.model.share.together(torch.tensor([int(not updated)]))
        return None if diverged else self._estimate.value

    def distance(self, rows: Tensor) -> float:
        """Estimate the consensus distance, without the noise of the last :meth:`estimate`."""
        return self._estimate.distance(rows, self._evaluator.parties)
