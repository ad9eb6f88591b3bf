"""The one factory for executors, whatever the mode or the thread that runs them."""

from __future__ import annotations

import os
import warnings
from functools import partial
from typing import Final

import torch

from hpc_fl import data
from hpc_fl.comm.gate.kinds.scores import DUALITY_GAP
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.accept import UNSHARED_FROZEN, how_to_accept
from hpc_fl.config.modes import Mode
from hpc_fl.config.section import Custom
from hpc_fl.config.training import Training
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.engine.assemble.context import ExecutorContext, first_not_none
from hpc_fl.engine.assemble.training.masked_sums import masked_sum, masks_scores
from hpc_fl.engine.plan.cohort import arrivals_per_round
from hpc_fl.engine.plan.data.data_privacy import is_private
from hpc_fl.engine.plan.data.resume_info import FROZEN_WRITES
from hpc_fl.engine.trials.attributes import parties_share_module
from hpc_fl.engine.trials.changing_frozen import make_frozen_watch
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.models.validation import linear_layer
from hpc_fl.training.evaluation.measure import Measure
from hpc_fl.training.executor import Executor, LocalBuffers, LocalWork
from hpc_fl.training.executors import auto
from hpc_fl.training.executors.batched import VmapExecutor
from hpc_fl.training.executors.cocoa import Cocoa
from hpc_fl.training.executors.function import FunctionExecutor
from hpc_fl.training.executors.hogwild import HogwildExecutor
from hpc_fl.training.executors.loop import LoopExecutor
from hpc_fl.training.objectives.losses import LOSSES
from hpc_fl.training.objectives.objective import reads_batches

_LOOP: Final = LoopExecutor.name


def choose_executor(
    config: Config,
    model: FlatModel,
    store: data.PartyStore,
    work: LocalWork,
    transport: Transport,
    *,
    sizes: data.source.Int64Array,
    expected: int,
    split: bool,
    own_callbacks: bool = False,
) -> auto.ExecutorChoice:
    """Resolve ``training.executor``. Every rank must call this.

    Limits torch to one thread if the measurement, or the resumed run, found that to be enough.

    Args:
        config: The configuration.
        model: The model, whose values are the same afterwards.
        store: The samples of the hosted parties.
        work: The local work of a round.
        transport: The ranks that train.
        sizes: The number of samples of every party.
        expected: The expected number of parties in a round.
        split: Whether the model is split over devices or ranks.
        own_callbacks: Whether the user has given this rank a callback.

    Returns:
        The executor's name, and the reason for it.

    Raises:
        ConfigError: If the configuration names an executor that cannot run it.
    """
    name = config.training.executor
    needs_loop = _needs_loop(config, sizes, split)
    if name == "auto" and needs_loop is None and reads_batches(model, store):
        needs_loop = "samples are read on demand" if store.on_demand else "the model takes its targets"
    if needs_loop is not None and name not in ("auto", _LOOP):
        raise ConfigError(f"training.executor: got {name!r}, but {needs_loop}. Use loop or auto.")

    if needs_loop is not None or name != "auto":
        reason = needs_loop if needs_loop is not None and name == "auto" else "as configured"
        choice = auto.ExecutorChoice(_LOOP if name == "auto" else name, reason, config.comm.threads)
    else:
        choice = auto.measure_fastest_executor(
            model,
            store,
            work,
            transport,
            cohort=max(1, ceil_div(expected, transport.size)),  # The parties of one rank.
            rounds=config.rounds,
            sparing=config.comm.threads is None and "OMP_NUM_THREADS" not in os.environ,
            progress=config.telemetry.progress,
            own_hooks=isinstance(config.strategy, Custom),
            own_callbacks=own_callbacks,
        )
    if choice.threads is not None:
        torch.set_num_threads(choice.threads)
    return choice


