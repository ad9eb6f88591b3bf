"""Writes a run's description and traces into its folder, and builds the sinks of its events."""

from __future__ import annotations

from importlib.util import find_spec

import torch

from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.outputs import replace_durably
from hpc_fl.core.telemetry.events import Sink
from hpc_fl.core.telemetry.jsonl import JsonlSink
from hpc_fl.core.telemetry.log import LoggingSink
from hpc_fl.core.telemetry.progress import ProgressSink
from hpc_fl.core.telemetry.spans import Trace
from hpc_fl.core.telemetry.tensorboard import TensorBoardSink
from hpc_fl.core.telemetry.trackers import TRACKERS, MLflowCrashSink
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.rundir import DATA, GIVEN, OWN_FOLDERS, RunDir


def write_beginning(folder: RunDir, context: RunContext, given: tuple[str, ...]) -> None:
    """Write a run's configuration, versions and preprocessing. One rank per folder calls this.

    ``given`` names the objects that came from Python rather than from the configuration.
    """
    # Such data may change during a run, so no fingerprint of them is stored.
    changing = context.config.data.local or context.config.data.online
    facts = {
        "transport": context.world.name,
        "ranks": context.world.size,
        "threads": torch.get_num_threads(),
        GIVEN: list(given),
        DATA: None if changing else context.parties.fingerprint(),
    }
    if context.config.data.local:
        facts[OWN_FOLDERS] = True
    folder.create(context.config, facts)

    if context.parties.recipe is not None and not folder.recipe.exists():
        replace_durably(folder.recipe, context.parties.recipe.dumps().encode())


def write_own_recipe(folder: RunDir, parties: Parties) -> None:
    """Write the preprocessing of this site's own columns, if it has any in a vertical run."""
    if (linked := parties.linked) is not None and linked.own_recipe is not None:
        (party,) = parties.store.party_ids
        replace_durably(folder.recipe_of(linked.names[party]), linked.own_recipe.dumps().encode())


def make_sinks(
    folder: RunDir, config: Config, after_round: int | None, *, recovering: bool = False
) -> list[Sink]:
    """Return the sinks of the run's events. Only rank 0 calls this.

    The records of a resumed run are kept up to ``after_round``, which is None for a new run. An elastic run
    is ``recovering`` after a change of its group.
    """
    sinks: list[Sink] = [JsonlSink(folder.metrics, after_round, recovering=recovering)]
    if is_enabled(config.telemetry.tensorboard, "tensorboard"):
        sinks.append(TensorBoardSink(folder.tensorboard, required=config.telemetry.tensorboard is True))
    sinks += [sink(folder.path) for key, sink in TRACKERS.items() if getattr(config.telemetry, key)]
    if config.telemetry.progress:
        sinks.append(ProgressSink())
    sinks.append(LoggingSink(displayed=config.telemetry.progress))
    return sinks


def crash_sinks(folder: RunDir) -> list[Sink]:
    """Return the sinks with which another rank than 0 reports its crash. Its host may lack MLflow."""
    return [MLflowCrashSink(folder.path)] if find_spec("mlflow") else []


def write_trace(trace: Trace, folder: RunDir, transport: Transport) -> None:
    """Write this rank's timeline, and on rank 0 the merged timeline. Every rank must call this."""
    trace.write(folder.trace(transport.rank))
    transport.barrier()
    if transport.rank == 0:
        ranks = [folder.trace(rank) for rank in range(transport.size)]
        # Ranks without a shared file system have written their files elsewhere.
        Trace.merge([path for path in ranks if path.exists()], folder.trace())


def is_enabled(asked: bool | None, package: str) -> bool:
    """Return an explicit setting, or else whether the optional package is installed."""
    return find_spec(package) is not None if asked is None else asked
