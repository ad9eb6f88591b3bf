"""Chooses the executor and the thread count with a short, cached benchmark (``executor: auto``)."""

import logging
import math
import platform
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

import torch
from torch import Tensor

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import SPEED
from hpc_fl.comm.measurement_cache import CachedMeasurement, max_over_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import ModelError
from hpc_fl.models.state.undo import has_small_frozen_part, trial
from hpc_fl.training.executor import Executor, LocalBuffers, LocalWork, step_count
from hpc_fl.training.executors.batched import (
    VmapExecutor,
    batch_size_of,
    fixed_group_size,
    require_supported,
    step_bytes,
)
from hpc_fl.training.executors.loop import LoopExecutor
from hpc_fl.training.executors.trace import draws_random_numbers, first_rows
from hpc_fl.training.objectives.losses import CustomLoss, Loss

WORTH_MEASURING: Final = 6.0
"""The projected seconds of training below which ``vmap``, whose set-up takes seconds, is not tried."""

_TRIAL_STEPS: Final = 10
"""The largest number of local steps per party in a trial."""

_TRIAL_PARTIES: Final = 3

_TRIALS: Final = 5
_TRIAL_SECONDS: Final = 0.2
"""A trial is repeated ``_TRIALS`` times, or until it has taken this long."""
_MARGIN: Final = 0.7
"""vmap is chosen below this fraction of the loop's time. Trials are noisy, and real gains are about 2x."""

_ONE_THREAD_TOLERANCE: Final = 1.03
"""One thread is chosen if it is at most this factor slower, which leaves cores to other jobs."""

_MOST_ACTIVATIONS: Final = 4 << 20
"""The bytes of a step's activations beyond which a CPU is bound by arithmetic, so that vmap is not tried."""

_TOO_LARGE: Final = "two models of this size do not fit a group: vmap would train one at a time"
_FAILED: Final = "a copy of the model could not be timed"
_OWN_CODE: Final = (
    "vmap could be faster, but would freeze what Python reads in a step. If neither a callback nor your loss "
    "function changes that, set training.executor=vmap"
)
_OTHER_MASKS: Final = (
    "the model draws random numbers, on a GPU or between your own hooks: training.executor: vmap batches "
    "dropout, but its masks can differ"
)

_LARGE_MODEL: Final = 1_000_000
"""The parameters from which the loop's trial is announced. A smaller model's only slow trial is vmap's."""
_ANNOUNCEMENT: Final = "measuring the fastest way to train here, once: seconds, or minutes for a large model"

_CACHE_VERSION: Final = 8
"""Increase this when the decision rule changes, to invalidate cached choices."""


@dataclass(frozen=True)
class ExecutorChoice:
    """The executor that trains.

    Attributes:
        name: Its name.
        reason: Why it was chosen, in one line for the log.
        threads: 1 if one thread is enough.
        remark: What the header says beside the name.
    """

    name: str
    reason: str
    threads: int | None = None
    remark: str = ""


def measure_fastest_executor(
    model: FlatModel,
    store: PartyStore,
    work: LocalWork,
    transport: Transport,
    *,
    cohort: int,
    rounds: int,
    sparing: bool = False,
    progress: bool = False,
    own_hooks: bool = False,
    own_callbacks: bool = False,
) -> ExecutorChoice:
    """Return the faster executor for this run. Every rank must call this and gets the same choice.

    The choice is cached (:class:`CachedMeasurement`), so that repeating the run gives bitwise identical
    results.

    Args:
        model: The model, which is the same afterwards.
        store: The hosted parties' samples.
        work: The local training to time.
        transport: The ranks.
        cohort: The number of parties that train on one rank in one round.
        rounds: The number of rounds of the run.
        sparing: Also test whether one thread per rank is enough.
        progress: Print a message before a measurement that takes seconds.
        own_hooks: Whether the user's code runs among the local steps, where its draws shift the loop's masks.
        own_callbacks: Whether the user has given this rank a callback.
    """
    transport = declare(transport, SPEED)
    obstacle = _obstacle_to_vmap(model, store, work, transport, own_hooks, own_callbacks)
    run = (cohort, rounds, transport.size, sparing, obstacle)
    cache_key = _cache_key(model, store, work, run)
    cache = CachedMeasurement(transport, "executor", cache_key)
    # A cached choice of vmap holds only if vmap still accepts the model.
    cached = cache.known
    if cached is not None and (
        cached["name"] != VmapExecutor.name or _vmap_works(model, store, work, transport)
    ):
        reason = f"{cached['reason']}; measured earlier, kept in {cache.path}"
        return ExecutorChoice(**cached | {"reason": reason})

    announces = progress and transport.rank == 0
    threads = _ThreadTrial(transport, torch.get_num_threads(), sparing)
    with _copy_of(model) as (timed, received):
        choice = _measure(timed, received, store, work, threads, cohort, rounds, obstacle, announces)
    if choice.reason != _FAILED:
        cache.keep(asdict(choice))
    return choice


