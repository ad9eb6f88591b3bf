"""Collectives by name: the ranks of a process set find one order for them, in whatever order each one asks.

A rank keeps the requests that it has not carried out yet. All ranks that have any compare their first ones,
by one small allreduce::

    rank 0   a b c     a = a     all carry out a
    rank 1   a c       a = a

    rank 0   b c       b / c     all send their lists, and carry out what is on every one: c
    rank 1   c

A rank that has none comes later, and the others wait for it in the allreduce. So being early or late costs
nothing, and lists are sent only where ranks ask in different orders.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import count
from typing import Any, Final

import numpy as np

from hpc_fl.collectives.agreement import difference
from hpc_fl.collectives.collective import for_rank
from hpc_fl.collectives.dense.auto import AutoDense
from hpc_fl.comm.control import allgather_integers, allgather_json
from hpc_fl.comm.transport import Calls, Transport, naps
from hpc_fl.errors import DeadRanksError, TransportError
from hpc_fl.horovod.request import CollectiveRequest, Described, HorovodInternalError
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.telemetry.spans import Trace

_JOINED: Final = 1
_LEAVING: Final = 2
"""What a rank that has joined, or that leaves, compares in place of a request's digest."""
_LONGEST_NAP: Final = 200e-6
"""Seconds between two looks of the engine's own thread."""
_SHUT_DOWN: Final = (
    "a rank has shut down, or has come to its end, and takes part in nothing any more; where ranks have "
    "different numbers of batches, call join()"
)

FOR_ABSENT: Final[dict[str, Callable[[Sequence[Sequence[Any]]], object]]] = {}
"""By operation: what a rank that has joined does for the others' call, which has these facts."""


