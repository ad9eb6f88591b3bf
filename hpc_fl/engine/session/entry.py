"""The entry point :func:`train`, which starts the ranks' transport and runs sessions until the run ends."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from torch import nn

from hpc_fl.comm import runtime
from hpc_fl.comm.guard import report_error
from hpc_fl.comm.membership_protocol import Ticket
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config, load_config, make_config
from hpc_fl.config.functions import search_first
from hpc_fl.config.load import unpack_sections
from hpc_fl.data import DataLike
from hpc_fl.engine.addons.loader import IMPORTING
from hpc_fl.engine.addons.run_hooks import run_hooks
from hpc_fl.engine.callbacks.base import Callback, PartyPlacement
from hpc_fl.engine.plan.resolve import with_arguments
from hpc_fl.engine.session.audit import behind_gate, logged
from hpc_fl.engine.session.batch_job import run_in_job
from hpc_fl.engine.session.request import Request, prepare_ranks, run_sessions
from hpc_fl.engine.session.result import Result
from hpc_fl.engine.session.session import Session
from hpc_fl.engine.session.stopped import exit_if_stopped, handle_stop
from hpc_fl.engine.session.successive import RUNS
from hpc_fl.errors import EXIT_RESUME, ConfigError, FailedStopError
from hpc_fl.training.evaluation.function import EvaluationFunction
from hpc_fl.training.evaluation.user_metrics import Metric
from hpc_fl.training.executors.function import LocalFunction
from hpc_fl.training.objectives.losses import LossFunction
from hpc_fl.training.server_function import ServerFunction


def train(
    config: Config | None = None,
    *,
    model: Callable[[], nn.Module] | None = None,
    dataset: DataLike | None = None,
    metrics: Mapping[str, Metric] | None = None,
    comm: runtime.Communicator | None = None,
    run_dir: Path | str | None = None,
    resume: bool = False,
    elastic: bool = False,
    transport: Transport | None = None,
    signals: StopSignals | None = None,
    policy: object = None,
    join: Path | str | None = None,
    spare: bool = False,
    callbacks: Iterable[Callback] = (),
    local: LocalFunction | None = None,
    evaluate: EvaluationFunction | None = None,
    loss: LossFunction | None = None,
    server: ServerFunction | None = None,
) -> Result:
    """Run federated training. Under a launcher, every rank must call this with equal arguments.

    SIGTERM, SIGUSR1 or Ctrl-C stops the run after its current round, with a checkpoint. So does a Slurm time
    limit that the next round would exceed. The run then warns, and ends the script with exit code 75. In an
    interactive session, and if you pass ``signals``, it returns the unfinished model instead.

    The global generators of torch, NumPy and :mod:`random` are restored afterwards. The module is trained in
    place, so a run warns if ``model`` returns layers that an earlier run has trained.

    Each metric gets logits and targets as CPU tensors, and returns a number or a mapping. Token sequences are
    flattened without the positions labelled -100, while masks keep their shape and those positions.

    Args:
        config: The configuration. None runs the digits example.
        model: A function that builds the module, in place of ``config.model``.
        dataset: A data set, or a function that returns one, in place of ``config.data``. Under ``data.local``
            it holds this rank's own data.
        metrics: Evaluation metrics by name. Each is a function of (outputs, targets) for the whole test set,
            or an object with ``update(outputs, targets)`` and ``compute()``, such as those of torchmetrics.
        comm: The ranks, as an mpi4py communicator or a ProcessGroup. The default is all ranks of the
            launcher: mpirun, srun or torchrun.
        run_dir: The folder for the run's files. The default is a new folder under ``config.runs``, or the
            job's folder under ``hpc-fl submit``, where the run also resumes by itself.
        resume: Whether to continue from the newest checkpoint in ``run_dir``, if it has one.
        elastic: Whether training continues from the last round when workers are lost. Start the script with
            ``hpc-fl run --elastic``. A worker that was never needed exits with ``SystemExit(0)``, and workers
            that cannot continue save the last round and exit with ``SystemExit(75)``.
        transport: A started transport to use instead of ``comm``. It is closed at the end.
        signals: An object through which another thread can ask the run to stop. It also records signals, and
            the caller then decides what follows a stop.
        policy: Under ``data.local``, the conditions under which this rank takes part: a
            :class:`hpc_fl.sites.policy.Policy`, or the path of its YAML file. It may differ between ranks.
            ``hpc-fl site`` passes it together with the site's settings.
        join: The folder of a running elastic run, or a copy of its ``elastic.json``. This process then joins
            that run at its next round. ``config`` defaults to that of the run.
        spare: With ``join``, whether to wait until a worker of the run is lost.
        callbacks: Instances of :class:`hpc_fl.Callback`, which run after the built-in ones. Every rank must
            pass the same kinds in the same order.
        local: A function of (model, batches, :class:`hpc_fl.LocalContext`) that trains a party's model in
            place, instead of the built-in loop. It may return its loss, or a dictionary of metrics.
        evaluate: A function of (model, batches, :class:`hpc_fl.EvaluationContext`) that scores the model on a
            whole test set, instead of the built-in evaluation. It returns a dictionary of numbers with
            ``loss`` among them. With ``local`` too, the run never calls the model itself.
        loss: A criterion such as ``nn.CrossEntropyLoss(weight)``, or a function of (outputs, targets), in
            place of ``training.loss``. It returns the batch's loss as a scalar, or each sample's loss.
        server: A function of (model, messages, :class:`hpc_fl.ServerContext`) that rank 0 calls after the
            strategy's step. ``messages`` has what ``local`` has sent, by the id of each party that counted.

    Returns:
        The trained model, its scores and the run folder, on every rank.

    Raises:
        HpcFlError: If the configuration, the data or the model cannot be used. An error on only some ranks
            ends the whole job with a traceback instead, so that no rank is left waiting.
        SystemExit: With code 75, after a stop by a signal. Its attribute ``result`` has the unfinished model.

    Example:
        ```python
        config = hpc_fl.make_config({"rounds": 5, "parties": 8})
        result = hpc_fl.train(config, model=lambda: nn.Linear(20, 2), dataset=data)
        ```
    """
    ticket = _ticket(join, spare=spare)
    if config is None and ticket and ticket.config:
        config = make_config(unpack_sections(ticket.settings(has_policy=policy is not None)))
    elastic = elastic or join is not None
    config = with_arguments(config or load_config(), local, evaluate, loss, server, elastic=elastic)
    search_first(config.pythonpath)
    rules = None
    if policy is not None:
        rules = run_hooks().as_rules(policy)
    all_ranks = comm is None and transport is None and ticket is None
    run_dir, resume = run_in_job(config, run_dir, resume=resume, all_ranks=all_ranks)
    callbacks = _checked(callbacks)
    request = Request(
        config, model, dataset, metrics, run_dir, resume, rules, callbacks, local, evaluate, loss, server
    )
    watched = signals or StopSignals()
    with RUNS.run():
        # An elastic worker with a ticket gets its ranks from the coordinator.
        if ticket is not None and transport is None and comm is None:
            if not config.elastic.enabled:
                raise ConfigError("hpc-fl run --elastic started this process. Pass elastic=True to train().")
            exit_if_stopped(request)
            with IMPORTING:
                from hpc_fl.engine.features.elastic.worker import train_with_ticket
            result = train_with_ticket(request, ticket, signals)
        elif join is not None:
            raise ConfigError(
                "join: a worker that joins gets its ranks from the run. Remove comm and transport."
            )
        else:
            section = config.comm
            started = transport or runtime.start(comm, section.timeout, section.transport, section.interface)
            result = _train(request, started, watched)
    handle_stop(result, watched, own_signals=signals is None)
    return result


def _train(request: Request, transport: Transport, signals: StopSignals) -> Result:
    """Build a :class:`Session` on the connected ranks, and let ``run_sessions`` call :meth:`Session.run`."""
    if request.config.elastic.enabled:
        exit_if_stopped(request)
        with IMPORTING:
            from hpc_fl.engine.features.elastic.worker import train_under_ulfm
        with signals:
            return train_under_ulfm(request, transport, signals)
    folder = request.run_dir
    transport = behind_gate(transport, request.config, folder, resume=request.resume)

    def make(placement: PartyPlacement | None, held: ExitStack) -> Session:
        nonlocal folder
        session = request.session(transport, folder, request.resume, placement, held)
        folder = session.folder
        return session

    with logged(transport):
        with signals, ExitStack() as guarded:
            if transport.size > 1:  # An error must end the job, or the others would wait for this rank.
                guarded.enter_context(runtime.guard(transport))
            exit_if_stopped(request)
            prepare_ranks(request.config, transport)
            try:
                result = run_sessions(make, signals)
            except FailedStopError as error:
                if transport.size > 1:  # The guard prints the error, and ends all ranks.
                    raise
                report_error(transport, error)
                raise SystemExit(EXIT_RESUME) from error
        transport.close()
    return result


def _ticket(join: Path | str | None, *, spare: bool) -> Ticket | None:
    """Return the ticket of the elastic run that this process joins, or that its launcher has started."""
    if join is not None:
        return replace(Ticket.read(Path(join)), spare=spare)
    if spare:
        raise ConfigError("spare: a spare waits for a running run. Name its folder with join.")
    return Ticket.from_environment()


def _checked(callbacks: Iterable[Callback]) -> tuple[Callback, ...]:
    if not isinstance(callbacks, Iterable):
        raise ConfigError(f"callbacks: got {callbacks!r:.60}; expected a list, such as [MyCallback()]")
    checked = tuple(callbacks)
    for callback in checked:
        if not isinstance(callback, Callback):
            raise ConfigError(
                f"callbacks: got {callback!r:.60}; expected an instance of a subclass of hpc_fl.Callback"
            )
    return checked
