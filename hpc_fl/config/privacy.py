"""The sections for secure aggregation, clipping and differential privacy."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from hpc_fl.config.section import Named, Section
from hpc_fl.core.limits import Positive


class Secure(Section):
    """Secure aggregation: no rank learns more than the sum of all updates."""

    threshold: Annotated[float, Field(gt=0.5, le=1)] = 0.6
    """Dropout tolerance: the fraction of a round's parties, and of their ranks, that must deliver, with at
    least three parties. Otherwise the round changes nothing.
    """
    bits: Literal[4, 8, 32] = 32
    """Bits per element. 4 and 8 use unbiased stochastic rounding.

    The sum needs one more bit for 2 ranks, two for 3 or 4, and so on.
    """
    elements: Literal["random", "norms"] = "random"
    """With ``exchange.codec: randomk``, how the common elements are selected.

    ``norms`` takes the rows and columns with the largest residuals, and reveals the sums of their squares.
    """
    by: Literal["masks", "paillier", "ckks"] = "masks"
    """Pairwise masks, or homomorphic encryption (Paillier, CKKS) under a key that the summing rank does not
    have.
    """


class ClipSection(Named):
    """Update clipping: scale a party's update to an L2 norm of at most ``norm``.

    It also applies to local updates in gossip. The record counts the ``clipped`` updates. Example:
    ``exchange.transforms='[{name: clip, norm: 1.0}]'``.
    """

    name: Literal["clip"] = "clip"
    made_by = "privacy:Clip"
    norm: Positive
    """The largest norm that an update may have."""
    per_segment: bool = False
    """Per-layer clipping: clip each of the model's m tensors to norm / sqrt(m)."""


class AdaptiveClipSection(Named):
    """Adaptive clipping: as ``clip``, with a norm that tracks a quantile of the update norms.

    With noise, the count of unclipped updates is noised too, and the updates get slightly more noise.
    """

    name: Literal["adaptive_clip"] = "adaptive_clip"
    made_by = "privacy:AdaptiveClip"
    norm: Positive = 1.0
    """The initial clipping norm."""
    quantile: Annotated[float, Field(gt=0, lt=1)] = 0.5
    """Target fraction of updates that are not clipped."""


class NoiseSection(Named):
    """Gaussian noise for party-level differential privacy, directly after a clip.

    The noise is never seeded.
    """

    name: Literal["noise"] = "noise"
    made_by = "privacy.noise:Noise"
    multiplier: Positive
    """Noise multiplier: the standard deviation divided by the clipping norm.

    ``hpc-fl epsilon`` computes the resulting epsilon.
    """
    where: Literal["local", "distributed", "central"] = "local"
    """With ``local``, each party adds the noise.

    With ``distributed``, each party adds a share, under ``exchange.secure``. With ``central``, rank 0 adds it
    to the sum, which protects against recipients of the model, but not against the other ranks.
    """


class DpSgdSection(Section):
    """DP-SGD: every local step clips each sample's gradient, and adds Gaussian noise to the sum."""

    norm: Positive = 1.0
    """Per-sample gradient clipping: the largest L2 norm of a sample's gradient."""
    multiplier: Positive | None = None
    """The standard deviation of the noise divided by ``norm``.

    Null calibrates it from ``privacy.epsilon``.
    """
    sampling: Literal["shuffle", "poisson"] = "shuffle"
    """How batches are drawn.

    ``shuffle`` draws them as in ordinary training, and epsilon is for a replaced sample. ``poisson`` draws
    each sample independently and in secret, and epsilon is for an added or removed sample, with much less
    noise.
    """


class Budget(Section):
    """The (epsilon, delta) budget of a run with noise."""

    epsilon: Positive | None = None
    """The privacy budget: the run ends before it would exceed this epsilon.

    With null, epsilon is only reported.
    """
    delta: Annotated[float, Field(gt=0, lt=1)] = 1e-5
    """The delta of (epsilon, delta)-differential privacy.

    Keep it well below one over the number of parties, or of samples under DP-SGD.
    """
