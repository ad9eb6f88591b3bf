"""Choosing between the executors, and whether a rank needs more than one thread, by measuring, once."""

import logging
import math
import platform
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

import torch
from torch import Tensor

from hpc_fl.comm.measured import KeptAnswer, slowest
from hpc_fl.comm.transport import Transport
from hpc_fl.data.parties import PartyStore
from hpc_fl.errors import ModelError
from hpc_fl.flat import FlatModel
from hpc_fl.telemetry.log import print_and_log
from hpc_fl.training.batched import MAX_BYTES, VmapExecutor
from hpc_fl.training.executor import Executor, LocalBuffers, LocalWork, step_count
from hpc_fl.training.loop import LoopExecutor

WORTH_MEASURING: Final = 60.0
"""Seconds of projected local training below which ``loop`` is kept unmeasured against ``vmap``, whose
preparation costs about 3 s.
"""

_TRIAL_STEPS: Final = 10
"""At most so many local steps a party in a trial; fewer where a real round has fewer."""

_TRIAL_PARTIES: Final = 3

_TRIALS: Final = 5
_TRIAL_SECONDS: Final = 0.2
"""A trial is repeated so often, or until it has taken so long."""
_MARGIN: Final = 0.7
"""vmap must promise to save this much: trials are short, machines noisy; where it pays, it pays twofold."""

_SPARING: Final = 1.03
"""One thread is enough where it takes at most so many times as long: the node may have other jobs."""

_RULE: Final = 6
"""Raised when choices are made in another way: those kept by an earlier version are then not used."""


@dataclass(frozen=True)
class Choice:
    """Which executor, and why in one line for the run's log; ``threads``: 1 where more are of no use."""

    name: str
    reason: str
    threads: int | None = None


def choose(
    model: FlatModel,
    store: PartyStore,
    work: LocalWork,
    transport: Transport,
    *,
    cohort: int,
    rounds: int,
    sparing: bool = False,
    progress: bool = False,
) -> Choice:
    """The faster executor for this run; every rank must call it, and all get the same answer.

    ``cohort``: parties that train on one rank in one round; ``rounds``: of the whole run. ``sparing``:
    whether one thread a rank may be found to be enough; ``progress``: say so when a measurement begins. The
    answer is kept, so that the same run started again computes the same bits: see :class:`KeptAnswer`.
    """
    facts = _facts(model, store, work, (cohort, rounds, transport.size, sparing))
    kept = KeptAnswer(transport, "executor", facts)
    known = kept.known
    if known is not None and (known["name"] == LoopExecutor.name or _batches(model, store, work, transport)):
        return Choice(**known | {"reason": f"{known['reason']} (measured earlier, kept in {kept.path})"})
    if progress and transport.rank == 0:
        print_and_log(
            __name__,
            logging.INFO,
            "measuring which executor is faster here: some seconds, minutes for a large model; once",
        )
    threads, received = _Threads(transport, torch.get_num_threads(), sparing), model.values.clone()
    choice = _measure(model, received, store, work, threads, cohort, rounds)
    model.load(received)
    kept.keep(asdict(choice))
    return choice


def _batches(model: FlatModel, store: PartyStore, work: LocalWork, transport: Transport) -> bool:
    """Whether vmap can still be used, on all ranks: the code of the user's model or loss may have changed."""
    refused = 0.0
    try:
        VmapExecutor(model, store, work)
    except ModelError:
        refused = 1.0
    return slowest(transport, refused) == 0


@dataclass(frozen=True)
class _Threads:
    """Finds out whether one thread is enough; ``most``: those that this rank has."""

    transport: Transport
    most: int
    sparing: bool

    def fewest(self, trial: Callable[[], float]) -> tuple[float, int | None]:
        """Seconds of the slowest rank's ``trial``, and 1 where one thread is enough on all ranks, else None.
        Every rank must call it; leaves torch with all threads.
        """
        seconds = trial()
        alone = seconds if self.sparing else math.inf
        if self.sparing and self.most > 1:
            torch.set_num_threads(1)
            alone = trial()
            torch.set_num_threads(self.most)
        together, alone = slowest(self.transport, seconds), slowest(self.transport, alone)
        return (alone, 1) if alone <= _SPARING * together else (together, None)


