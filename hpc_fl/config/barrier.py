"""Says whether a gossip run's configuration makes all ranks wait for each other in every round."""

from __future__ import annotations

from hpc_fl.config.privacy import AdaptiveClipSection
from hpc_fl.config.schema import RunSchema


def barrier_reason(config: RunSchema) -> str | None:
    """Return why every round needs all ranks, or None if a rank may wait only for its neighbours."""
    clips_adaptively = any(
        isinstance(transform, AdaptiveClipSection) for transform in config.exchange.transforms
    )
    has_noise = config.exchange.noise is not None or config.training.dp is not None
    reasons = {
        "an elastic run commits every round": config.elastic.enabled,
        "the sites of data.local log every round": config.data.local,
        "the privacy account is written before every round": has_noise,
        "adaptive_clip counts the updates of all parties": clips_adaptively,
        "data.online may reload the data in any round": config.data.online is not None,
        "every round writes a checkpoint; see checkpoint.every": config.checkpoint.every == 1,
        "every round is evaluated; see evaluate.every": (config.evaluate.every or 1) == 1,
    }
    return next((reason for reason, applies in reasons.items() if applies), None)


def describe_barrier(reason: str | None) -> str:
    """Return a few words on when all ranks meet, given the ``reason`` for a barrier in every round."""
    return "none between evaluations and checkpoints" if reason is None else f"in every round ({reason})"