def _needs_loop(config: Config, sizes: data.source.Int64Array, split: bool) -> str | None:
    """Return why parties must be trained one at a time by the loop executor, or None."""
    repeats = max(arrivals_per_round(config, sizes), *config.sends_apart.values())
    reasons = {
        "your function trains each party": config.training.local is not None,
        "cocoa solves each party's dual problem exactly": _uses_cocoa(config.training),
        f"batches pass through {config.parallel.total} stages": split,
        "DP-SGD computes per-sample gradients": config.training.dp is not None,
        "the parties of a vertical run take each step together": config.mode is Mode.VERTICAL,
        "a background thread trains one party at a time": config.in_real_time,
        "a round is trained in parts": config.streams,
        "a party trains several times for one exchange": repeats > 1,
    }
    return next((reason for reason, applies in reasons.items() if applies), None)


def _uses_cocoa(training: Training) -> bool:
    return training.solver is not None and training.solver.name == "cocoa"


def make_executor(
    context: ExecutorContext, model: FlatModel, work: LocalWork, buffers: LocalBuffers
) -> Executor:
    """Build the executor that :func:`choose_executor` has named in the configuration.

    Every executor whose results are used comes from here, so none can miss DP-SGD or the model's split.

    Args:
        context: The inputs that all executors share.
        model: The model that the executor trains in: the rank's model, or a twin for another thread.
        work: The local work of a round.
        buffers: The parties' personal parameters and buffers, in ``model``.

    Raises:
        ConfigError: If the solver does not suit the loss.
        ModelError: If the executor or the solver cannot train this model.
    """
    training = context.config.training
    store = context.store
    assert training.executor != "auto", "choose_executor resolves auto"
    context.forecast(work)
    buffers.attributes.rules = context.attributes
    if context.function is not None:
        function = context.function
        if context.stages is not None:
            function = context.stages.around(function)
        return FunctionExecutor(
            model, store, work, buffers, function, form=training.batches, party_names=context.party_names
        )
    if training.solver is not None:
        linear_layer(model.module, f"training.solver: {training.solver.name}")  # Raises for other models.
    if training.solver is not None and _uses_cocoa(training):
        if work.loss is not LOSSES["mse"]:
            raise ConfigError("training.solver: cocoa solves ridge regression only. Use training.loss: mse.")
        measure = Measure(model, work.loss, context.transport, context.ledger)
        secure = masks_scores(context.config)
        masked = masked_sum(context.transport, context.ledger, DUALITY_GAP) if secure else None
        return Cocoa(model, store, context.sizes, training.solver.options()["l2"], measure, masked)

    executor = _gradient_executor(context, model, work, buffers)

    # Parties that share the module must not see what another has left in its frozen parameters.
    shares_module = parties_share_module(context.sizes, store, context.transport)
    executor.watch = make_frozen_watch(
        model,
        store,
        refuses=shares_module and FROZEN_WRITES not in context.accepted,
        protected=context.config.data.local or is_private(context.config),
        on_other_change=partial(_report_unshared_frozen, context),
    )
    return executor


def _report_unshared_frozen(context: ExecutorContext, text: str) -> None:
    # Under differential privacy, the model's guard decides on such a write.
    is_accepted = UNSHARED_FROZEN in context.accepted or is_private(context.config)
    if len(context.sizes) > 1 and not is_accepted:
        raise ModelError(f"{text} {how_to_accept(UNSHARED_FROZEN, context.config.accept)}")
    # Whether a write happens may depend on the samples, so a site records nothing that others could read.
    if not context.config.data.local:
        warnings.warn(recorded(text), stacklevel=2)


def _gradient_executor(
    context: ExecutorContext, model: FlatModel, work: LocalWork, buffers: LocalBuffers
) -> LoopExecutor | VmapExecutor:
    """Build an executor that takes the local steps itself, by calling the module."""
    training = context.config.training
    store = context.store
    if executor := first_not_none(
        feature.make_executor(context, model, work, buffers) for feature in context.features
    ):
        return executor
    assert training.dp is None
    if training.executor == VmapExecutor.name:
        try:
            return VmapExecutor(model, store, work)
        except ModelError as error:
            if not context.resumed:
                raise
            warnings.warn(recorded(f"the run resumes with the loop executor: {error}"), stacklevel=2)
    if training.executor == HogwildExecutor.name:
        return HogwildExecutor(model, store, work, buffers)

    backward = None
    if context.stages is not None:
        backward = context.stages.make_backward(model, store, work)
    return LoopExecutor(model, store, work, buffers, backward)
