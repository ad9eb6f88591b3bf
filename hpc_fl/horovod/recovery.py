"""One call of an elastic function, as the attempts of :func:`hpc_fl.elastic.loop.run_elastic`.

The state's handlers keep the saved objects, because scripts may bring handlers of their own. The replicas
record which commit each rank has saved, and so decide from which rank the others load their state.

A generation is one group of ranks, and an attempt is one run of the function in a generation. ``_group`` is
the membership on the store backend, where workers can join, and None on all other backends. A commit returns
a verdict, which says whether newcomers wait and whether the run must stop.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from hpc_fl.checkpoint.store import Snapshot
from hpc_fl.comm import runtime
from hpc_fl.comm.control import allgather_integers, allgather_json
from hpc_fl.comm.threads.transport import solo
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.elastic.loop import Attempt, NewcomersWaitError, Verdict, run_elastic
from hpc_fl.elastic.membership.base import Membership, RunEndedError
from hpc_fl.elastic.membership.ulfm import UlfmMembership
from hpc_fl.elastic.replicas import Replicas
from hpc_fl.elastic.scripts import exit_for, stop_together
from hpc_fl.errors import ConfigError, DeadRanksError
from hpc_fl.horovod.group import FixedMembership, ScriptMembership
from hpc_fl.horovod.request import CollectiveRequest, HorovodInternalError, HostsUpdatedInterrupt
from hpc_fl.horovod.world import engine_of, global_process_set, is_initialized, restart, world

_MOST_REPEATS: Final = 3
"""On the store backend, a collective that fails this often without a fault or a commit ends the call."""


class _StateReport(NamedTuple):
    """What a rank tells the others about its elastic state when a generation begins."""

    calls: int
    has_state: bool
    facts: Mapping[str, object]


class _Escape(BaseException):
    """Carries an exception out of the recovery loop, so that the script can catch it. None just ends it."""

    def __init__(self, error: BaseException | None) -> None:
        self.error = error


class ElasticCall[T]:
    """Runs ``function`` until all ranks of one generation have returned from it. Every rank must do so.

    Args:
        state: The elastic state, normally an :class:`hpc_fl.horovod.elastic.ObjectState`.
        function: The script's function, with its arguments bound.
    """

    def __init__(self, state: Any, function: Callable[[], T]) -> None:
        self._state = state
        self._function = function
        self._group = world().group
        self._thread_hook = threading.excepthook
        self._commits = 0
        self._repeats = 0
        self._verdict = Verdict()
        self._error: Exception | None = None
        self._is_first = True
        self._has_state = False

    def run(self) -> T:
        """Return the function's result. See :func:`hpc_fl.horovod.elastic.run` for the exceptions."""
        group = self._group
        outer_call = world().call
        self._ask_state("save")
        try:
            return run_elastic(self._membership(), self._attempt, Replicas(private=True))
        except _Escape as escape:
            error = escape.error
        except RunEndedError as ended:
            error = ended
        except BaseException:
            if group is not None:
                group.close()
            raise
        finally:
            if is_initialized():
                world().call = outer_call
            if group is not None:
                group.store.idle = True

        if error is None:
            return self._result

        vars(error)["left_elastic_call"] = True  # If the script does not catch it, guard.drops_out applies.
        if group is not None:
            group.interrupted = True
            if isinstance(error, RunEndedError):
                # Leave the last commit in the state, for a script that catches the exception.
                group.close()
                self._ask_state("_reconnect")
                self._state.restore()
                error = exit_for(error, has_state=self._has_state)
        raise error

    def _membership(self) -> Membership:
        """Return the membership that forms this call's generations, which depends on the backend."""
        transport = world().transport
        group = self._group
        if group is None:
            survives = runtime.ulfm() or runtime.is_torch(transport)
            return UlfmMembership(transport) if survives else FixedMembership(transport)
        if group.closed:
            raise RunEndedError("the elastic run has already ended", code=1, finished=True)
        try:
            if group.is_current(transport):
                _together("start of the elastic function")
        except HorovodInternalError:
            group.leave()
        group.begin_call()
        return group

    def _ask_state(self, method: str) -> Any:
        """Call a method that a state of the script's own class need not have."""
        return getattr(self._state, method, lambda: None)()

    def _attempt(self, attempt: Attempt) -> T:
        """Resume from the newest commit, and call the function in one generation.

        The loop tries again after DeadRanksError and NewcomersWaitError. _Escape ends it.
        """
        threading.excepthook = self._thread_hook  # A failure in one of the script's threads is no fault.
        self._turn = attempt
        self._verdict = Verdict()
        attempt.cleanup.callback(lambda: world().abandon(free=self._group is not None))
        if self._group is not None:
            self._check_ranks(attempt, self._group)
        try:
            self._resume(attempt)
            self._result = self._call()
            if not is_initialized():  # The function has called shutdown(), which has waited for all ranks.
                raise _Escape(None)
            # A rank may fail after its last collective, as in a final save, which the others must repeat.
            if self._group is not None or runtime.ulfm():
                _together("end of the elastic function")
        except NewcomersWaitError:
            raise
        except (HorovodInternalError, DeadRanksError) as error:
            self._error = error
            # Without a lost rank, the script itself may be wrong. Count those failures, to limit the retries.
            is_fault = attempt.membership.broken or any(engine.lost for engine in world().engines.values())
            if not (is_fault or isinstance(error, DeadRanksError)):
                self._repeats += 1
            if self._group is not None and self._repeats >= _MOST_REPEATS:
                raise _Escape(error) from None
            raise DeadRanksError(str(error), ()) from error
        except BaseException as error:
            raise error if isinstance(error, _Escape) else _Escape(error) from None
        return self._result

    def _check_ranks(self, attempt: Attempt, group: ScriptMembership) -> None:
        """Raise ConfigError if this rank's state cannot be sent, or does not fit that of the survivors."""
        # A worker that has not `tried` counts as a newcomer when the ranks judge a failure.
        attempt.failures.tried = self._has_state or group.calls > 1
        facts = {"number of calls of elastic functions": group.calls} | (self._ask_state("_describe") or {})
        gathered = allgather_json(attempt.transport, [group.calls, self._has_state, facts])
        reports = [_StateReport(*fields) for fields in gathered]

        # The reference is a rank with the most calls, and among those one that has the state.
        expected = max(reports, key=lambda report: (report.calls, report.has_state)).facts
        for name in {**expected, **facts}:
            if facts.get(name) != expected.get(name):
                attempt.failures.tried = False
                raise ConfigError(
                    f"this worker's {name} is {facts.get(name, 'missing')}, but the run has "
                    f"{expected.get(name, 'none')}. Workers need the same script, model and options, and can "
                    "join only during the first call of an elastic function."
                )
        attempt.transport.barrier()

    def _resume(self, attempt: Attempt) -> None:
        """Give every rank the state of the newest commit, or at the start that of rank 0."""
        transport = attempt.transport
        is_first = self._is_first
        self._is_first = False
        # The newest commit, with its round and the ranks that hold it, or None if there is no commit yet.
        choice = attempt.replicas.locate(transport, attempt.generation).choice

        # A first attempt on the ranks of init() needs only the sync below.
        if not is_first or transport is not world().transport:
            source = 0 if choice is None else choice.holders[0]
            # Handlers load from rank 0, so the source is rank 0 of a temporary world.
            self._restart(transport.split(0, int(transport.rank != source)) if source else transport)
            if choice and len(choice.holders) < transport.size and hasattr(self._state, "_share_gradients"):
                self._state._share_gradients(keep_own=transport.rank in choice.holders)
            if choice or not is_first:
                self._state.restore()
            if source:  # Load from the source, then return to the true order of the ranks.
                self._state.sync()
                self._restart(transport)
            self._report(transport)
            self._state.on_reset()

        world().call = self
        self._state.sync()
        self._commits = 0 if choice is None else choice.round
        self._verdict = self._record()
        self._has_state = True

    def _restart(self, transport: Transport) -> None:
        restart(transport)
        self._ask_state("_reconnect")

    def _report(self, transport: Transport) -> None:
        """On rank 0, warn of the error that has ended the last attempt, if any."""
        error = self._error
        self._error = None
        if error is not None and transport.rank == 0:
            text = f"{error}; continuing from the last commit with {transport.size} ranks"
            print_and_log(__name__, logging.WARNING, text)

    def _call(self) -> T:
        """Call the function, and again whenever the script itself raises HostsUpdatedInterrupt."""
        while True:
            try:
                self._obey()
                return self._function()
            except HostsUpdatedInterrupt as interrupt:
                if self._verdict.newcomers:
                    raise NewcomersWaitError from None
                skip_sync = interrupt.skip_sync
            self._restart(self._turn.transport)
            self._state.on_reset()
            if not skip_sync:
                self._state.sync()

    def _record(self) -> Verdict:
        """Record that the state has been saved. It is collective only where workers can join."""
        snapshot = Snapshot(self._commits)
        if self._group is None:
            # Over a transport of this rank alone, the commit communicates with nobody.
            return replace(self._turn, transport=solo()).commit(snapshot)
        verdict: Verdict = _together("commit", partial(self._turn.commit, snapshot))
        return verdict

    def _obey(self) -> None:
        """Interrupt the script's function if the last commit's verdict is to stop, or to admit newcomers."""
        if self._verdict.stop is not None:
            raise _Escape(stop_together(self._turn.membership, self._verdict.stop))
        if self._verdict.newcomers:
            raise HostsUpdatedInterrupt(skip_sync=False)

    def commit(self) -> None:
        """Commit the state that has just been saved. Raises HostsUpdatedInterrupt if newcomers wait."""
        self._commits += 1
        self._verdict = self._record()
        self._repeats = 0
        self._obey()

    def wants_commit(self) -> bool:
        """Return whether newcomers wait or the run must stop. It is collective where workers can join."""
        if (group := self._group) is None:
            return False
        flags = group.joining, group.stop is not None, group.store_lost
        table = _together("check_host_updates", partial(allgather_integers, self._turn.transport, *flags))
        # The table has a row of flags for each rank. A lost store counts only if all ranks have lost it.
        return bool(table[:, :2].any() or table[:, 2].all())


def _together(name: str, communicate: Callable[[], Any] = lambda: None) -> Any:
    """Run a function as a Horovod collective, which fails instead of waiting for a rank that shut down."""
    return engine_of(global_process_set).run(CollectiveRequest(name, (("operation", name),), communicate))
