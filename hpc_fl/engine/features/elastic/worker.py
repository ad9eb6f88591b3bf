"""Elastic training: one session for each generation of workers, each continuing from the last commit.

A generation is the group of workers between two changes of membership. A commit is the state after a round,
which the workers keep in memory and replicate among themselves. A worker that must stop writes its commits
to a rescue file. A ticket holds the address and the secret of the run's coordinator. Its ``slot`` is the
number that the launcher gave a worker, and None for a worker that joins later.
"""

from __future__ import annotations

import logging
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path

from hpc_fl.checkpoint import lock
from hpc_fl.checkpoint.split.original_parameters import repeatable, with_initial_values
from hpc_fl.comm import runtime
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.gate import Gate, declare
from hpc_fl.comm.gate.kinds.control import COMMITS
from hpc_fl.comm.gate.worker import SiteWorker
from hpc_fl.comm.membership_protocol import TICKET_FILE, Ticket
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.comm.torch.addresses import is_loopback
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.compatibility.elastic import require_recoverable
from hpc_fl.config.load import pack_sections
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.data import Dataset
from hpc_fl.elastic.loop import Attempt, run_elastic
from hpc_fl.elastic.membership.base import Membership, RunEndedError
from hpc_fl.elastic.membership.ulfm import UlfmMembership
from hpc_fl.elastic.membership.worker import StoreMembership
from hpc_fl.elastic.replicas import Replicas
from hpc_fl.elastic.rescue import write_rescue
from hpc_fl.engine.assemble.models.kept_module import KeptModule
from hpc_fl.engine.callbacks.base import PartyPlacement
from hpc_fl.engine.features.elastic.feature import Elastic
from hpc_fl.engine.features.elastic.preparation import (
    configuration_facts,
    import_for_rank_zero,
    model_facts,
    newest_checkpoint,
    open_lasting_data,
)
from hpc_fl.engine.session.audit import behind_gate, logged
from hpc_fl.engine.session.recovery import Handover
from hpc_fl.engine.session.request import Request, prepare_ranks, run_sessions
from hpc_fl.engine.session.result import Result
from hpc_fl.engine.session.session import Session
from hpc_fl.errors import EXIT_OK, EXIT_RESUME, ConfigError, HpcFlError


def train_under_ulfm(request: Request, transport: Transport, signals: StopSignals) -> Result:
    """Train on the ranks of an MPI job, and continue on the survivors. Every rank must call this."""
    with runtime.guard(transport, survives=True) if transport.size > 1 else ExitStack():
        if transport.size > 1 and not runtime.ulfm():
            raise ConfigError(
                "--elastic: this launcher ends all ranks when one dies. Let hpc-fl start them, with hpc-fl "
                "train --elastic -n N, or hpc-fl run --elastic for a script. On one machine, mpirun "
                "--with-ft ulfm works too."
            )
        is_ulfm = transport.size > 1 or request.config.comm.transport != "torch"
        require_recoverable(request.config, ulfm=is_ulfm)
    worker = _Worker(request, signals)
    with suppress(Exception):  # The first session meets the same error, and reports it once for all ranks.
        worker.opened = open_lasting_data(request.config, request.dataset)
    return worker.train(UlfmMembership(transport, request.config.elastic.rules()))


def train_with_ticket(request: Request, ticket: Ticket, signals: StopSignals | None) -> Result:
    """Train as a worker of the run whose coordinator the ticket names.

    A signal makes only this worker leave, as when its host shuts down. The caller's ``signals`` stop the run.
    """
    config = request.config
    worker = _Worker(request, signals or StopSignals())
    require_recoverable(config, ulfm=False)
    if config.data.local and ticket.slot is None and request.run_dir is None:
        raise ConfigError(
            "--join: under data.local, a site keeps its parties' state in its own folder. Give that folder "
            "with --run-dir: the one that the site has used in this run, or a new one."
        )
    runtime.keep_freed_memory()
    facts = configuration_facts(config, {"model": request.model, "data": request.dataset is not None})
    # The first session meets the error of a launched worker again, and reports it once for all ranks. A
    # worker that joins later raises its error here.
    with ExitStack() if ticket.slot is None else suppress(Exception):
        worker.opened = open_lasting_data(config, request.dataset)
        facts |= model_facts(config, worker.opened, request.model, joins=ticket.slot is None)
    import_for_rank_zero(config)
    # Other sites get copies of the ticket, so it must not hold this site's paths.
    worker.ticket = replace(ticket, config=None if config.data.local else pack_sections(config))
    saved = 0  # The round of this host's newest checkpoint.
    if request.resume and not config.data.local:
        saved = newest_checkpoint(config, request.run_dir)
    membership = StoreMembership(
        ticket, facts, interface=config.comm.interface, timeout=config.comm.timeout, saved=saved
    )
    worker.name = membership.name
    with signals or StopSignals() as received:
        if signals is None:
            membership.leaving = lambda: received.requested
        return worker.train(membership)


