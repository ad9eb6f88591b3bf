"""Decides whether the parties are scored on their own samples, and on how many."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import numpy as np
import torch

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.scores import SAMPLE_SIZE
from hpc_fl.comm.measurement_cache import max_over_ranks
from hpc_fl.config.modes import Mode
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.assemble.training.own_models import is_personalised
from hpc_fl.engine.plan.data.data_privacy import is_private
from hpc_fl.training.evaluation.own_models import OwnTest
from hpc_fl.training.evaluation.sampling import FullScoreCost, ScoreSample

_PASSES_ON_TRAINING_SAMPLES: Final = 0.1
"""The parties' scores on their training samples take this many forward passes for each sample that has
trained since the last evaluation. Training a sample costs two to three, so that is at most a twentieth.
"""
_PASSES_ON_TEST_SAMPLES: Final = 0.5
"""Likewise on test samples: at most a quarter. These scores can stop a run or choose a checkpoint."""
_PASSES_TO_TRAIN: Final = 2
"""The least that training a sample costs, which is that of a model whose weights are mostly frozen."""
_LEAST_SAMPLES: Final = 8
_LEAST_PARTIES: Final = 10
"""A spread over fewer samples or parties would be mostly noise. These limits override those above."""
_LEAST_AT_SITES: Final = 128
"""A site's score goes to other sites, and says more about single samples the fewer there are."""
_SMALL_ELEMENTS: Final = 1 << 22
_SMALL_PRODUCTS: Final = 1 << 34
"""Scoring is cheap if it reads so few numbers and takes so few multiplications: a second on one core."""


@dataclass(frozen=True)
class PartyScoring:
    """Whether each party's model is scored, and the limits on the samples, if there are any.

    Attributes:
        enabled: Whether the parties are scored.
        sample: The limit on each party's own samples.
        test_sample: The limit on the test samples on which each party's own model is scored.
    """

    enabled: bool
    sample: ScoreSample | None = None
    test_sample: ScoreSample | None = None

    def describe_limits(self) -> str:
        """Return how many parties are scored on how many samples, or an empty string if there is no limit."""
        limits = []
        if self.sample is not None and self.sample.of_own_samples:
            limits.append(f"{_describe(self.sample)} of its own samples")
        if self.test_sample is not None and self.test_sample.of_test_set:
            limits.append(f"{_describe(self.test_sample)} samples of the test set")
        return ", and ".join(limits)


def _describe(sample: ScoreSample) -> str:
    scope = "each party" if sample.parties is None else f"{len(sample.parties)} parties, each"
    return f"{scope} on at most {sample.size}"


def plan_party_scoring(context: RunContext) -> PartyScoring:
    """Return how the parties are scored. It depends on no clock. Every rank must call this."""
    config = context.config
    parties = context.parties
    judged = context.parties.judged
    if context.scorer is not None:  # The function gets whole test sets.
        return PartyScoring(config.evaluate.parties)
    is_readable = judged.whole or (judged.on_demand and (judged.held_out or not parties.store.sequential))
    if not config.evaluate.parties or not is_readable or config.mode is Mode.VERTICAL:
        return PartyScoring(config.evaluate.parties and is_readable)
    # A table's scores need all of a party's people, and its models are small.
    if config.evaluate.samples == "all" or parties.recipe is not None:
        return PartyScoring(True)

    # Under gossip, each party's model is also scored on the test set.
    test_samples = _test_samples(context) if config.mode is Mode.GOSSIP else 0
    test_sample = _sample(context, _PASSES_ON_TEST_SAMPLES, test_samples)
    if judged.held_out or parties.test is None:  # The parties' own samples are test samples.
        return PartyScoring(True, test_sample, test_sample)
    return PartyScoring(True, _sample(context, _PASSES_ON_TRAINING_SAMPLES, 0), test_sample)