def _obstacle_to_vmap(
    model: FlatModel,
    store: PartyStore,
    work: LocalWork,
    transport: Transport,
    own_hooks: bool,
    own_callbacks: bool,
) -> str:
    """Return why vmap could give another result than the loop, which a timing must not decide, or ""."""
    if max_over_ranks(transport, float(own_callbacks or isinstance(work.loss, CustomLoss))):
        return _OWN_CODE
    return (
        _OTHER_MASKS
        if max_over_ranks(transport, float(_changes_masks(model, store, work, own_hooks)))
        else ""
    )


@contextmanager
def _copy_of(model: FlatModel) -> Iterator[tuple[FlatModel, Tensor]]:
    """Yield a copy of the model to train in, and the values to start from.

    The copy shares a large frozen base. A model that cannot be copied is yielded itself, and then restored.
    """
    shared = [] if has_small_frozen_part(model.module) else list(model.frozen().values())
    twin = None
    if model.share.ranks == 1 and len(model.devices) == 1:
        with suppress(Exception):
            twin = model.twin(shared)
    received = model.values.clone() if twin is None else model.values
    with trial(model.module):  # A copy's hooks and closures may reach the model.
        yield twin or model, received
    model.load(received)


def _vmap_works(model: FlatModel, store: PartyStore, work: LocalWork, transport: Transport) -> bool:
    """Return whether vmap still works on all ranks, since the user's model or loss may have changed."""
    refused = False
    try:
        with trial(model.module):
            _promising_vmap(model, store, work)
    except Exception:
        refused = True
    return max_over_ranks(transport, float(refused)) == 0


def _largest_party(store: PartyStore) -> PartyStore:
    """Return a store in which the samples of the largest party, if there is a party, are loaded."""
    return store.of([store.party_ids[int(store.counts.argmax())]] if store.party_ids else [])


def _changes_masks(model: FlatModel, store: PartyStore, work: LocalWork, own_hooks: bool) -> bool:
    """Return whether vmap could draw other dropout masks than the loop, which a timing must not decide."""
    if model.device.type == "cpu" and not own_hooks:
        return False
    size = batch_size_of(store, work)
    if not size:
        return False
    try:
        require_supported(model, work)
    except ModelError:
        return False
    with suppress(Exception), trial(model.module):
        return draws_random_numbers(model, first_rows(_largest_party(store).x, size))
    return True  # The trial pass has failed, so the model may draw.


def _excludes_vmap(model: FlatModel, work: LocalWork) -> bool:
    """Return whether it is clear, without calling the model, that vmap is not worth a trial."""
    try:
        require_supported(model, work)
    except ModelError:
        return True
    return _is_recurrent(model)


def _is_recurrent(model: FlatModel) -> bool:
    return any(isinstance(layer, torch.nn.RNNBase) for layer in model.module.modules())