class Engine:
    """Carries out the requests of one process set; ``transport`` is its own. Making one is collective.

    ``name``: of the set, the same on all ranks. A request of the only thread that asks is carried out in that
    thread, the others in a thread of the engine, which needs MPI_THREAD_MULTIPLE.
    """

    def __init__(self, transport: Transport, name: str) -> None:
        self.transport = transport
        self.calls = Calls(f"Horovod, {name}")
        self.for_absent = dict(FOR_ABSENT)
        self.dense = AutoDense(transport, Ledger())
        self._nameless: Counter[str] = Counter()
        self.optimizers = count(1)
        """Their numbers, the same on all ranks."""
        self._pending: dict[str, CollectiveRequest] = {}
        self._changed = threading.Condition()
        self._turn = threading.Lock()
        self._thread: threading.Thread | None = None
        self._state, self._over = 0, False
        self.joinable, self.lost = True, False
        """Whether others can go on without this rank; whether one has died."""
        self._vote, self._votes = np.zeros(2, np.int64), 0
        self._smallest = transport.repeated_allreduce(self._vote, "min")
        self._naps = naps(_LONGEST_NAP)
        """Between two comparisons of lists that have nothing in common."""
        self.held = ExitStack()
        """Frees what was made over the transport, in the same order on all ranks, and then the transport."""
        for close in (transport.close, self.dense.close, self._smallest.close):
            self.held.callback(close)
        self.trace: Trace | None = None
        """Notes, for each request, how long it waited for other ranks and how long it took."""

    def named(self, kind: str, name: str | None) -> str:
        """The name of a call: what was given, else the number of calls of that kind without a name so far."""
        if name is not None:
            return f"{kind} {name}"
        self._nameless[kind] += 1
        return f"{kind} {self._nameless[kind]}"

    def start(self, request: CollectiveRequest) -> CollectiveRequest:
        """Queues the request; returns at once. Raises ValueError where one of that name is under way."""
        if not self.transport.concurrent:
            raise HorovodInternalError(
                "asynchronous calls need MPI_THREAD_MULTIPLE; leave mpi4py's thread level as it is"
            )
        request.waiting, request.carry = self.wait, for_rank(request.carry)
        with self._changed:
            self._add(request)
            self._changed.notify_all()
        if self._thread is None:
            self._thread = threading.Thread(target=self._serve, name="hpc_fl horovod", daemon=True)
            self._thread.start()
        return request

    def run(self, request: CollectiveRequest) -> Any:
        """The result of the request; waits for it."""
        if self._pending or not self._turn.acquire(blocking=False):
            return self.wait(self.start(request))
        try:
            self._add(request)
            self.calls.under_way = request.name
            while not request.complete:
                self._round(patient=False)
        finally:
            self.calls.under_way = None
            self._turn.release()
        return self._result(request)

    def wait(self, request: CollectiveRequest) -> Any:
        """The result of a request that was started."""
        if not request.complete:
            self.calls.under_way = request.name
            with self._changed:
                while not request.complete:
                    self._changed.wait()
            self.calls.under_way = None
        return self._result(request)

    @staticmethod
    def _result(request: CollectiveRequest) -> Any:
        if request.error is not None:
            raise request.error
        return request.result[0] if request.single else request.result

    def _add(self, request: CollectiveRequest) -> None:
        if self._over:
            raise HorovodInternalError(_SHUT_DOWN)
        if self._pending.setdefault(request.name, request) is not request:
            raise ValueError(
                f"{request.name}: a collective of that name is under way on this rank; wait for it with "
                "synchronize(), or give each its own name"
            )
        self.calls.collectives += 1

    def _serve(self) -> None:
        """The engine's thread: carries out what is asked for until the engine closes."""
        while True:
            with self._changed:
                while not self._pending and not self._over:
                    self._changed.wait()
            with self._turn:
                while self._pending:
                    self._round(patient=True)
                if self._over:
                    return

    def _round(self, *, patient: bool) -> bool:
        """Carries out a request that all ranks have, if any. Whether all ranks have joined, or leave."""
        head = next(iter(list(self._pending.values())), None)  # a copy: other threads may add some now
        word = self._state if head is None else head.digest
        vote = self._vote
        vote[0], vote[1] = word, ~word
        try:
            self._compare(patient=patient)
            if vote[0] != ~vote[1]:
                self._compare_lists()
            elif head is None:
                return True
            else:
                self._carry_out(head)
        except Exception as error:
            self._fail_all(error)
        return False

    def _compare(self, *, patient: bool) -> None:
        """The smallest of all ranks' votes; ``patient``: while the training goes on in another thread."""
        smallest = self._smallest
        self._votes += 1
        smallest.start()
        if not patient:
            smallest.wait()
            return
        for nap in naps(_LONGEST_NAP):
            if smallest.done():
                return
            time.sleep(nap)

    def _carry_out(self, request: CollectiveRequest) -> None:
        began = time.perf_counter()
        try:
            request.result = request.carry()
        except Exception as error:
            request.error = self.explained(error)
        if self.trace is not None:
            self.trace.add(f"{request.name}: wait", request.began, began - request.began)
            self.trace.add(request.name, began, time.perf_counter() - began)
        self._end(request)

    def _end(self, request: CollectiveRequest) -> None:
        with self._changed:
            self._pending.pop(request.name, None)
            request.complete = True
            self._changed.notify_all()

    def explained(self, error: Exception) -> Exception:
        """What is raised for an error of a collective; notes that a rank has died."""
        self.lost |= isinstance(error, DeadRanksError)
        return HorovodInternalError(str(error)) if isinstance(error, TransportError) else error

    def _fail_all(self, error: Exception) -> None:
        found = self.explained(error)
        for request in list(self._pending.values()):
            request.error = found
            self._end(request)
        if self._state:
            raise found

    def _compare_lists(self) -> None:
        """Carries out what every rank has asked for, in the order of the first one that has not joined."""
        mine = [self._state, {one.name: (one.facts, one.own) for one in list(self._pending.values())}]
        everyone = allgather_json(self.transport, mine)
        if any(state == _LEAVING for state, _ in everyone):
            if self._state != _LEAVING:
                self._fail_all(HorovodInternalError(_SHUT_DOWN))
            return
        active = [rank for rank, (state, requests) in enumerate(everyone) if requests or state != _JOINED]
        wanted: list[dict[str, Described]] = [everyone[rank][1] for rank in active]
        common = [name for name in wanted[0] if all(name in theirs for theirs in wanted)]
        for name in common:
            self._agree_on(name, [theirs[name] for theirs in wanted], active)
        if common:
            self._naps = naps(_LONGEST_NAP)
        else:
            time.sleep(next(self._naps))

    def _agree_on(self, name: str, asked: Sequence[Described], ranks: Sequence[int]) -> None:
        """Carries out a request that all of ``ranks`` have, or fails it on all of them alike."""
        request = self._pending.get(name)
        facts = [theirs for theirs, _ in asked]
        why = ""
        if any(theirs != facts[0] for theirs in facts):
            texts = ({str(label): str(value) for label, value in theirs} for theirs in facts)
            why = f"{name}: {difference(dict(zip(ranks, texts, strict=True)))}"
        absent = len(ranks) < self.transport.size
        kind = str(facts[0][0][1])
        if absent and not why and kind not in self.for_absent:
            why = f"{name}: {kind} cannot be done while ranks have joined; of all calls only allreduce can"
        if why:
            if request is not None:
                request.error = HorovodInternalError(why)
                self._end(request)
        elif request is not None:
            request.everyone = [own for _, own in asked]
            self._carry_out(request)
        else:
            self.for_absent[kind](facts[0])

    def join(self) -> int:
        """Takes part in the others' reductions, with zeros, until all have joined. The last one's rank."""
        if not self.joinable:
            raise ValueError("join: neighbours wait for each step by gossip; give all ranks as many batches")
        last = self._until_all(_JOINED)
        self._nameless.clear()  # ranks have made different numbers of calls
        return last

    def _until_all(self, state: int) -> int:
        with self._changed:
            while self._pending:
                self._changed.wait()
        with self._turn:
            self._state = state
            try:
                came = self._votes
                while not self._round(patient=True):
                    pass
                # Who joined last did so after most votes, which all ranks count alike.
                votes = allgather_integers(self.transport, came)
                return int(np.flatnonzero(votes == votes.max())[-1])
            finally:
                self._state = 0

    def abandon(self) -> None:
        """Ends the thread, when collectives have failed and nobody can be waited for."""
        with self._changed:
            self._over = True
            self._changed.notify_all()
        if self._thread is not None:
            self._thread.join()

    def close(self) -> None:
        """Waits until all ranks close, and frees the transport. What others ask for meanwhile fails there."""
        try:
            self._until_all(_LEAVING)
        finally:
            self.abandon()
        self.held.close()
