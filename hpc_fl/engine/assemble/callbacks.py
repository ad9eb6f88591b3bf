"""Builds the callbacks that the configuration asks for."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from hashlib import blake2b
from math import ceil

import torch
from torch import Tensor

from hpc_fl import data
from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import PUBLIC_SAMPLES
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.accept import NON_FINITE_PARTIES, how_to_accept
from hpc_fl.config.schema import Stop
from hpc_fl.config.training import Prune
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.engine.addons.data_hooks import data_hooks
from hpc_fl.engine.assemble.data.online import Online
from hpc_fl.engine.assemble.data.reading import empty_batch
from hpc_fl.engine.assemble.data.resume import allows_absent_sites
from hpc_fl.engine.callbacks.balancing import LoadBalancing
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.callbacks.codec_noise import CodecNoise
from hpc_fl.engine.callbacks.distillation import Distillation
from hpc_fl.engine.callbacks.early_stopping import EarlyStopping
from hpc_fl.engine.callbacks.failed_parties import FailedPartyLimit
from hpc_fl.engine.callbacks.failed_rounds import FailedRoundLimit
from hpc_fl.engine.callbacks.function_metrics import FunctionMetrics
from hpc_fl.engine.callbacks.initial_scores import InitialScores
from hpc_fl.engine.callbacks.online_data import OnlineData
from hpc_fl.engine.callbacks.party_names import PartyNames
from hpc_fl.engine.callbacks.pruning import Pruning
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.plan.data.data_privacy import is_private
from hpc_fl.engine.plan.training.function import keeps_metrics_private
from hpc_fl.engine.rounds import Rounds
from hpc_fl.engine.rounds.monitor import Monitor
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.strategies import Distil
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.party_attributes import PartyAttributes


def make_loop_callbacks(
    config: Config,
    rounds: Rounds,
    parties: Parties,
    online: Online,
    transport: Transport,
    *,
    has_accuracy: bool,
    default_score: str,
    monitor: Monitor | None,
    own_models: bool,
    shared_folder: bool,
    training_seconds: Callable[[], float],
) -> Iterator[Callback]:
    """Yield the callbacks that work in every mode.

    Args:
        config: The resolved configuration.
        rounds: The rounds of the run.
        parties: The parties and their placement.
        online: Reloads the data.
        transport: The ranks that host parties.
        has_accuracy: Whether the scores include an accuracy.
        default_score: The score that counts without a ``monitor``.
        monitor: The score that ``evaluate.monitor`` names, if any.
        own_models: Whether early stopping watches the accuracy and the loss of the parties' own models.
        shared_folder: Whether all ranks see the same checkpoints.
        training_seconds: Returns how long this rank's parties have trained.

    Raises:
        ConfigError: If a callback cannot serve this task or these ranks.
    """
    may_join = config.cohort.within is not None or allows_absent_sites(config)
    dataset = parties.dataset
    yield PartyNames(
        list(parties.store.names),
        dataset.classes,
        parties.sizes,
        may_join,
        dataset.groups_name_parties,
        dataset.groups_are_sites,
    )
    stopping = EarlyStopping(
        config.stop or Stop(), has_accuracy, monitor, own_models=own_models, default=default_score
    )
    if (noise := rounds.callbacks.find(CodecNoise)) is not None:
        noise.may_stop = lambda done: stopping.has_last_chance and done % (config.evaluate.every or 1) == 0
    yield stopping
    yield InitialScores(rounds.initial_scores)
    if config.training.local is not None:
        among = None if keeps_metrics_private(config) else transport
        returned = rounds.buffers.function_metrics
        rounding = rounds.buffers.function_rounding
        name_of = parties.store.name_of
        yield FunctionMetrics(
            returned, parties.sizes, among, rounding, rounds.warnings.append, name_of, rounds.buffers.mail
        )
    if config.data.online is not None:
        yield OnlineData(online, online.resumed, rounds.renew)
    if (limit := config.max_failed_rounds) is not None:
        if config.keeps_pace != "synchronous":  # Give every party that many attempts.
            limit *= ceil(config.parties / rounds.cohort.expected())
        # A private run says nothing about its samples.
        store = None if parties.private else parties.store
        yield FailedRoundLimit(limit, store=store, uses_float16=partial(_uses_float16, rounds))
        if party_limit := _make_party_limit(config, parties):
            yield party_limit
    if config.comm.balance and shared_folder:
        yield LoadBalancing(
            transport, parties.sizes, parties.placement, config.comm.servers, training_seconds
        )


def _make_party_limit(config: Config, parties: Parties) -> FailedPartyLimit | None:
    """Return the callback that ends a run without one of its parties, or None if the run is exempt."""
    # Under differential privacy, one party's samples must not decide when the run ends.
    if config.max_failed_rounds is None or NON_FINITE_PARTIES in config.accept or is_private(config):
        return None
    attack = config.attack
    if attack is not None and attack.name != "nan":  # The other attacks can make honest parties diverge.
        return None
    advice = how_to_accept(NON_FINITE_PARTIES, config.accept)
    attackers = 0 if attack is None else attack.parties
    return FailedPartyLimit(config.max_failed_rounds, parties.store.name_of, advice, attackers)


def _uses_float16(rounds: Rounds) -> bool:
    """Return whether the model has float16 weights, or a local training function has cast them to that."""
    dtypes = {parameter.dtype for parameter in rounds.model.module.parameters()}
    return torch.float16 in dtypes | rounds.buffers.function_rounding.dtypes


def make_pruning(section: Prune, model: FlatModel, *, stale_starts: bool) -> Pruning:
    """Build the callback of ``training.prune``. See :class:`Pruning` for ``stale_starts``."""
    return Pruning(
        model=model,
        keep=section.keep,
        rounds=section.rounds,
        structured=section.name == "structured",
        initial=model.params.clone() if section.name == "lottery" else None,
        stale_starts=stale_starts,
    )


def make_distillation(
    strategy: Distil,
    model: FlatModel,
    work: LocalWork,
    parties: Parties,
    transport: Transport,
    ledger: Ledger,
    spans: Spans,
    attributes: PartyAttributes,
) -> Distillation:
    """Build the callback of ``strategy: distil``. Every rank must call this.

    Raises:
        ConfigError: If the shared samples do not fit the data, or differ between ranks.
    """
    pattern = strategy.shared
    shared: Tensor | None = None
    if pattern is not None:
        shared = _shared_samples(pattern, parties.dataset, transport).to(model.device)
    return Distillation(
        options=strategy,
        attributes=attributes,
        model=model,
        work=work,
        transport=transport,
        ledger=ledger,
        spans=spans,
        placement=parties.placement,
        sizes=parties.sizes,
        store=parties.store,
        shared=shared,
    )


def _shared_samples(pattern: str, dataset: data.Dataset, transport: Transport) -> Tensor:
    x, _ = empty_batch(dataset)
    try:
        samples = data_hooks().read_unlabelled(pattern, x.shape[1:], x.dtype)
    except DataError as error:
        raise ConfigError(f"strategy.shared: {error}") from error
    digests = allgather_bytes(declare(transport, PUBLIC_SAMPLES), blake2b(samples.tobytes()).digest())
    if len(set(digests)) > 1:
        raise ConfigError(f"strategy.shared: {pattern} holds other samples on other ranks; give all the same")
    return torch.from_numpy(samples)
