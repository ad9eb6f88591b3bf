"""The recovery loop of every elastic program: run on the current group, and again whenever it changes.

::

    worker 0   attempt ------> fault --> form --> restore the last commit --> attempt --> finish
    worker 1   attempt --x
    worker 2   attempt ------> fault --> form --> restore the last commit --> attempt --> finish
    spare      wait -------------------> form --> receive the last commit --> attempt --> finish

A generation is one fixed group of workers, and a commit is a round's state that the workers hold in memory.
"""

from __future__ import annotations

import gc
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

from hpc_fl.checkpoint.store import Snapshot
from hpc_fl.comm.membership_protocol import STORE_LOST
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.elastic.failures import Failures
from hpc_fl.elastic.membership.base import Generation, Membership, RunEndedError
from hpc_fl.elastic.replicas import Replicas
from hpc_fl.errors import DeadRanksError, TransportError, listed

logger = logging.getLogger(__name__)


class NewcomersWaitError(DeadRanksError):
    """Ends an attempt just after a commit, so that the next generation can include the newcomers."""

    def __init__(self) -> None:
        super().__init__("newcomers wait to join", ())


@dataclass(frozen=True)
class Verdict:
    """The decision of all ranks in a commit: to continue, to regroup or to stop.

    Attributes:
        newcomers: Whether workers wait to join or to leave. The caller should then raise
            :class:`NewcomersWaitError`.
        save: Whether the state should go to disk first, because a rank may leave together with its buddy.
        stop: The reason to save the committed state and stop, or None.
    """

    newcomers: bool = False
    stop: str | None = None
    save: bool = False


@dataclass(frozen=True)
class Attempt:
    """One generation's turn at the work.

    Attributes:
        transport: The ranks that train, which are the first ones of the generation.
        generation: The group.
        membership: This worker's membership.
        replicas: The committed state.
        failures: This worker's record of errors.
        cleanup: Takes the functions that free the attempt's resources after a fault. They run once the
            generation has ended, so that nothing in them can wait for another rank.
        always: Takes the functions that run when the attempt has returned or raised.
    """

    transport: Transport
    generation: Generation
    membership: Membership
    replicas: Replicas
    failures: Failures
    cleanup: ExitStack = field(default_factory=ExitStack)
    always: ExitStack = field(default_factory=ExitStack)

    def commit(self, snapshot: Snapshot, droppable: Callable[[str], bool] = lambda _: False) -> Verdict:
        """Make ``snapshot`` the state to recover from (collective); see :meth:`Replicas.commit`."""
        membership = self.membership
        last_round = max((commit.round for commit in self.replicas.held), default=None)
        leaves = membership.leaving() is not None
        # What each rank has heard is sent along with the commit, so that all reach the same verdict.
        flags = membership.joining, membership.stop is not None, membership.store_lost, leaves
        table = self.replicas.commit(self.transport, snapshot, droppable, (*flags, membership.spares))
        joining, stop, store_lost, leaving, spares = table.T  # Each has one entry per rank.

        advanced = last_round is not None and last_round != snapshot.round
        membership.committed(advanced=advanced)
        self.failures.tried = True
        if advanced:
            self.failures.progressed()
        logger.debug("committed round %d", snapshot.round, extra={"commit": self.replicas.held[0]})

        if store_lost.all():
            return Verdict(stop=STORE_LOST)
        if stop.any():
            return Verdict(stop=membership.stop or "a signal to the launcher")

        # If too few would stay, the leaving workers hand over: they stay for one more generation, with the
        # spares. If even that leaves too few, the run stops.
        staying = int((leaving == 0).sum())
        waiting = int(spares.min())
        membership.handing_over = False
        if leaving.any() and not membership.can_continue(staying, len(table), waiting):
            entering = min(waiting, len(table) - staying)
            if not membership.can_continue(staying + entering, len(table) + entering):
                return Verdict(stop=membership.leaving() or "a signal to other workers")
            membership.handing_over = leaves  # Spares count for the quorum only once they have committed.
        return Verdict(newcomers=bool(joining.any() or leaving.any()), save=bool(leaving.any()))


@contextmanager
def _cheap_collections() -> Iterator[None]:
    """Hide the existing objects from the garbage collector. Scanning torch's would delay each recovery."""
    if gc.get_freeze_count():  # The program has done so itself.
        yield
        return
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


