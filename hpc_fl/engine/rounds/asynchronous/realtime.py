"""Asynchronous training in real time, without a server.

On each rank a background thread trains the hosted parties one after another, each from the newest version of
the model. The main threads of all ranks poll each other every few milliseconds. Whenever ``buffer`` updates
have arrived, they exchange those updates and publish a new version::

    rank 0   trains   |-party 0-|-party 1-|-party 0-|-party 1-|
    rank 1   trains   |-----------party 2-------------|--------
             polls    . . . . v1. . . . v2. . . . . . v3. . . .

A slow rank thus joins every exchange with an empty contribution and delays nobody.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.collective import with_thread_context
from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.transport import Transport, backoff_delays
from hpc_fl.core.state import PartyStates, State
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.engine.rounds.asynchronous.background import BackgroundResult, BackgroundTrainer, Interrupted
from hpc_fl.engine.rounds.asynchronous.push_pull import PushPullExecutor
from hpc_fl.engine.rounds.asynchronous.repeats import UpdateMerger
from hpc_fl.engine.rounds.asynchronous.scheduler import Arrivals, ArrivalScheduler, MakeHook
from hpc_fl.engine.rounds.registry import Placement, StateRegistry
from hpc_fl.training.executor import Received, StepHook, Trained

_LONGEST_POLL_INTERVAL: Final = 0.01
_UPDATES: Final = "updates"


@dataclass(frozen=True)
class _Version:
    """A published global model (n,), with the step hook for the parties that start from it."""

    number: int
    params: Tensor
    hook: StepHook | None


@dataclass(frozen=True)
class _Pending:
    """An update that waits for its round, with the version and times at which it started and arrived."""

    result: BackgroundResult
    version: _Version
    start: float
    arrival: float


class RealTimeScheduler(ArrivalScheduler):
    """Forms rounds from the updates that finish first. It is also the executor that hands out the results.

    Every rank must create one and close it.

    Args:
        trainer: The trainer of the background thread.
        hosted: The parties of this rank that have samples.
        parties: The parties of all ranks that have samples.
        transport: The ranks that take part.
        ledger: Counts the bytes of the polling.
        buffer: The number of updates in a round.
        bound: The number of updates by which a party may lead the slowest one (SSP). None means any number.
        push: A party sends an update after this many local rounds.
        pull: A party pulls the global model before every ``pull``-th local round.
        keep_late: Whether rounds stand for the whole cohort, with late updates discounted by staleness.
        merge: Merges one party's updates in a round. Required if ``buffer`` exceeds the number of parties.
    """

    name = "loop"
    side_by_side = 1
    virtual_time = False

    def __init__(
        self,
        trainer: BackgroundTrainer,
        hosted: Sequence[int],
        parties: Sequence[int],
        transport: Transport,
        ledger: Ledger,
        *,
        buffer: int,
        bound: int | None = None,
        push: int = 1,
        pull: int = 1,
        keep_late: bool = False,
        merge: UpdateMerger | None = None,
    ) -> None:
        super().__init__()
        self.additive = bound is not None
        self.from_start = keep_late
        self.optimizers: PartyStates = {}
        self._trainer = trainer
        self._transport = transport
        self._ledger = ledger
        self._hosted = hosted
        self._parties = list(parties)
        self._buffer = buffer
        self._bound = bound
        self._push = push
        self._pull = pull
        self._merge = merge
        # Unless a pull follows every push, a party must keep its local model from one push to the next.
        if max(push, pull) > 1:
            trainer.executor = PushPullExecutor(trainer.loop, self._pulls, push % pull != 0)
        self._local_rounds = dict.fromkeys(hosted, 0)
        self._pulled: dict[int, _Version] = {}
        self._updates = np.zeros(max(parties) + 1, np.int64)
        """The number of each party's updates that rounds have used."""
        self._changed = threading.Condition()
        self._pending: dict[int, list[_Pending]] = {}
        self._newest: _Version | None = None
        self._error: BaseException | None = None
        self._created = time.perf_counter()
        self._latest: tuple[int, Arrivals] | None = None
        self._thread = threading.Thread(
            target=with_thread_context(self._work), name="hpc_fl parties", daemon=True
        )

    def register_state(self, registry: StateRegistry, placement: Placement) -> None:
        """Register the update counts, on which the SSP bound and the order of the parties depend."""

        def restore(state: State) -> None:
            if _UPDATES in state:
                counts = state[_UPDATES].numpy()[: len(self._updates)]
                self._updates[: len(counts)] = counts

        def save() -> State:
            return {_UPDATES: torch.from_numpy(self._updates)}

        registry.add_shared("arrivals", save, restore, Placement(host=(_UPDATES,)))

    def _publish(self, version: int, params: Tensor, make_hook: MakeHook, used: Arrivals | None) -> None:
        self._trainer.follow_freezing(version)
        newest = _Version(version, params.clone(), make_hook())
        with self._changed:
            self._newest = newest
            if used is not None:
                self._release(used)
            self._changed.notify_all()
        # The thread starts once the first version exists.
        if self._thread.ident is None and not self._trainer.stopped:
            self._trainer.begin()
            self._thread.start()

    def _release(self, used: Arrivals) -> None:
        """Drop the updates that a round has used, so that their parties may train again."""
        for party in used.started:
            count = 1 + len(used.repeats.get(party, ()))
            self._updates[party] += count
            if remaining := self._pending.pop(party, [])[count:]:
                self._pending[party] = remaining

    def _work(self) -> None:
        """Run the background thread, which always trains the eligible party with the fewest updates."""
        turns = {party: int(self._updates[party]) for party in self._hosted}
        try:
            while True:
                with self._changed:
                    while (party := self._next_party(turns)) is None and not self._trainer.stopped:
                        self._changed.wait()
                    if self._trainer.stopped or party is None or self._newest is None:
                        return
                    version = self._newest
                if self._merge is not None:  # each update from the same version needs its own batches
                    self._trainer.loop.leg = turns[party]
                start = time.perf_counter()
                (result,) = self._trainer.train([party], version.params, version.number, version.hook)
                # With push and pull intervals, the update belongs to the version that was pulled last.
                pending = _Pending(result, self._pulled.get(party, version), start, time.perf_counter())
                turns[party] += 1
                with self._changed:
                    self._pending.setdefault(party, []).append(pending)
        except Interrupted:
            return
        except BaseException as error:
            self._error = error  # The main thread raises it at its next poll.

    def _pulls(self, party: int, round_: int) -> Iterator[Tensor | None]:
        """Yield the model that the party pulls before each local round until its next push."""
        for _ in range(self._push):
            pulls = self._local_rounds[party] % self._pull == 0
            self._local_rounds[party] += 1
            if pulls:
                with self._changed:
                    assert self._newest is not None
                    self._pulled[party] = self._newest
            yield self._pulled[party].params if pulls else None

    def _next_party(self, turns: dict[int, int]) -> int | None:
        """Return the hosted party that trains next, or None if all must wait. The caller holds the lock."""
        # With merging, a party may train again while its earlier updates still wait for their round.
        if self._merge is not None:
            eligible = self._hosted if self._pending_count() < self._buffer else ()
        else:
            # Each party has one pending update at most, and under SSP leads the slowest by at most the bound.
            limit = np.inf if self._bound is None else int(self._updates[self._parties].min()) + self._bound
            idle = (party for party in self._hosted if party not in self._pending)
            eligible = [party for party in idle if self._updates[party] <= limit]
        return min(eligible, key=turns.__getitem__, default=None)

    def _pending_count(self) -> int:
        return sum(map(len, self._pending.values()))

    def arrivals(self, round_: int) -> Arrivals:
        # Only the latest round is cached, as the pair (round, arrivals).
        if self._latest is None or self._latest[0] != round_:
            self._latest = round_, self._next(round_)
        return self._latest[1]

    def _next(self, round_: int) -> Arrivals:
        """Wait for ``buffer`` updates on any ranks, and form a round of the earliest (collective)."""
        self._wait_for_buffer()

        # The ranks' clocks differ, so times are sent relative to this moment, at which all have just met.
        with self._changed:
            now = time.perf_counter()
            local_rows = [
                (update.arrival - now, party, update.version.number, update.start - now)
                for party, updates in self._pending.items()
                for update in updates
            ]
        gathered = allgather_bytes(self._transport, np.array(local_rows, np.float64).tobytes())
        rows = np.concatenate([np.frombuffer(part).reshape(-1, 4) for part in gathered])
        now -= self._created  # From here on, the seconds since the scheduler was created.

        order = np.lexsort((rows[:, 1], rows[:, 0]))  # by arrival, then by party
        earliest = rows[order][: self._buffer].tolist()
        versions: dict[int, list[int]] = {}
        spans: dict[int, tuple[float, float]] = {}
        for arrival, party, version, start in earliest:
            versions.setdefault(int(party), []).append(int(version))
            first_start = spans.get(int(party), (now + start,))[0]
            spans[int(party)] = first_start, now + arrival
        return Arrivals(
            started={party: first for party, (first, *_) in versions.items()},
            seconds=now,
            concurrency=0 if self.from_start else min(len(self._parties), len(rows) + self._transport.size),
            repeats={party: tuple(further) for party, (_, *further) in versions.items() if further},
            spans=spans,
        )

    def _wait_for_buffer(self) -> None:
        """Poll the other ranks until enough updates have arrived, or some background thread has failed."""
        counts = np.zeros(2, np.int64)  # The pending updates, and the ranks whose thread has failed.
        for interval in backoff_delays(_LONGEST_POLL_INTERVAL):
            with self._changed:
                counts[:] = self._pending_count(), self._error is not None
            self._transport.allreduce(counts)
            self._ledger.add("control", counts.nbytes)
            if self._error is not None:
                raise self._error
            if counts[0] >= self._buffer or counts[1]:
                return
            time.sleep(interval)

    def train(
        self, party_ids: Sequence[int], received: Received, round_: int, hook: StepHook | None = None
    ) -> Iterator[Trained]:
        """Yield the updates that the parties have finished in the background."""
        repeats = self.arrivals(round_).repeats
        for party in party_ids:
            # Triples of staleness, start model and result. Without a merger there is exactly one.
            updates = [
                (round_ - pending.version.number, pending.version.params, self._trainer.take(pending.result))
                for pending in self._pending[party][: 1 + len(repeats.get(party, ()))]
            ]
            yield updates[0][2] if self._merge is None else self._merge(updates)

    def starts(self, parties: Sequence[int], round_: int) -> list[Tensor]:
        return [self._pending[party][0].version.params for party in parties]

    def expected(self) -> int:
        return min(self._buffer, len(self._parties))

    def close(self) -> None:
        """Stop the background thread after its current local step."""
        with self._changed:
            self._trainer.stopped = True
            self._changed.notify_all()
        if self._thread.is_alive():
            self._thread.join()
