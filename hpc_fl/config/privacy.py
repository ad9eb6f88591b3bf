"""What protects parties from each other, and from those who get the model."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from hpc_fl.config.section import Named, Section
from hpc_fl.limits import Positive


class Secure(Section):
    """No rank learns more than the sum of all updates. ``threshold``: the share of a round's parties, and of
    their ranks, without which nothing is summed; ``bits`` of each number, rounded at random below 32.
    ``elements`` of exchange.codec randomk: random, or by the norms of rows and columns of what parties have
    not sent, which are summed first. ``by`` masks, or by encryption under a key that a rank without parties
    does not have, which adds up.
    """

    threshold: Annotated[float, Field(gt=0.5, le=1)] = 0.6
    bits: Literal[4, 8, 32] = 32
    elements: Literal["random", "norms"] = "random"
    by: Literal["masks", "paillier", "ckks"] = "masks"


class ClipSection(Named):
    """A party's update is scaled to an L2 norm of at most ``norm``; ``per_segment``: each of the m tensors of
    the model to norm / sqrt(m).
    """

    name: Literal["clip"] = "clip"
    made_by = "privacy:Clip"
    norm: Positive
    per_segment: bool = False


class AdaptiveClipSection(Named):
    """As clip, but ``norm`` is only the first one: it follows the updates, so that a share ``quantile`` of
    them is shorter.
    """

    name: Literal["adaptive_clip"] = "adaptive_clip"
    made_by = "privacy:AdaptiveClip"
    norm: Positive = 1.0
    quantile: Annotated[float, Field(gt=0, lt=1)] = 0.5


class NoiseSection(Named):
    """Gaussian noise of ``multiplier`` times the norm of the clip before it; ``where`` local: each party adds
    it to its update; distributed: each adds a share under ``exchange.secure``; central: rank 0 adds it to the
    sum, which protects from those who get the model, and not from the other ranks.
    """

    name: Literal["noise"] = "noise"
    made_by = "privacy.noise:Noise"
    multiplier: Positive
    where: Literal["local", "distributed", "central"] = "local"


class PrivateSteps(Section):
    """DP-SGD, which protects single samples: every local step clips each sample's gradient to ``norm`` and
    adds Gaussian noise of ``multiplier`` times ``norm`` to the sum. Without ``multiplier``, the noise is
    calibrated from ``privacy.epsilon``. ``sampling`` is shuffle (the batches of ordinary training) or poisson
    (secret random batches, which need much less noise for the same epsilon).
    """

    norm: Positive = 1.0
    multiplier: Positive | None = None
    sampling: Literal["shuffle", "poisson"] = "shuffle"


class Budget(Section):
    """The (epsilon, delta) budget of a run with noise. The run stops before it would exceed ``epsilon``.
    Without ``epsilon``, the privacy loss is only reported.
    """

    epsilon: Positive | None = None
    delta: Annotated[float, Field(gt=0, lt=1)] = 1e-5
