"""The arguments of a run, and the steps that ordinary and elastic runs share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from torch import nn

from hpc_fl.comm import runtime
from hpc_fl.comm.consortium import verify_shared_key
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import MACHINE, MEMBERSHIP
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.compatibility.transport import require_torch_support
from hpc_fl.data import DataLike
from hpc_fl.engine.callbacks.base import Callback, PartyPlacement
from hpc_fl.engine.session.feature import Feature
from hpc_fl.engine.session.recovery import FIXED_RANKS, Handover
from hpc_fl.engine.session.result import Result
from hpc_fl.engine.session.session import Session
from hpc_fl.engine.session.successive import RUNS
from hpc_fl.training.evaluation.function import EvaluationFunction
from hpc_fl.training.evaluation.user_metrics import Metric
from hpc_fl.training.executors.function import LocalFunction
from hpc_fl.training.objectives.losses import LossFunction
from hpc_fl.training.server_function import ServerFunction


@dataclass(frozen=True)
class Request:
    """The arguments of :func:`hpc_fl.train` that describe the run."""

    config: Config
    model: Callable[[], nn.Module] | None
    dataset: DataLike | None
    metrics: Mapping[str, Metric] | None
    run_dir: Path | str | None
    resume: bool
    rules: object
    callbacks: tuple[Callback, ...] = ()
    local: LocalFunction | None = None
    evaluate: EvaluationFunction | None = None
    loss: LossFunction | None = None
    server: ServerFunction | None = None
    token: object = field(default_factory=object)
    """Identifies the call across its sessions, without keeping its arguments alive."""
    frozen: set[str] = field(default_factory=set)
    """The parameters that callbacks had frozen when the last session ended."""

    def session(
        self,
        transport: Transport,
        folder: Path | str | None,
        resume: bool,
        placement: PartyPlacement | None,
        held: ExitStack,
        handover: Handover = FIXED_RANKS,
        features: Iterable[Feature] = (),
    ) -> Session:
        """Build a session of the run. Every rank must call this. See :class:`Session` for the arguments."""
        session = Session(
            self.config,
            transport,
            model=self.model,
            dataset=self.dataset,
            metrics=self.metrics,
            run_dir=folder,
            resume=resume or placement is not None,
            held=held,
            placement=placement,
            rules=self.rules,
            callbacks=self.callbacks,
            local=self.local,
            evaluate=self.evaluate,
            loss=self.loss,
            server=self.server,
            frozen=self.frozen,
            handover=handover,
            features=features,
        )
        RUNS.note_module(session.context.model.module, self.token, continues=session.context.continues)
        return session


def run_sessions(
    make: Callable[[PartyPlacement | None, ExitStack], Session], signals: StopSignals | None = None
) -> Result:
    """Run a session, and another one whenever load balancing moves parties, and return the last result.

    Args:
        make: Builds a session, given the parties' placement and a stack that holds the run folder's lock.
        signals: The stop signals to watch.
    """
    placement: PartyPlacement | None = None
    while True:
        with ExitStack() as held:
            session = make(placement, held)
            result = session.run(signals)
            session.close()
        placement = result.outcome.placement
        if placement is None:
            return result


def prepare_ranks(config: Config, transport: Transport) -> None:
    """Check that the ranks can run the configuration, and set their threads. Every rank must call this."""
    if runtime.is_torch(transport):
        require_torch_support(config)
    verify_shared_key(declare(transport, MEMBERSHIP), config.comm.key)
    runtime.set_threads(declare(transport, MACHINE), config.comm.threads)
