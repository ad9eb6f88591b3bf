"""Builds the scheduler of a run with a global model, and the executor that goes with it."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from hpc_fl.checkpoint.agreement import on_root
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import ARRIVALS, SHARED_SETTINGS
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.modes import Mode
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.text_input import decode
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.addons import asynchrony_addon
from hpc_fl.engine.assemble.context import ExecutorContext
from hpc_fl.engine.assemble.training.executor import make_executor
from hpc_fl.engine.rounds.asynchronous.scheduler import ArrivalScheduler, Scheduler
from hpc_fl.errors import ConfigError
from hpc_fl.strategies.fedasync import STALENESS_DISCOUNTS
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.executor import Executor, LocalBuffers, LocalWork, OnDemandSamples, samples_of
from hpc_fl.training.executors.loop import LoopExecutor


def in_virtual_time(config: Config, cohort: Cohort, sizes: Int64Array, transport: Transport) -> Cohort:
    """Return the scheduler that simulates arrival times, or ``cohort`` itself if the mode has none.

    Every rank must call this.

    Args:
        config: The resolved configuration.
        cohort: The rule that draws each round's parties.
        sizes: The number of samples of every party.
        transport: The ranks that take part.

    Raises:
        ConfigError: If ``simulate`` does not fit the parties, or its trace cannot be read.
    """
    if not config.mode.virtual_time:
        return cohort
    durations = _durations(config, transport)
    parties = np.flatnonzero(sizes).tolist()
    if config.mode is Mode.VIRTUAL_SSP:
        return asynchrony_addon.VirtualSSP(parties, durations, _ssp_bound(config), **config.sends_apart)
    if config.mode is Mode.VIRTUAL_ASYNCHRONOUS:
        concurrency = config.cohort.options().get("size", len(parties))
        buffer = buffer_size(config, len(parties))
        return asynchrony_addon.VirtualAsynchronous(
            parties, durations, concurrency, buffer, config.seed, **config.sends_apart
        )
    keep_late = config.mode is Mode.VIRTUAL_LATE_NEXT
    return asynchrony_addon.VirtualSynchronous(
        cohort, durations, config.cohort.first, config.cohort.within, keep_late
    )


def make_scheduler(
    context: ExecutorContext,
    cohort: Cohort,
    executor: Executor,
    model: FlatModel,
    work: LocalWork,
    buffers: LocalBuffers,
) -> tuple[Scheduler, Cohort, Executor]:
    """Build the mode's scheduler. Every rank must call this.

    Args:
        context: The inputs of the executor factory.
        cohort: The result of :func:`in_virtual_time`.
        executor: The executor of the main thread.
        model: The model of the main thread.
        work: The local work of a round.
        buffers: The parties' local buffers in ``model``.

    Returns:
        The scheduler, and the cohort and executor through which the rounds get their parties and updates.
    """
    config = context.config
    if config.mode.trains_in_background:
        # The background thread trains on a copy, because the main thread evaluates the model meanwhile.
        twin = model.twin()
        twin_buffers = LocalBuffers(twin)
        twin_executor = _loop(make_executor(context, twin, work, twin_buffers))
        copies = list(zip(model.parameters, twin.parameters, strict=True))
        trainer = asynchrony_addon.BackgroundTrainer(twin_executor, twin_buffers, buffers, copies)
        scheduler = (
            asynchrony_addon.OverlapScheduler(trainer, cohort, context.store.party_ids, config.rounds)
            if config.mode is Mode.OVERLAP
            else _real_time(context, trainer, model, work)
        )
        return scheduler, scheduler, scheduler  # It also serves as the cohort and as the executor.

    if not isinstance(cohort, ArrivalScheduler):
        return Scheduler(), cohort, executor

    # In virtual time, ``cohort`` is the scheduler too. Some settings need a wrapper around the executor.
    push = config.sends_apart["push"]
    pull = config.sends_apart["pull"]
    if (merge := _merger(config, model, int(np.count_nonzero(context.sizes)))) is not None:
        return cohort, cohort, asynchrony_addon.RepeatingExecutor(_loop(executor), cohort, merge)
    if max(push, pull) > 1:
        return (
            cohort,
            cohort,
            asynchrony_addon.PushPullExecutor(_loop(executor), cohort.pulled, push % pull != 0),
        )
    return cohort, cohort, executor


def _real_time(
    context: ExecutorContext, trainer: asynchrony_addon.BackgroundTrainer, model: FlatModel, work: LocalWork
) -> asynchrony_addon.RealTimeScheduler:
    config = context.config
    hosted = context.store.party_ids
    transport = declare(context.transport, ARRIVALS)

    # Only the parties with a weight above 0 take part.
    weights = context.sizes.astype(np.float64)
    if config.training.dp is None:  # a party whose labels are all padding has nothing to learn from
        weights[:] = 0
        if context.store.on_demand:
            count = OnDemandSamples(context.store, work.loss, work.steps.batch_size)
            weights[list(hosted)] = [count(party).item() for party in hosted]
        else:
            weights[list(hosted)] = samples_of(context.store, work.loss, hosted)
        transport.allreduce(weights)
    parties = np.flatnonzero(weights).tolist()
    return asynchrony_addon.RealTimeScheduler(
        trainer,
        [party for party in hosted if weights[party]],
        parties,
        transport,
        context.ledger,
        buffer=buffer_size(config, len(parties)),
        bound=_ssp_bound(config) if config.mode is Mode.SSP else None,
        push=config.sends_apart["push"],
        pull=config.sends_apart["pull"],
        keep_late=config.mode is Mode.LATE_NEXT,
        merge=_merger(config, model, len(parties)),
    )


def _loop(executor: Executor) -> LoopExecutor:
    assert isinstance(executor, LoopExecutor), "choose_executor selects the loop executor for these modes"
    return executor


def _ssp_bound(config: Config) -> int:
    assert config.pace is not None
    return int(config.pace.options()["bound"])


def buffer_size(config: Config, parties: int) -> int:
    """Return the number of arrivals in a round, given the number of parties that have samples.

    Raises:
        ConfigError: If ``cohort.first`` waits for more parties than there are.
    """
    first = config.cohort.first
    if first is not None and first > parties:
        raise ConfigError(f"cohort.first: got {first}, expected at most {parties}, the parties with samples")
    return int(first or config.strategy.options().get("buffer", 1))


def _merger(config: Config, model: FlatModel, parties: int) -> asynchrony_addon.UpdateMerger | None:
    """Return the merger of a party's updates if the buffer is larger than the number of parties."""
    options = config.strategy.options()
    if options.get("buffer", 1) <= parties:
        return None
    if options.get("compensate") or max(config.sends_apart.values()) > 1:
        raise ConfigError(
            f"strategy.buffer: got {options['buffer']} for {parties} parties with samples, so a party sends "
            "several updates in a round. That does not work with strategy.compensate, pace.push or "
            f"pace.pull. Remove those, or use a buffer of at most {parties}."
        )
    return asynchrony_addon.UpdateMerger(
        STALENESS_DISCOUNTS[options.get("staleness", "constant")], model.trainable
    )