def _measure(
    model: FlatModel,
    received: Tensor,
    store: PartyStore,
    work: LocalWork,
    threads: _Threads,
    cohort: int,
    rounds: int,
) -> Choice:
    """Time the executors, training from ``received``. This overwrites the model's values."""
    parties = store.party_ids[: max(1, cohort)]
    per_party = float(step_count(work).total(store.counts, store.party_ids).mean()) if parties else 0.0
    trial = _trial(work, min(_TRIAL_STEPS, round(per_party)))
    steps = rounds * cohort * per_party
    loop = LoopExecutor(model, store, trial, LocalBuffers(model))
    one_by_one, enough = threads.fewest(lambda: steps * _try(loop, parties[:_TRIAL_PARTIES], received)[1])
    if one_by_one < WORTH_MEASURING:
        reason = f"local training takes about {one_by_one:.1f} s in all: little to gain from vmap"
        return Choice("loop", reason, enough)
    if model.n * 4 * 2 > MAX_BYTES:
        reason = "two models of this size do not fit a group: vmap would train one at a time"
        return Choice("loop", reason, enough)
    preparation, problem = math.inf, "the model cannot be batched on another rank"
    try:
        vmap = VmapExecutor(model, store, trial)
        preparation = _try(vmap, parties, received)[0]
    except ModelError as error:
        problem = str(error).partition(";")[0]  # without the advice behind it: it is what happens
    if not math.isfinite(slowest(threads.transport, preparation)):
        return Choice("loop", problem, enough)
    together, enough_together = threads.fewest(lambda: preparation + steps * _try(vmap, parties, received)[1])
    reason = f"local training would take {one_by_one:.3g} s by loop, {together:.3g} s by vmap"
    faster = together < _MARGIN * one_by_one
    return Choice("vmap" if faster else "loop", reason, enough_together if faster else enough)


def _trial(work: LocalWork, steps: int) -> LocalWork:
    """So many steps of it for any party."""
    return replace(work, steps=replace(work.steps, steps=max(1, steps), each=None))


def steps_a_second(model: FlatModel, store: PartyStore, work: LocalWork) -> float:
    """How fast this rank trains its parties one by one; infinity where it has none."""
    received = model.values.clone()
    executor = LoopExecutor(model, store, _trial(work, _TRIAL_STEPS), LocalBuffers(model))
    seconds = _try(executor, store.party_ids[:_TRIAL_PARTIES], received)[1]
    model.load(received)
    return 1 / seconds if seconds else math.inf


def _try(executor: Executor, parties: Sequence[int], received: Tensor) -> tuple[float, float]:
    """Seconds that only the first use takes, as it warms up and traces; and seconds per party and step after
    it: the quickest of a few counts, as ranks share their cores.
    """
    if not parties:
        return 0.0, 0.0
    first, steps = _run(executor, parties, received)
    runs = [_run(executor, parties, received)[0]]
    while len(runs) < _TRIALS and sum(runs) < _TRIAL_SECONDS:
        runs.append(_run(executor, parties, received)[0])
    return max(0.0, first - min(runs)), min(runs) / max(1, steps)


def _run(executor: Executor, parties: Sequence[int], received: Tensor) -> tuple[float, int]:
    """Return the seconds and the local steps of one trial, including the work that it queued on a GPU."""
    start = time.perf_counter()
    steps = sum(int(trained.steps.sum()) for trained in executor.train(parties, received, 0))
    if received.is_cuda:
        torch.cuda.synchronize(received.device)
    return time.perf_counter() - start, steps


def _facts(model: FlatModel, store: PartyStore, work: LocalWork, run: tuple[int, ...]) -> dict[str, Any]:
    """What the choice depends on."""
    return {
        "rule": (_RULE, WORTH_MEASURING),
        "shapes": [s.shape for s in model.segments],
        "module": repr(model.module),
        "steps": asdict(work.steps),
        "optimizer": repr(work.optimizer),
        "loss": type(work.loss).__name__,
        "clip": work.clip_norm,
        "samples": store.counts.tolist(),
        "run": (*run, torch.get_num_threads(), str(model.device)),
        "machine": (platform.node(), platform.machine(), torch.__version__),
    }
