"""The memberships of a Horovod script, which lives longer than any one call of its elastic function.

A membership decides which workers take part in a job. Each group of ranks that it forms is a generation.
"""

from __future__ import annotations

import atexit
from collections.abc import Callable
from contextlib import suppress

from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.guard import drops_out
from hpc_fl.comm.membership_protocol import Rules
from hpc_fl.comm.transport import Transport
from hpc_fl.elastic.membership.base import Generation, Membership, RunEndedError
from hpc_fl.elastic.membership.worker import StoreMembership
from hpc_fl.errors import EXIT_FAILURE, EXIT_OK, DeadRanksError, TransportError


class FixedMembership(Membership):
    """The ranks of a job that ends when one of them dies. Every generation has the same transport."""

    def __init__(self, transport: Transport) -> None:
        super().__init__("", Rules())
        self._transport = transport
        self._number = 0

    def form(self) -> Generation:
        self._transport.barrier()  # If a rank has died after all, this error ends the recovery.
        self._number += 1
        size = self._transport.size
        return Generation(self._number, self._transport, [f"worker{n}" for n in range(size)], [""] * size)

    def leave(self) -> None:
        """Do nothing, because a failed collective has failed on all ranks."""

    def finish(self, code: int = 0) -> None:
        """Do nothing, because no rank can be missing."""


class ScriptMembership(Membership):
    """A store membership whose generation stays open between the calls of elastic functions.

    The run ends when the script does, in :meth:`end`.

    Args:
        store: The worker's membership.
        at_exit: Runs when the process exits, before the connections of its generation are closed.

    Attributes:
        calls: The number of elastic calls that the script has begun.
        starting: The ranks with which a script that has begun no call shares the generation. It is None if
            rank 0 is already in a call.
        interrupted: Whether an exception of the script has ended the last call.
        closed: Whether this worker has left the run.
    """

    def __init__(self, store: StoreMembership, at_exit: Callable[[], None]) -> None:
        super().__init__(store.run_id, store.rules)
        self.store = store
        self._at_exit = at_exit
        store.idle = True
        self.calls = 0
        self.starting: Transport | None = None
        self.interrupted = False
        self.closed = False
        self._at_end = False
        self._reusable = False
        self._generation: Generation | None = None

    def begin_call(self) -> None:
        """Note that the script calls an elastic function, which begins in the current generation."""
        self.calls += 1
        self._reusable = True
        self._at_end = False
        self.interrupted = False
        self.store.idle = False

    def is_current(self, transport: Transport) -> bool:
        """Return whether ``transport`` is that of the last generation."""
        return self._generation is not None and self._generation.transport is transport

    def form(self) -> Generation:
        """Return the open generation for a call's first attempt if it is intact, and else form a new one."""
        reusable = self._reusable
        self._reusable = False
        if reusable and self._generation is not None and not self.broken:
            return self._generation
        while True:
            self._generation = generation = self.store.form()
            # Exit handlers run last in, first out, so this one must be registered after the connections'.
            atexit.unregister(self._at_exit)
            atexit.register(self._at_exit)
            with suppress(DeadRanksError):
                self._compare_calls(generation.transport)
                return generation

    def _compare_calls(self, transport: Transport) -> None:
        """Set :attr:`starting` from the number of elastic calls that each rank has begun (collective).

        Raises RunEndedError if this rank was at the end of a call, and others have begun the next.
        """
        calls = allgather_integers(transport, self.calls)[:, 0]
        starting = transport
        if calls.any() and not calls.all():
            # Separate the ranks that have begun no call from the others.
            starting = transport.split(min(self.calls, 1))
        self.starting = None if calls[0] else starting
        if self._at_end and calls.max() > self.calls:
            raise RunEndedError("the other workers have seen the end of this call", EXIT_OK, finished=True)
        self._at_end = False

    def leave(self) -> None:
        self.store.leave()

    def finish(self, code: int = 0) -> None:
        """Agree on the end of a call. A code other than 0 ends the run too."""
        if code:
            self.store.finish(code)
            return
        assert self._generation is not None
        self._at_end = True
        self._generation.transport.barrier()

    def committed(self, *, advanced: bool) -> None:
        self.store.committed(advanced=advanced)

    @property
    def broken(self) -> bool:
        return self.store.broken

    @property
    def joining(self) -> bool:
        return self.store.joining

    @property
    def store_lost(self) -> bool:
        return self.store.store_lost

    @property
    def stop(self) -> str | None:
        return self.store.stop

    def end(self, error: BaseException | None) -> None:
        """Leave at the end of the script, and end the run unless the other workers still train.

        Args:
            error: The script's uncaught exception, if any. It ends the job, unless this worker drops out.
        """
        if self.closed:
            return
        if error is not None and not drops_out(error):
            self.store.end_run(EXIT_FAILURE)
        elif error is None and not self._finished_together() and not self.interrupted:
            self.store.end_run(EXIT_OK)
        self.close()

    def _finished_together(self) -> bool:
        """Try to end the run together with the other workers, and return whether that has worked."""
        with suppress(TransportError):
            if not self.broken:
                self.store.finish()
                return True
        return False

    def close(self) -> None:
        self.closed = True
        self.store.close()