def _durations(config: Config, transport: Transport) -> asynchrony_addon.Durations:
    section = config.timing
    assert section is not None
    path = section.trace
    trace = [] if path is None else on_root(declare(transport, SHARED_SETTINGS), lambda: read_trace(path))
    lengths = {"periods": len(section.periods), "links": len(section.links), "trace": len(trace) or 1}
    for key, given in lengths.items():
        if given not in (1, config.parties):
            raise ConfigError(f"simulate.{key}: got {given}; expected 1 or {config.parties} (parties)")
    return asynchrony_addon.Durations(
        section.periods, config.seed, section.law, section.spread, section.links, trace
    )


def read_trace(path: Path) -> list[list[float]]:
    """Read the recorded durations of local rounds, one line per party.

    Raises:
        ConfigError: If the file cannot be read, or a line does not consist of positive numbers.
    """
    try:
        lines = decode(path.read_bytes()).replace(",", " ").splitlines()
        durations = [[float(word) for word in line.split()] for line in lines]
    except (OSError, ValueError) as error:
        raise ConfigError(f"simulate.trace: {path} cannot be used: {error}") from error
    if not durations or any(not line or min(line) <= 0 for line in durations):
        raise ConfigError(f"simulate.trace: {path}: expected seconds above 0 on each line, one line a party")
    return durations
