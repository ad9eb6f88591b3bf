"""Decides whether an evaluation of a gossip run sees the exact mean model or a compressed estimate."""

from __future__ import annotations

import torch
from torch import Tensor

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.scores import CONSENSUS_MODEL
from hpc_fl.core.multidevice.tensor import gather
from hpc_fl.exchange.mean_estimate import MeanEstimate, estimate_device
from hpc_fl.training.evaluation.evaluate import ConsensusEvaluator


class EstimatedMeanModel:
    """The mean of all parties' models, as a running estimate that each exact mean corrects.

    An exact mean is a dense allreduce, so a round's evaluation and its checkpoint share one. The methods take
    the hosted parties' models ``rows`` (B, n), and return means (n,) that the caller must not change. These
    are on the model's device, or on the host for a split model. Every rank must make the same calls.

    Args:
        evaluator: Computes the exact mean.
    """

    def __init__(self, evaluator: ConsensusEvaluator) -> None:
        model = evaluator.model
        transport = declare(evaluator.transport, CONSENSUS_MODEL)
        self._evaluator = evaluator
        self._estimate = MeanEstimate(
            transport, evaluator.ledger, compressed=model.shared, exact=slice(model.trainable, None)
        )
        self._device = estimate_device(model.values)
        self._is_exact = False
        self._own_term = torch.zeros_like(model.values)  # Fresh pages would double an estimate's time.

    def start_from(self, mean: Tensor, rows: Tensor) -> None:
        """Start the estimate from the known ``mean`` (n,) of the models, without communicating."""
        self._estimate.restart(gather(mean, self._device), self._term(rows))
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
        return self._estimate.value if self._is_exact else self._evaluator.mean(rows)

    def estimate(self, rows: Tensor) -> Tensor | None:
        """Update and return the estimate, or return None if a model has diverged."""
        self._is_exact = False
        updated = self._estimate.update(self._term(rows))
        # The ranks that share a party's layers have separate estimates, and must agree.
        diverged = self._evaluator.model.share.together(torch.tensor([int(not updated)]))
        return None if diverged else self._estimate.value

    def _term(self, rows: Tensor) -> Tensor:
        """Return this rank's term of the mean, valid until the next call. Float32 sums are exact enough."""
        share = 1 / self._evaluator.parties
        term = self._own_term
        if len(rows):
            torch.mul(rows[0], share, out=term)
        for row in rows[1:]:
            term.add_(row, alpha=share)
        return gather(term, self._device)

    def distance(self, rows: Tensor) -> float:
        """Estimate the consensus distance, without the noise of the last :meth:`estimate`."""
        return self._estimate.distance(rows, self._evaluator.parties)