def full_score_cost(
    context: RunContext, scoring: PartyScoring, own_test: OwnTest | None
) -> FullScoreCost | None:
    """Count the work of scoring the last round in full, or return None if the run must keep its samples."""
    config = context.config
    if config.evaluate.samples is not None or context.scorer is not None:
        return None
    # A second sum over other rows of a site would reveal the rows in which the two differ.
    if config.data.local or config.exchange.secure is not None:
        return None

    sizes = context.parties.sizes
    test_samples = _test_samples(context)
    evaluation = test_samples  # The passes of a usual evaluation, of which these score the global model.

    own_samples = None
    if scoring.sample is not None and scoring.sample.of_own_samples:
        scored = sorted(scoring.sample.parties or range(config.parties))
        evaluation += int(np.minimum(sizes[scored], scoring.sample.size).sum())
        if not is_private(config):  # The scores have no noise, so they cover no further private rows.
            own_samples = int(sizes.sum())
    elif scoring.enabled and not context.parties.judged.held_out:
        evaluation += int(sizes.sum())

    test_set = None
    all_on_test_set = config.parties * test_samples
    if scoring.test_sample is not None and scoring.test_sample.of_test_set:
        evaluation += len(scoring.test_sample.parties or sizes) * min(test_samples, scoring.test_sample.size)
        test_set = all_on_test_set
    elif own_test is not None and own_test.parts > 1:
        evaluation += all_on_test_set // own_test.parts
        test_set = all_on_test_set
    elif config.mode is Mode.GOSSIP or (own_test is not None and own_test.shared):
        evaluation += all_on_test_set
    if is_private(config) and context.parties.test is None:
        test_set = None

    per_round = _PASSES_TO_TRAIN * _trained_per_round(context) + evaluation / (config.evaluate.every or 1)
    return FullScoreCost(per_round, evaluation, test_set, own_samples)


def _test_samples(context: RunContext) -> int:
    """Return the size of the test set. If the parties hold it, their training samples stand for it."""
    parties = context.parties
    return int(parties.sizes.sum()) if parties.test is None else len(parties.test)


def _sample(context: RunContext, passes_per_trained: float, test_samples: int) -> ScoreSample | None:
    """Return the limit on the scored samples and parties, or None if all of them are scored.

    Each party's model is scored on its own samples, and on ``test_samples`` more.
    """
    config = context.config
    parties = context.parties
    sizes = context.parties.sizes
    # The parties' test samples are scored whole if there is no other test set, or if they judge own models.
    is_test_set = parties.judged.held_out and (parties.test is None or is_personalised(context))
    # Only its rank knows the number of a party's test samples, which the training samples then stand for.
    party_samples = np.zeros_like(sizes) if is_test_set else sizes

    size = config.evaluate.samples
    chosen = None
    if not isinstance(size, int):  # The user has set no number, so it follows from a budget of passes.
        budget = passes_per_trained * _trained_per_round(context) * (config.evaluate.every or 1)
        passes = int(party_samples.sum()) + config.parties * test_samples
        if passes <= budget or _is_cheap(context, passes):
            return None

        # Divide the budget between the parties' own samples and the test set, and then among the parties. If
        # each would get too few samples, score only a fixed draw of the parties.
        set_count = bool(party_samples.any()) + bool(test_samples)
        for_each_set = int(budget / set_count)
        least = _LEAST_AT_SITES if config.data.local else _LEAST_SAMPLES
        size = max(least, for_each_set // config.parties)
        scored = max(_LEAST_PARTIES, for_each_set // least)
        # Named parties are all scored, unless they are the groups of one data set, which may be very many.
        lists_all = bool(parties.store.names) and not parties.dataset.groups_name_parties
        if scored < config.parties and not (lists_all or is_test_set):
            chosen = frozenset(
                np.random.default_rng(0).choice(config.parties, scored, replace=False).tolist()
            )

    largest_party = int(party_samples.max())
    limits_own = largest_party > size or (largest_party > 0 and chosen is not None)
    limits_test = test_samples > size or (test_samples > 0 and chosen is not None)
    return ScoreSample(size, chosen, limits_own, limits_test) if limits_own or limits_test else None


def _trained_per_round(context: RunContext) -> float:
    """Return the expected number of samples that pass through training in a round."""
    sizes = context.parties.sizes
    steps = context.work.steps
    if context.work.gradient_only or steps.steps is not None:
        batches = np.minimum(sizes, steps.batch_size or sizes)
        per_party = batches * (1 if context.work.gradient_only else steps.steps or 1)
    else:
        per_party = sizes * (steps.epochs or 1)
    return float(per_party.mean()) * context.drawn.expected()


def _is_cheap(context: RunContext, passes: int) -> bool:
    """Return whether so many forward passes of a sample are too few to matter (collective)."""
    tensors = list(example_of(context.parties.dataset.train, 1, torch.device("cpu")).tensors())
    # Each token passes through all weights. This underestimates convolutions, which the elements then limit.
    tokens = max([1, *(tensor.numel() for tensor in tensors if not tensor.is_floating_point())])
    weights = sum(param.numel() for param in context.model.module.parameters())
    elements = sum(tensor.numel() for tensor in tensors)
    is_costly = passes * elements > _SMALL_ELEMENTS or passes * tokens * weights > _SMALL_PRODUCTS
    if not context.parties.judged.on_demand:  # All ranks have samples of one shape.
        return not is_costly
    return not max_over_ranks(declare(context.transport, SAMPLE_SIZE), int(is_costly))