def _promising_vmap(model: FlatModel, store: PartyStore, work: LocalWork) -> VmapExecutor:
    """Build the vmap executor, or raise ModelError if it cannot be used or is not worth a trial."""
    require_supported(model, work)
    size = batch_size_of(store, work)
    if work.group_size is None and fixed_group_size(model.n) < 2:
        raise ModelError(_TOO_LARGE)
    peak_bytes = step_bytes(model, work, _largest_party(store), size) if size else 0
    if work.group_size is not None and work.group_size(peak_bytes) < 2:
        raise ModelError(_TOO_LARGE)
    # The peak includes the float32 gradients, 4 n bytes. The rest are activations.
    if model.device.type == "cpu" and peak_bytes - 4 * model.n > _MOST_ACTIVATIONS:
        raise ModelError("a step of this model is bound by arithmetic on a CPU: nothing to gain from vmap")
    if _is_recurrent(model):
        raise ModelError("vmap cannot batch torch's fused recurrent layers")
    return VmapExecutor(model, store, work)


@dataclass(frozen=True)
class _ThreadTrial:
    """Compares one thread with the ``most`` threads that this rank has."""

    transport: Transport
    most: int
    sparing: bool

    def fewest(self, timed: Callable[[], float]) -> tuple[float, int | None]:
        """Return the slowest rank's seconds for ``timed``, and 1 if one thread is enough or else None.

        Every rank must call this. It leaves torch with all threads.
        """
        seconds = _infinite_on_failure(timed)
        one_thread = seconds if self.sparing else math.inf
        if self.sparing and self.most > 1:
            torch.set_num_threads(1)
            one_thread = _infinite_on_failure(timed)
            torch.set_num_threads(self.most)
        all_threads = max_over_ranks(self.transport, seconds)
        one_thread = max_over_ranks(self.transport, one_thread)
        if one_thread <= _ONE_THREAD_TOLERANCE * all_threads:
            return one_thread, 1
        return all_threads, None


def _infinite_on_failure(timed: Callable[[], float]) -> float:
    # A copy's hook may write into the original. If the model itself is at fault, its training will say so.
    with suppress(Exception):
        return timed()
    return math.inf


def _measure(
    model: FlatModel,
    received: Tensor,
    store: PartyStore,
    work: LocalWork,
    threads: _ThreadTrial,
    cohort: int,
    rounds: int,
    obstacle: str,
    announces: bool,
) -> ExecutorChoice:
    """Time the executors, training from ``received``. This overwrites the model's values."""
    is_large = model.n >= _LARGE_MODEL
    if announces and is_large:
        print_and_log(__name__, logging.INFO, _ANNOUNCEMENT)
    parties = store.party_ids[: max(1, cohort)]
    steps_per_party = float(step_count(work).total(store.counts, store.party_ids).mean()) if parties else 0.0
    short_work = _for_timing(work, min(_TRIAL_STEPS, round(steps_per_party)))
    steps = rounds * cohort * steps_per_party

    # Project the whole run's seconds from the time of one step, which is _time_executor's second result.
    loop = LoopExecutor(model, store, short_work, LocalBuffers(model))
    timed = parties[:_TRIAL_PARTIES]
    loop_seconds, loop_threads = threads.fewest(lambda: steps * _time_executor(loop, timed, received)[1])
    if not math.isfinite(loop_seconds):
        return ExecutorChoice(loop.name, _FAILED)
    if obstacle == _OWN_CODE:
        could_gain = loop_seconds >= WORTH_MEASURING and not _excludes_vmap(model, work)
        return ExecutorChoice(loop.name, "your code runs too", loop_threads, _OWN_CODE if could_gain else "")
    if obstacle:
        return ExecutorChoice(loop.name, obstacle, loop_threads)
    if loop_seconds < WORTH_MEASURING:
        reason = f"local training takes about {loop_seconds:.1f} s in all: little to gain from vmap"
        return ExecutorChoice(loop.name, reason, loop_threads)

    if announces and not is_large:
        print_and_log(__name__, logging.INFO, _ANNOUNCEMENT)
    # The preparation is vmap's one-off tracing time. Infinity tells all ranks that vmap has failed here.
    preparation = math.inf
    problem = "the model cannot be batched on another rank"
    try:
        vmap = _promising_vmap(model, store, short_work)
        parties = parties[: vmap.side_by_side]
        preparation = _time_executor(vmap, parties, received)[0]
    except ModelError as error:
        problem = str(error).partition(";")[0]  # drop the advice to use loop, which now happens anyway
    except Exception as error:  # A group may not fit into memory, or the model may fix its batch size.
        problem = f"the trial of vmap failed: {error}".splitlines()[0]
    if not math.isfinite(max_over_ranks(threads.transport, preparation)):
        return ExecutorChoice(loop.name, problem, loop_threads)

    vmap_seconds, vmap_threads = threads.fewest(
        lambda: preparation + steps * _time_executor(vmap, parties, received)[1]
    )
    reason = f"local training would take {loop_seconds:.3g} s by loop, {vmap_seconds:.3g} s by vmap"
    by_loop = ExecutorChoice(loop.name, reason, loop_threads)
    return ExecutorChoice("vmap", reason, vmap_threads) if vmap_seconds < _MARGIN * loop_seconds else by_loop


