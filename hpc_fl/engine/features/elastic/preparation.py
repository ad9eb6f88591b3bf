"""The preparation of an elastic worker: it warms up, and describes itself so that a misfit can be refused."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import torch
from torch import nn

from hpc_fl.checkpoint import layout
from hpc_fl.config import Config
from hpc_fl.config.values import write_value
from hpc_fl.data import DataLike, Dataset
from hpc_fl.elastic.scripts import describe_tensors
from hpc_fl.engine.addons.run_hooks import run_hooks
from hpc_fl.engine.assemble.models.model import make_module
from hpc_fl.engine.assemble.run import data_reader
from hpc_fl.engine.plan.data.resume_info import NEW_RUN
from hpc_fl.engine.plan.models.devices import main_device
from hpc_fl.engine.rundir import RunDir, newest_run
from hpc_fl.engine.session.files import is_enabled
from hpc_fl.errors import ConfigError

_OF_THE_HOST: Final = frozenset(
    {"device", "deterministic", "runs", "telemetry", "elastic", "parallel.devices", "training.executor"}
    | {"comm.transport", "comm.threads", "comm.interface", "comm.key", "pythonpath"}
)
"""The keys in which workers may differ. Rank 0 decides those that must be equal."""


def open_lasting_data(config: Config, dataset: DataLike | None) -> Dataset | None:
    """Open a data set that every generation can use again. Return None for data that each must read again."""
    if config.data.local or config.data.online or (dataset is None and config.data.name == "files"):
        return None
    opened = data_reader(config, dataset, NEW_RUN)(0)
    return opened if isinstance(opened, Dataset) else None


def configuration_facts(config: Config, given: Mapping[str, object]) -> dict[str, object]:
    """Return the settings that all workers must share, by a name for messages."""
    tree = config.tree()
    private = {"data", "parties", *run_hooks().own_keys(tree)} if config.data.local else set()
    settings = _leaves(tree, "", _OF_THE_HOST | private)
    sources = {
        f"source of the {name}": "Python" if from_python else "the configuration"
        for name, from_python in given.items()
    }
    return {"data.local": config.data.local, **dict(settings), **sources}


def _leaves(tree: Mapping[str, Any], prefix: str, skipped: frozenset[str]) -> Iterator[tuple[str, object]]:
    """Yield each dotted key with its value. A section's value is its ``name``, or "set" if it has none."""
    for key, value in tree.items():
        if (name := f"{prefix}{key}") in skipped:
            continue
        shown = value.get("name", "set") if isinstance(value, dict) else value
        yield name, shown if isinstance(shown, str | int | None) else write_value(shown)  # Facts are JSON.
        if isinstance(value, dict):
            yield from _leaves(value, f"{name}.", skipped)


def model_facts(
    config: Config, opened: Dataset | None, model: Callable[[], nn.Module] | None, *, joins: bool = False
) -> dict[str, str]:
    """Build the model once and describe its tensors, unless it is split or its data are not known yet."""
    if opened is None or config.parallel.splits:
        return {}
    # A joiner learns which GPU is free only when it is admitted.
    device = torch.device("cpu") if joins else main_device(config, 0)
    module = make_module(config, opened, device, model, personal=()).module
    return {"model's layout": describe_tensors(module.state_dict())}


def import_for_rank_zero(config: Config) -> None:
    """Import what only rank 0 needs, so that any worker can become rank 0 without a delay."""
    if is_enabled(config.telemetry.report, "matplotlib"):
        import_module("hpc_fl.engine.report").import_plots()


def newest_checkpoint(config: Config, run_dir: Path | str | None) -> int:
    """Return the round of the newest checkpoint that this host has of the run to resume, or 0."""
    try:
        folder = newest_run(config.runs, config.name) if run_dir is None else RunDir(Path(run_dir))
        return max(layout.rounds(folder.checkpoints), default=0)
    except ConfigError, OSError:  # The first session reports it, if no host has the run.
        return 0