class _Worker:
    """The state of one worker that outlives its generations.

    Attributes:
        opened: The data set, if it can be used again.
        ticket: The ticket for joiners, which is kept in every folder of the run.
        name: The worker's name in its rescue file.
    """

    def __init__(self, request: Request, signals: StopSignals) -> None:
        config = request.config
        model = repeatable(request.model) if config.parallel.party_ranks > 1 else request.model
        if config.parallel.splits:
            model = with_initial_values(model)
        self._module = KeptModule()
        self._request = replace(request, model=model)
        self._signals = signals
        self._replicas = Replicas(config.elastic.replicas, private=config.data.local)
        self._folder = None if request.run_dir is None else Path(request.run_dir)
        self._job: tuple[str, int] | None = None
        self._resolved: Config | None = None
        self._gate = Gate() if config.data.local else None
        self.opened: Dataset | None = None
        self.ticket: Ticket | None = None
        self.name = "worker"

    def train(self, membership: Membership) -> Result:
        """Take part until the run ends. If it ends early, save the last commit and exit."""
        try:
            with closing(membership):
                result = run_elastic(
                    membership,
                    self._attempt,
                    self._replicas,
                    multiple=self._request.config.parallel.party_ranks,
                    wrap=self._behind_gate,
                    exit_code=lambda result: EXIT_RESUME if result.outcome.stopped else EXIT_OK,
                )
        except RunEndedError as ended:
            if not ended.finished or ended.code:  # Only a successful end leaves nothing to save.
                self._rescue(str(ended))
            raise SystemExit(ended.code) from ended
        except SystemExit, HpcFlError:
            self._rescue("")
            raise
        finally:
            if self._gate is not None:
                with suppress(OSError, HpcFlError):  # The disk may be full, and the run has its own outcome.
                    self._gate.flush("end")
        # The run has ended, so nobody may join it any more.
        if self.ticket is not None and self._folder is not None:
            (self._folder / TICKET_FILE).unlink(missing_ok=True)
        if self._job is not None and self._folder is not None:  # A site may have been rank 0 before.
            lock.release(self._folder, self._job)
        return result

    def _behind_gate(self, transport: Transport) -> Transport:
        resumes = self._request.resume or bool(self._replicas.held)
        return behind_gate(transport, self._request.config, self._folder, resume=resumes, gate=self._gate)

    def _identity(self, attempt: Attempt) -> SiteWorker:
        """Return the name and the generation under which the gate knows this worker."""
        ticket = self.ticket
        generation = attempt.generation
        is_remote = ticket is not None and bool(ticket.slot) and not is_loopback(ticket.address)
        name = generation.workers[attempt.transport.rank]
        return SiteWorker(name, generation.number, is_forwarded=is_remote)

    def _attempt(self, attempt: Attempt) -> Result:
        """Train in one generation of workers, until the run ends or the group changes."""
        request = self._request
        transport = attempt.transport
        has_folder = repeated = False
        if self._gate is not None:
            self._gate.worker = self._identity(attempt)
        # What has killed one worker may kill all at once, if all now read the user's data again.
        reads_again = attempt.failures.just_lost and self.opened is None
        if (attempt.failures.may_lose_all or reads_again) and self._folder is not None:
            try:
                self._save_commit(self._folder)
            except OSError as error:
                print_and_log(
                    __name__, logging.WARNING, f"warning: the last commit cannot be saved ({error})"
                )

        def make(placement: PartyPlacement | None, held: ExitStack) -> Session:
            run_id = attempt.membership.run_id
            self._job = (run_id, attempt.generation.number) if run_id else None
            handover = Handover(
                generation=attempt.generation,
                replicas=attempt.replicas,
                cleanup=attempt.cleanup,
                job=self._job,
                opened=self.opened,
                module=self._module,
                resolved=self._resolved,
                repeated=repeated,
            )
            resume = request.resume or has_folder
            session = request.session(
                transport,
                self._folder,
                resume,
                placement,
                held,
                handover=handover,
                features=[Elastic(attempt)],
            )
            self._folder = session.folder
            self._resolved = session.context.config
            if self.ticket is not None and session.keeps_files:
                self.ticket.write(session.folder / TICKET_FILE)
            return session

        with logged(transport):
            prepare_ranks(request.config, transport)
            if attempt.generation.number > 1:  # An earlier generation may have written to the folder.
                status = self._folder is not None, attempt.failures.tried
                # A newcomer knows neither fact, so each holds if it does on any rank.
                table = allgather_integers(declare(transport, COMMITS), *status)
                has_folder, repeated = (bool(column.any()) for column in table.T)
            return run_sessions(make, self._signals)

    def _save_commit(self, folder: Path) -> int:
        """Write the last commit to a rescue file, unless a checkpoint has it. Return the saved round."""
        saved = newest_checkpoint(self._request.config, folder)
        newer_commits = [commit for commit in self._replicas.held if commit.round > saved]
        return write_rescue(folder, self.name, newer_commits) or saved

    def _rescue(self, reason: str) -> None:
        """Write the last commit to the run's folder, unless a checkpoint has it, and unlock the folder."""
        text = reason
        folder = self._folder
        if folder is not None and self._replicas.held:
            try:
                saved = self._save_commit(folder)
            except OSError as error:
                saved = newest_checkpoint(self._request.config, folder)
                text += f"; the rounds after {saved} cannot be saved ({error.strerror})"
            text += f"; round {saved} is saved in {folder}, and --resume continues from it"
        if folder is not None and self._job is not None:
            lock.release(folder, self._job)
        if reason:
            with suppress(OSError):  # The terminal may be gone together with the launcher.
                print_and_log(__name__, logging.WARNING, f"{self.name} stops: {text}")