def _for_timing(work: LocalWork, steps: int) -> LocalWork:
    """Return ``work`` for a timing: with as many local steps for every party, and no loss of the user's."""
    loss = _MeanOutput() if isinstance(work.loss, CustomLoss) else work.loss
    return replace(work, steps=replace(work.steps, steps=max(1, steps), each=None), loss=loss)


class _MeanOutput(Loss):
    """Stands in for the user's loss, which may have state, or read the model and not its copy."""

    def per_sample(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs.reshape(len(outputs), -1).mean(1)


def measure_steps_per_second(model: FlatModel, store: PartyStore, work: LocalWork) -> float:
    """Measure this rank's local steps per second with the loop executor, or infinity if it hosts no party."""
    received = model.values.clone()
    with trial(model.module):  # A copy of the model may not work, and no other speed could stand in.
        executor = LoopExecutor(model, store, _for_timing(work, _TRIAL_STEPS), LocalBuffers(model))
        seconds = _time_executor(executor, store.party_ids[:_TRIAL_PARTIES], received)[1]
    model.load(received)
    return 1 / seconds if seconds else math.inf


def _time_executor(executor: Executor, parties: Sequence[int], received: Tensor) -> tuple[float, float]:
    """Return the one-off warm-up seconds, and the seconds per party and step in the fastest of a few runs."""
    if not parties:
        return 0.0, 0.0
    first_run, steps = _run(executor, parties, received)
    runs = [_run(executor, parties, received)[0]]
    while len(runs) < _TRIALS and sum(runs) < _TRIAL_SECONDS:
        runs.append(_run(executor, parties, received)[0])
    return max(0.0, first_run - min(runs)), min(runs) / max(1, steps)


def _run(executor: Executor, parties: Sequence[int], received: Tensor) -> tuple[float, int]:
    """Return the seconds and the local steps of one trial, including the work that it queued on a GPU."""
    start = time.perf_counter()
    steps = sum(int(trained.steps.sum()) for trained in executor.train(parties, received, 0))
    if received.is_cuda:
        torch.cuda.synchronize(received.device)
    return time.perf_counter() - start, steps


def _cache_key(
    model: FlatModel, store: PartyStore, work: LocalWork, run: tuple[object, ...]
) -> dict[str, Any]:
    """Return everything that the cached choice depends on."""
    return {
        "rule": (_CACHE_VERSION, WORTH_MEASURING),
        "shapes": [segment.shape for segment in model.segments],
        "module": repr(model.module),
        "steps": asdict(work.steps),
        "optimizer": repr(work.optimizer),
        "loss": type(work.loss).__name__,
        "clip": work.clip_norm,
        "samples": store.counts.tolist(),
        "run": (*run, torch.get_num_threads(), str(model.device)),
        "machine": (platform.node(), platform.machine(), torch.__version__),
    }
