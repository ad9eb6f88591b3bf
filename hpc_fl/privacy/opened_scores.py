"""Keeps the scores of all sites with the result of a secure sum, which must not be opened again."""

import json
from typing import Any, Final

import numpy as np

from hpc_fl.privacy.opened import Claim
from hpc_fl.training.evaluation.evaluate import Scores

_POOLED_SCORES: Final = (
    "loss",
    "accuracy",
    "f1",
    "told",
    "metrics",
    "withheld",
    "own_loss",
    "own_accuracy",
    "own_metrics",
)
"""The attributes of :class:`Scores` that are computed from sums over all sites."""


def keep_scores(claim: Claim, scores: Scores) -> None:
    """Keep the scores of all sites together with the result of a sum."""
    pooled = {name: getattr(scores, name) for name in _POOLED_SCORES}
    claim.keep(lambda: {"scores": np.frombuffer(json.dumps(pooled).encode(), np.uint8)})


def pooled_scores(claim: Claim) -> dict[str, Any]:
    """Return the attributes of :class:`Scores` that :func:`keep_scores` has kept."""
    return dict(json.loads(claim.result["scores"].tobytes()))
