"""Decides whether and where the parties' own models are scored, and whether they judge the run."""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil
from typing import Final

from hpc_fl.config.modes import Mode
from hpc_fl.core.telemetry.totals import VALIDATION_SCORES
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.plan.data.data_privacy import is_private
from hpc_fl.engine.rounds.monitor import OWN, SIGNS, VALIDATION
from hpc_fl.training.evaluation.own_models import OwnTest

_CHEAP_PREDICTIONS: Final = 20_000
"""The own models may make this many predictions in an evaluation, or one for each training sample."""
_SMALLEST_PART: Final = 256


def is_personalised(context: RunContext) -> bool:
    """Return whether the parties are meant to end with different models."""
    config = context.config
    if config.mode is Mode.VERTICAL or config.streams or config.strategy.spec.family == "ensemble":
        return False
    if context.server is not None:  # A party's model may be in its state, or come from its messages.
        return True
    if context.algorithm.personal or "local" in config.training.buffers.values():
        return True
    if config.mode is Mode.GOSSIP:
        return False
    trains_second_model = context.algorithm.strategy.own_hook(context.model.values) is not None
    return trains_second_model or config.exchange.codec.own_elements


def choose_own_test(
    context: RunContext, *, has_metrics: bool, scores_parties: bool, sampled: int | None = None
) -> OwnTest | None:
    """Return the samples on which the own models are scored, or None if they are not.

    Args:
        context: The run's objects on this rank.
        has_metrics: Whether the user has given metrics.
        scores_parties: Whether each party is scored on its own samples anyway.
        sampled: The most samples on which a party is scored there, if that is limited.
    """
    config = context.config
    parties = context.parties
    monitor = config.evaluate.monitor or ""
    gossips = config.mode is Mode.GOSSIP
    # Plain gossip has `model_accuracy` and `model_loss` already, and saves the further message.
    wanted = is_personalised(context) or (gossips and (has_metrics or monitor.startswith(OWN)))
    if not wanted or not (scores_parties if gossips else config.evaluate.parties):
        return None

    monitored = monitor.startswith(OWN) and monitor not in SIGNS
    # The rules for what sites may send have counted the samples of the shared test set, if there is one.
    restricted = (config.data.local or config.exchange.secure is not None) and parties.test is not None
    if parties.judged.held_out and scores_parties and not restricted:
        return OwnTest(shared=False, monitored=monitored)
    if parties.test is None:
        return None

    # Every model on the whole test set may cost too much, so each takes one of several parts of it.
    samples = len(parties.test)
    budget = max(_CHEAP_PREDICTIONS, int(parties.sizes.sum()))
    parts = min(ceil(config.parties * samples / budget), max(1, samples // _SMALLEST_PART))
    if sampled is not None:  # Together, the models still see the whole test set.
        parts = min(ceil(samples / sampled), config.parties)
    elif config.evaluate.samples == "all":
        parts = 1
    return OwnTest(shared=True, parts=1 if gossips else parts, monitored=monitored)


def judges_by_own_models(context: RunContext, test: OwnTest | None) -> bool:
    """Return whether early stopping and the best checkpoint use the own models' accuracy or loss.

    The own models have no noise, so choosing a round by their scores would void epsilon.
    """
    config = context.config
    is_default = config.evaluate.monitor is None
    return is_default and test is not None and is_personalised(context) and not is_private(config)


def own_model_notices(context: RunContext, test: OwnTest | None) -> Iterator[str]:
    """Yield a notice of which scores decide a personalised run's early stopping and best checkpoint."""
    config = context.config
    monitor = context.config.evaluate.monitor
    if context.shares_nothing:
        shared = " on the shared test set (evaluate.holdout gives each party its own)"
        yield (
            "nothing is shared, so there is no global model, and the scores are those of the parties' models"
            + (shared if test is not None and test.shared else "")
        )
        return
    if not is_personalised(context) or (monitor or "").startswith(OWN):
        return

    uses_mean = (
        "early stopping and the best checkpoint use the global or mean model, and not the parties' own"
    )
    if judges_by_own_models(context, test):
        shared = " on the shared test set (evaluate.holdout gives each party its own)"
        yield (
            "early stopping and the best checkpoint use the scores of the parties' own models"
            + (shared if test is not None and test.shared else "")
        )
    elif is_private(config):
        yield f"{uses_mean}, which have no noise"
    elif test is not None:
        name = monitor or context.default_score
        if name in VALIDATION_SCORES:
            name = name.removeprefix(VALIDATION)
        yield f"{uses_mean}. For those, set evaluate.monitor={OWN}{'loss' if name == 'auroc' else name}."
    else:
        yield f"{uses_mean}, which are not scored (evaluate.parties)"
