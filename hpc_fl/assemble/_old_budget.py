"""What a round of a run tells of a party, or of a sample: configuration -> what is counted."""

from __future__ import annotations

from math import ceil, sqrt

from hpc_fl.assemble.site import Site
from hpc_fl.config.modes import Mode
from hpc_fl.config.privacy import NoiseSection, PrivateSteps
from hpc_fl.privacy.accounting import Release
from hpc_fl.privacy.budget import PrivacyBudget


def make_budget(site: Site, released: int = 0) -> PrivacyBudget | None:
    """Return the accountant of a run that has ``released`` noisy rounds so far, or None without noise."""
    noise, steps = site.config.exchange.noise, site.config.training.dp
    if noise is not None and site.config.mode is not Mode.VERTICAL:
        return _of_parties(site, noise, released)
    hiding = noise or steps  # of a sample's activations, or of its gradient
    return None if hiding is None else _of_samples(site, hiding, released)


def _of_parties(site: Site, noise: NoiseSection, released: int) -> PrivacyBudget:
    config, cohort, secure = site.config, site.config.cohort, site.config.exchange.secure
    expected = site.cohort.expected()
    rate = cohort.options()["rate"] if cohort.name == "poisson" else None
    drawn = (expected, config.parties) if cohort.name == "uniform" and expected < config.parties else None
    inside = None
    if noise.where == "local":  # another update in the place of one moves it by twice the norm
        inside = Release(noise.multiplier / 2)
    elif noise.where == "distributed" and secure is not None:
        # Each rank can take off its own shares of the noise.
        needed = max(3, ceil(secure.threshold * expected))
        others = needed - min(expected, max(map(len, site.parties.placement)))
        inside = Release(noise.multiplier * sqrt(others / needed)) if others > 0 else None
    outside = Release(noise.multiplier, rate, drawn)
    return PrivacyBudget(outside, inside, config.privacy.delta, config.privacy.epsilon, released)


def _of_samples(site: Site, steps: PrivateSteps | NoiseSection, released: int) -> PrivacyBudget:
    """Account for one replaced sample, which moves one step of each epoch by twice the clipping norm.

    In every synchronisation mode a round takes at most one update from a party, and that update covers
    ``pace.push`` rounds of local training.
    """
    training, release = site.config.training, Release(steps.multiplier / 2)
    times = training.epochs
    if training.steps is not None:
        sizes = site.parties.sizes[site.parties.sizes > 0]
        times = ceil(training.steps / site.work.steps.per_epoch(sizes).min())
    times *= site.config.sends_apart["push"]
    privacy = site.config.privacy
    return PrivacyBudget(release, release, privacy.delta, privacy.epsilon, released, times=times, of="sample")