@_cheap_collections()
def run_elastic[T](
    membership: Membership,
    attempt: Callable[[Attempt], T],
    replicas: Replicas,
    *,
    multiple: int = 1,
    wrap: Callable[[Transport], Transport] = lambda transport: transport,
    exit_code: Callable[[T], int] | None = None,
    keep_open: bool = False,
) -> T:
    """Run ``attempt`` on one generation after another, until all its workers have returned from it.

    Args:
        membership: This worker's membership, which the caller closes.
        attempt: Restores the last commit from ``Attempt.replicas``, if there is one, and trains.
        replicas: The committed state.
        multiple: An attempt uses a multiple of this many ranks. The remaining workers wait.
        wrap: Returns the transport to use in place of a generation's own.
        exit_code: Gives the launcher's exit code for a result. The default is 0.
        keep_open: Whether to return as soon as this worker's attempt has, with the generation still running.
            The caller then trains, calls this function again after a fault, and finishes the membership.

    Returns:
        The result of the attempt that all workers completed.

    Raises:
        RunEndedError: If the run cannot continue, or has ended without this worker's taking part.
        SystemExit: If ``attempt`` raised an error of its own on some worker; see :meth:`Failures.settle`.
    """
    failures = Failures(membership)
    results = list[T]()
    previous_generation = None
    while True:
        try:
            generation = membership.form()
        except RunEndedError as ended:
            if ended.finished and results:  # Another worker was lost after all had reached the end.
                return results[0]
            raise
        _report_losses(membership, previous_generation, generation)
        failures.regrouped(previous_generation, generation)
        previous_generation = generation

        # The list stays empty on a worker that only waits, because an attempt may itself return None.
        results = []
        cleanup = ExitStack()
        try:
            transport = wrap(generation.transport)
            failures.settle(transport, generation)
        except TransportError:  # The group has already changed again.
            continue

        try:
            if (active := _active_ranks(transport, replicas, multiple)) is not None:
                with _ending_on_thread_errors(membership, failures, generation), ExitStack() as always:
                    turn = Attempt(active, generation, membership, replicas, failures, cleanup, always)
                    results.append(attempt(turn))
            if transport.size % multiple:  # A waiting worker must notice if all that train have died.
                transport.barrier()
            if not keep_open:
                membership.finish(exit_code(results[0]) if results and exit_code else 0)
        except Exception as error:
            failures.record(generation.number, error)
            membership.leave()
        else:
            if results:
                return results[0]
            raise RunEndedError("this worker was not needed", code=0, finished=True)

        try:
            cleanup.close()
        except Exception:  # A cause that lasts, such as a full disk, shows again in the next attempt.
            logger.debug(
                "the resources of generation %d were not all freed", generation.number, exc_info=True
            )
        gc.collect()  # The next attempt needs the memory of this one's model.


def _active_ranks(transport: Transport, replicas: Replicas, multiple: int) -> Transport | None:
    """Return the ranks that train, or None on the others.

    If there are fewer than ``multiple`` ranks, all are returned, so that they refuse the work together.
    """
    active = transport.size - transport.size % multiple
    if active in (0, transport.size):
        return transport
    if not replicas.private:  # The ranks that will wait may hold party state that the others need.
        replicas.hand_over(transport, active)
    group = transport.split(transport.rank >= active)
    return group if transport.rank < active else None


def _report_losses(membership: Membership, before: Generation | None, now: Generation) -> None:
    """Name the workers that are gone, unless a coordinator has done so."""
    # Only a membership with a coordinator has a run_id.
    gone = [] if before is None else [name for name in before.workers if name not in now.workers]
    if before is not None and gone and now.transport.rank == 0 and not membership.run_id:
        text = f"{listed(gone)} died; continuing with {len(now.workers)} of {len(before.workers)} ranks"
        print_and_log(__name__, logging.WARNING, text)


@contextmanager
def _ending_on_thread_errors(membership: Membership, failures: Failures, now: Generation) -> Iterator[None]:
    """End the generation if a thread fails, because the training thread may be waiting for that thread."""

    def failed(args: threading.ExceptHookArgs) -> None:
        if isinstance(args.exc_value, Exception):
            failures.record(now.number, args.exc_value)
            membership.leave()

    previous = threading.excepthook
    if threading.current_thread() is threading.main_thread():  # Ranks that are threads share the hook.
        threading.excepthook = failed
    try:
        yield
    finally:
        if threading.excepthook is failed:
            threading.excepthook = previous
