"""The requirements of differential privacy on the steps that come before training.

The accountant assumes that neighbouring inputs give training sets that differ in one sample, or in one
party's table, and in nothing else. This module chooses the train/test split for which that holds, lists the
steps for which it does not, and states the claim that remains.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from hpc_fl.config import Config
from hpc_fl.config.accept import NOISE_WITHOUT_GUARANTEE, how_to_accept
from hpc_fl.config.modes import Mode
from hpc_fl.data.provenance import Provenance
from hpc_fl.data.source import Source
from hpc_fl.data.splits.split import SplitRule
from hpc_fl.privacy.record import no_guarantee_error

_BY_LABELS: Final = ("dirichlet", "shards")
VERTICAL_NO_BOUND: Final = (
    "a vertical run trains every party's layers on its raw features, so one person also changes the "
    "activations of all others, and the labels and the label owner's own features get no noise (the noise "
    "still masks single activations; for a guarantee, partition by samples and use training.dp)"
)


def is_private(config: Config) -> bool:
    """Return whether the run adds noise for differential privacy."""
    return config.training.dp is not None or config.exchange.noise is not None


def is_protected(config: Config) -> bool:
    """Return whether other ranks must not learn a party's samples."""
    return config.data.local or config.exchange.secure is not None or is_private(config)


def guards_model(config: Config) -> bool:
    """Return whether private rows must stay out of the model. A vertical run has no epsilon in any case."""
    return is_private(config) and config.mode is not Mode.VERTICAL


def guarantee_advice(config: Config) -> str:
    """Return the sentence that says how to train with noise, but without an epsilon."""
    advice = how_to_accept(NOISE_WITHOUT_GUARANTEE, config.accept)
    if config.privacy.epsilon is None:
        return advice
    needs_multiplier = "" if config.training.dp is None else ", and give training.dp.multiplier"
    return f"{advice} Also remove privacy.epsilon{needs_multiplier}."


def needs_guarantee(config: Config) -> bool:
    """Return whether a new run is refused if no epsilon holds for it."""
    is_accepted = NOISE_WITHOUT_GUARANTEE in config.accept and config.privacy.epsilon is None
    return is_private(config) and not is_accepted


def require_guarantee(config: Config, reasons: Sequence[str]) -> None:
    """Refuse a new run that :func:`needs_guarantee`, if there are ``reasons`` why no epsilon holds.

    The accountant refuses such a run too, but only after the set-up has sent its exact statistics.
    """
    if reasons and needs_guarantee(config):
        raise no_guarantee_error(reasons, guarantee_advice(config))


def split_rule(config: Config, *, legacy: bool = False) -> SplitRule:
    """Return the train/test split that suits the run's neighbouring relation.

    Args:
        config: The run's configuration.
        legacy: The run began in a release that always stratified, and keeps that split.
    """
    if legacy or not is_private(config):
        return "stratified"
    return "content" if _adds_or_removes_samples(config) else "position"


def unbounded_steps(config: Config, provenance: Provenance, pooled: Source | None) -> tuple[str, ...]:
    """List the data-dependent steps that the run's epsilon would not cover.

    Args:
        config: The run's configuration.
        provenance: How the samples of all ranks were made.
        pooled: The training samples that the configured partition divides; None under ``data.local``.

    Returns:
        Clauses that complete "no epsilon is reported because ...". Empty for a run without noise, and for a
        vertical run, which has no epsilon in any case.
    """
    if not guards_model(config):
        return ()
    steps = [*provenance.across_parties]
    if config.training.balance_classes:
        steps.append("training.balance_classes weights every sample by exact class counts (remove it)")
    if config.training.dp is None:
        return tuple(steps)
    steps += provenance.within_party

    # DP-SGD protects single samples, so a step must not let one sample affect others.
    by_content = provenance.split_by_content or (config.data.online and config.evaluate.holdout)
    if by_content and not _adds_or_removes_samples(config):
        steps.append(
            "a sample's features decide whether it is held out, so replacing it can shift all batches (set "
            "training.dp.sampling=poisson)"
        )
    if pooled is not None and not provenance.public and config.parties > 1:
        steps += _of_partition(config, pooled)
    return tuple(steps)


def privacy_claim(config: Config, provenance: Provenance, *, text: bool) -> str:
    """State which data an epsilon protects, and what it treats as public.

    Args:
        config: The configuration of a run with noise.
        provenance: How the samples were made.
        text: The samples are windows of tokens.
    """
    public = ["the numbers of samples", "the columns and classes"]
    by_person = config.data.name == "files" and config.data.options().get("subject") is not None
    if config.training.dp is None:
        unit = "one party's whole training set"
        if by_person:
            unit += " (not a person with rows in several parties)"
    else:
        unit = "one training sample of one party"
        if text:
            unit += " (a window of tokens, not a document)"
        if by_person:
            unit += " (one row, not one person: a person with several rows has a weaker guarantee)"
    if by_person:
        public.append("the person to whom each row belongs")
    if provenance.public:
        public.append("this public data set's split, scaling and partition")
    elif not config.data.local:
        public.append("the assignment of samples to parties")
    return (
        f"epsilon protects {unit}. Treated as public: {', '.join(public)}. Not covered: test samples, "
        "and all recorded losses and scores, which have no noise"
    )


def _adds_or_removes_samples(config: Config) -> bool:
    return config.training.dp is not None and config.training.dp.sampling == "poisson"


def _of_partition(config: Config, pooled: Source) -> Iterator[str]:
    """Yield the reason, if there is one, why a change of one sample could move others between parties."""
    name = config.partition.name
    if name in _BY_LABELS:
        yield (
            f"partition {name} deals the samples by their labels, so one changed label moves other samples "
            "(use partition shuffle, quantity or natural)"
        )
    elif name == "natural" and pooled.groups is not None and _adds_or_removes_samples(config):
        groups = len(np.unique(pooled.groups))
        if groups > config.parties:
            yield (
                f"partition natural deals {groups} groups to {config.parties} parties by their sizes, so one "
                f"added sample can move whole groups (set parties={groups})"
            )
