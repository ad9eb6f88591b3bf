"""Checks across the sections of a configuration.

``support`` compares the options that are set with the allow-lists of the run's mode and privacy features. The
other modules check values that must fit together, such as a cohort's size and the number of parties. Every
check yields one line per error, which names the key, its value and what to do.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from hpc_fl.config.compatibility import (
    batches,
    evaluation,
    exchange,
    gossip,
    methods,
    parties,
    privacy,
    strategy,
    timing,
    training,
)
from hpc_fl.config.compatibility.support import check_support
from hpc_fl.config.compatibility.transport import check_transport
from hpc_fl.config.data import counts_parties
from hpc_fl.config.schema import RunSchema

__all__ = ["check_config", "check_party_counts"]

Check = Callable[[RunSchema], Iterator[str]]

_PARTY_COUNT_CHECKS: Final[tuple[Check, ...]] = (
    exchange.check_robust_rule,
    privacy.check_secure_cohort_size,
    parties.check_attack,
)
_VALUE_CHECKS: Final[tuple[Check, ...]] = (
    parties.check_cohort_size,
    parties.check_given_parties,
    parties.check_data_source,
    parties.check_vertical,
    training.check_steps,
    training.check_schedule,
    training.check_executor,
    training.check_optimizer,
    training.check_solver,
    training.check_pruning,
    training.check_pipeline,
    training.check_party_ranks,
    timing.check_late_updates,
    timing.check_push_pull,
    timing.check_fragments,
    privacy.check_secure_aggregation,
    privacy.check_noise,
    privacy.check_dp_sgd,
    privacy.check_budget,
    exchange.check_collective,
    exchange.check_exact,
    exchange.check_error_feedback,
    exchange.check_own_elements,
    exchange.check_servers,
    check_transport,
    strategy.check_local_optimizer,
    strategy.check_party_models,
    strategy.check_majority_vote,
    strategy.check_cohort_selection,
    gossip.check_mixing,
    gossip.check_gossip_strategy,
    evaluation.check_function,
    batches.check_batches,
    methods.check_server,
)
_READ_PARTIES: Final = (parties.check_cohort_size, training.check_steps, strategy.check_local_optimizer)
"""The value checks that read ``config.parties``."""


def check_config(config: RunSchema, *, counted: bool = False) -> Iterator[str]:
    """Yield the errors of a configuration. Later errors may be consequences of the first.

    If the data name the parties, the checks that need their number wait until they are ``counted``.
    """
    awaits_count = counts_parties(config) and not counted
    yield from check_support(config)
    for check in _VALUE_CHECKS:
        if not (awaits_count and check in _READ_PARTIES):
            yield from check(config)
    if not (config.data.local or awaits_count):
        yield from check_party_counts(config)


def check_party_counts(config: RunSchema) -> Iterator[str]:
    """Yield the errors that depend on the number of parties, which ``data.local`` knows only at run time."""
    for check in _PARTY_COUNT_CHECKS:
        yield from check(config)
