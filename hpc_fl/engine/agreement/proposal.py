"""Rank 0's proposal for a run: its folder and its configuration."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from yaml import YAMLError

from hpc_fl.comm.control import broadcast_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.declaration import worker_of
from hpc_fl.comm.gate.kinds.policy import CONFIGURATION
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.values import read_written, write_yaml
from hpc_fl.config.yaml_limits import MAX_SIZE
from hpc_fl.config.yaml_loader import read_value
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.engine.resumed_config import config_for_resume
from hpc_fl.engine.rundir import RunDir, choose_folder
from hpc_fl.errors import ConfigError

_LONGEST_PROBLEM: Final = 400


class Proposal(NamedTuple):
    """Rank 0's folder, the nested configuration that it has chosen, and the one that it was started with."""

    path: str
    offered: dict[str, Any]
    requested: dict[str, Any]

    def encode(self) -> bytes:
        """Return the message for :func:`share_proposal`."""
        return json.dumps([self.path, write_yaml(self.offered), write_yaml(self.requested)]).encode()


@dataclass(frozen=True)
class Application:
    """The arguments with which a rank asks to take part in a run.

    Attributes:
        config: The configuration with which this rank was started.
        transport: All ranks of the run.
        run_dir: The folder that this rank was given, if any.
        resume: Whether the run continues from its folder.
        given: The sections ("model", "data") that objects from Python replace.
        held: Keeps the run folder locked until it is closed.
        job: See :func:`hpc_fl.checkpoint.lock.locked`.
        resolved: The configuration of an earlier generation, which is used in place of the stored one.
        own_callbacks: Whether the user has given this rank a callback.
    """

    config: Config
    transport: Transport
    run_dir: Path | str | None
    resume: bool
    given: Sequence[str]
    held: ExitStack | None
    job: tuple[str, int] | None = None
    resolved: Config | None = None
    own_callbacks: bool = False

    @property
    def name(self) -> str:
        """This rank's name in messages."""
        worker = worker_of(self.transport)
        default = f"rank {self.transport.rank}" if worker is None else worker.name
        return getattr(self.config.data, "site", None) or default

    def propose(self, *, any_data: bool = False) -> tuple[RunDir, Proposal]:
        """Choose and lock the folder, and choose the configuration. Only rank 0 calls this.

        With ``any_data``, another site may have stored the run's configuration.
        """
        folder = choose_folder(self.config, self.run_dir, self.resume, self.held, self.job)
        chosen = self.resolved or self.config
        if self.resume and self.resolved is None:
            if any_data and folder.config.exists():
                chosen = chosen.model_copy(update={"data": folder.kept_config().data})
            chosen = config_for_resume(folder, chosen, self.given, own_callbacks=self.own_callbacks)
        trees = (config.tree() for config in (chosen, self.config))
        return folder, Proposal(str(folder.path.absolute()), *trees)

    def own_folder(self, proposal: Proposal, config: Config) -> Path:
        """Return the folder that this rank was given, or else one that is named like rank 0's."""
        # Only the last part of rank 0's path is used. Normalising it from the root removes any "..".
        return Path(self.run_dir or config.runs / (Path(os.path.normpath(f"/{proposal.path}")).name or "run"))


def warn_of_changes(name: str, warnings: Iterable[str]) -> None:
    """Tell the rank of that ``name`` which of its settings are not taken as they were given."""
    for warning in warnings:
        print_and_log(__name__, logging.WARNING, f"warning: {name}: {warning}")


def share_proposal(transport: Transport, proposal: bytes | None, *, limited: bool) -> Proposal:
    """Return rank 0's encoded proposal on every rank, with its configurations within the limits of YAML.

    Only a rank with local data is ``limited``: other ranks share one user, who may build any configuration.
    """
    limit = 2 * MAX_SIZE if limited else None
    read = read_value if limited else read_written
    try:
        match json.loads(broadcast_bytes(declare(transport, CONFIGURATION), proposal, limit=limit)):
            case [str(path), str(offered), str(requested)] if "\0" not in path:
                # Parsing is slow, and the two texts of a new run are equal.
                trees = {text: read(text) for text in {offered, requested}}
                if all(isinstance(tree, dict) for tree in trees.values()):
                    return Proposal(path, trees[offered], deepcopy(trees[requested]))
        problem = "it is malformed"
    except RecursionError:
        problem = "it is nested too deeply"
    except (OverflowError, ValueError, YAMLError) as error:
        problem = " ".join(str(error).split())[:_LONGEST_PROBLEM]
    raise ConfigError(f"the configuration of the lead (rank 0) cannot be read: {problem}; correct it there")
