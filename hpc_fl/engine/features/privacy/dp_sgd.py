"""Builds the settings of DP-SGD from the configuration, forecasts its cost, and calibrates its noise."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial

import numpy as np

from hpc_fl.comm.control import allgather_bytes, broadcast_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import PRIVACY_ACCOUNT, SHARED_SETTINGS
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.plan.cohort import arrivals_per_round
from hpc_fl.errors import ConfigError
from hpc_fl.privacy.account import decode_calls, encode_calls
from hpc_fl.privacy.accounting import calibrate, epsilon_of
from hpc_fl.privacy.dp_sgd import DpSgd
from hpc_fl.privacy.packages import require_packages
from hpc_fl.privacy.record import Event, Group, PrivacyRecord
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.executor import LocalWork


def dp_sgd_of(config: Config, sizes: Int64Array, multiplier: float | None = None) -> DpSgd:
    """Return the settings of ``training.dp``, with another ``multiplier`` if one is given."""
    section = config.training.dp
    assert section is not None
    multiplier = multiplier or section.multiplier
    assert multiplier is not None, "the final configuration has the result of noise_multiplier"
    return DpSgd(section.norm, multiplier, section.sampling, sizes if config.data.online else None)


def forecast_local_work(
    config: Config, work: LocalWork, sizes: Int64Array, hosted: Iterable[int], record: PrivacyRecord
) -> None:
    """Declare the most that a round of local work costs each hosted party, or why that has no bound.

    Args:
        config: The configuration, with its noise calibrated.
        work: The local work of a round.
        sizes: The number of samples of every party.
        hosted: The parties of this rank.
        record: This rank's record.
    """
    training = config.training
    if training.balance_classes and (training.dp is not None or config.exchange.noise is not None):
        record.no_bound("training.balance_classes weights every loss by exact class counts")
    if training.dp is None:
        return
    arrivals = arrivals_per_round(config, sizes)
    for party, event, count in dp_sgd_of(config, sizes).round_costs(work, sizes, hosted):
        record.forecast("dp_sgd", {event: arrivals * count}, party)


def noise_multiplier(
    config: Config,
    work: LocalWork,
    sizes: Int64Array,
    cohort: Cohort,
    record: PrivacyRecord,
    transport: Transport,
) -> float:
    """Return ``training.dp.multiplier``. Every rank must call this.

    A missing one is the smallest with which the most exposed party's budget lasts for all rounds.

    Args:
        config: The configuration. A resumed run already has its multiplier.
        work: The local work of a round.
        sizes: The number of samples of every party.
        cohort: Names the parties of each round.
        record: This rank's record, which holds what the preparation of the data has cost.
        transport: The ranks that train.

    Raises:
        ConfigError: If there is no ``privacy.epsilon``, or no noise can meet it.
    """
    section = config.training.dp
    budget = config.privacy
    assert section is not None
    if section.multiplier is not None:
        return section.multiplier
    if budget.epsilon is None:
        raise ConfigError(
            "training.dp.multiplier: not set, and there is no privacy.epsilon to calibrate it from. "
            "Set one of the two."
        )
    require_packages()

    spent = _spent(record, transport)
    planned = _planned_rounds(config, sizes, cohort)
    unit = dp_sgd_of(config, sizes, 1.0)  # ``_calls`` replaces this multiplier.
    # Among parties with the same event and the same earlier costs, only the largest count matters.
    counts: dict[tuple[Event, frozenset[tuple[Event, int]]], int] = defaultdict(int)
    for party, event, count in unit.round_costs(work, sizes, range(len(sizes))):
        # The calls of the group None concern every party.
        earlier = spent.get(None, Counter()) + spent.get(party, Counter())
        profile = event, frozenset(earlier.items())
        counts[profile] = max(counts[profile], count * int(planned[party]))

    multiplier = 0.0
    # The cost grows roughly as rate^2 * count, so the first party usually decides. The others then need only
    # a check. Each item ``i`` is ((event, earlier calls), count).
    for (event, before), count in sorted(counts.items(), key=lambda i: -((i[0][0].rate or 1) ** 2) * i[1]):
        calls = partial(_calls, dict(before), event, count)
        if not multiplier or epsilon_of(calls(multiplier), budget.delta) > budget.epsilon:
            try:
                multiplier = calibrate(calls, budget.epsilon, budget.delta)
            except ConfigError as error:
                raise ConfigError(f"privacy.epsilon: {error}") from error

    # Machines may round differently, and all ranks must record the same event.
    agreed = broadcast_bytes(declare(transport, SHARED_SETTINGS), repr(multiplier).encode())
    return float(agreed)


def _calls(earlier: Mapping[Event, int], event: Event, count: int, multiplier: float) -> Counter[Event]:
    """Return the earlier calls plus ``count`` calls of ``event`` with the given noise multiplier."""
    return Counter(earlier) + Counter({replace(event, multiplier=multiplier): count})


def _spent(record: PrivacyRecord, transport: Transport) -> dict[Group, Counter[Event]]:
    """Return the calls that all ranks have recorded so far, by group."""
    by_group: dict[Group, Counter[Event]] = {}
    rank_calls = json.dumps(encode_calls(record.calls())).encode()
    for encoded in allgather_bytes(declare(transport, PRIVACY_ACCOUNT), rank_calls):
        for (group, event), count in decode_calls(json.loads(encoded)).items():
            by_group.setdefault(group, Counter())[event] += count
    return by_group


def _planned_rounds(config: Config, sizes: Int64Array, cohort: Cohort) -> Int64Array:
    """Return for how many rounds of local work each party's budget has to last.

    A round begins only if every party could afford it, so the last round counts for all parties.
    """
    if config.in_real_time:  # Any party may arrive in every round, and have one more update in flight.
        rounds = np.full(len(sizes), config.rounds + 1)
    elif config.data.online:  # Samples can move to whichever party trains.
        rounds = np.full(len(sizes), config.rounds)
    else:
        rounds = np.ones(len(sizes), np.int64)
        for round_ in range(config.rounds - 1):
            rounds[list(cohort(round_))] += 1
    planned: Int64Array = rounds * config.sends_apart["push"] * arrivals_per_round(config, sizes)
    return planned
