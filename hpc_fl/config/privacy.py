"""The sections for secure aggregation, clipping and differential privacy."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from hpc_fl.config.section import Named, Section
from hpc_fl.core.limits import Positive


class Secure(Section):
    """Secure aggregation: no rank learns more than the sum of all updates.

    Attributes:
        threshold: The fraction of a round's parties, and of their ranks, that must deliver.
        bits: Bits per element. Below 32, values are rounded stochastically.
        elements: How ``randomk`` selects the common elements: at random, or by the row and column norms of
            the parties' residuals, which are summed first.
        by: Pairwise masks, or homomorphic encryption under a key that the summing rank does not have.
    """

    threshold: Annotated[float, Field(gt=0.5, le=1)] = 0.6
    bits: Literal[4, 8, 32] = 32
    elements: Literal["random", "norms"] = "random"
    by: Literal["masks", "paillier", "ckks"] = "masks"


class ClipSection(Named):
    """Clip each update to the L2 ``norm``, or with ``per_segment`` each of m tensors to norm / sqrt(m)."""

    name: Literal["clip"] = "clip"
    made_by = "privacy:Clip"
    norm: Positive
    per_segment: bool = False


class AdaptiveClipSection(Named):
    """Clip to a norm that starts at ``norm`` and tracks the ``quantile`` of the update norms."""

    name: Literal["adaptive_clip"] = "adaptive_clip"
    made_by = "privacy:AdaptiveClip"
    norm: Positive = 1.0
    quantile: Annotated[float, Field(gt=0, lt=1)] = 0.5


class NoiseSection(Named):
    """Gaussian noise for party-level differential privacy.

    Attributes:
        multiplier: The standard deviation divided by the norm of the preceding clip.
        where: ``local``: each party adds the noise. ``distributed``: each adds a share, under
            ``exchange.secure``. ``central``: rank 0 adds it to the sum, which protects against recipients of
            the model but not against the other ranks.
    """

    name: Literal["noise"] = "noise"
    made_by = "privacy.noise:Noise"
    multiplier: Positive
    where: Literal["local", "distributed", "central"] = "local"


class DpSgdSection(Section):
    """DP-SGD, which protects single samples.

    Every local step clips each sample's gradient to ``norm``, and adds Gaussian noise of ``multiplier`` times
    ``norm`` to the sum. Without ``multiplier``, the noise is calibrated from ``privacy.epsilon``.
    ``sampling`` is shuffle (the batches of ordinary training) or poisson (secret random batches, which need
    much less noise for the same epsilon).
    """

    norm: Positive = 1.0
    multiplier: Positive | None = None
    sampling: Literal["shuffle", "poisson"] = "shuffle"


class Budget(Section):
    """The (epsilon, delta) budget of a run with noise.

    The run stops before it would exceed ``epsilon``. Without ``epsilon``, the privacy loss is only reported.
    """

    epsilon: Positive | None = None
    delta: Annotated[float, Field(gt=0, lt=1)] = 1e-5
