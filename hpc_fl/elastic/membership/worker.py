"""A worker's membership through the launcher's store, on any number of hosts.

Three threads share the work. The training thread forms generations. The heartbeat talks to the store, and can
block. The watchdog never blocks: it pings the other workers, and closes the generation's sockets when the
generation has ended, which wakes the training thread from any collective. A process of its own answers the
others' pings, also while a long call holds the interpreter lock.
"""

from __future__ import annotations

import logging
import os
import select
import socket
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Final

import torch
from torch._C._distributed_c10d import TCPStore

from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.launchers import assign_device_rank
from hpc_fl.comm.membership_protocol import BEAT, Announcement, Status, Ticket
from hpc_fl.comm.torch import addresses
from hpc_fl.comm.torch.abandon import AbandonedError, unless_abandoned
from hpc_fl.comm.torch.mailbox import Scope
from hpc_fl.comm.torch.mesh import Mesh, first_line
from hpc_fl.comm.torch.nccl import nccl_is_usable
from hpc_fl.comm.torch.transport import TorchTransport
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.core.versions import release
from hpc_fl.elastic.membership.base import Generation, Membership, RunEndedError
from hpc_fl.elastic.membership.heartbeat import Heartbeat
from hpc_fl.elastic.membership.lifeline import Lifeline
from hpc_fl.elastic.membership.pings import Pings, Responder
from hpc_fl.errors import EXIT_RESUME, DeadRanksError

_EAGER_SECONDS: Final = 0.005
"""The time between two heartbeats in the first second of a wait for the next generation."""
_STORE_BEATS: Final = 10_000
"""The most heartbeats per second with which all waiting workers together burden the store."""
_LAST_SECONDS: Final = 30.0
"""The time that the training thread has to return once the run has ended, before the process exits."""


class StoreMembership(Membership):
    """Joins the run of a coordinator. The worker enters the group when it first calls :meth:`form`.

    Args:
        ticket: The coordinator's address and the run's secret.
        facts: JSON values, by a name for messages, that must equal those of the other workers.
        interface: The network interface for the other workers. By default it is the one to the coordinator.
        timeout: The limit in seconds of each wait on a generation's transport.
        saved: The round of the newest checkpoint that this worker can resume from. The newest gets rank 0.

    Attributes:
        name: This worker's name.
        ticket: The ticket with which it was admitted.
        idle: Set while a script runs code without commits, such as its setup. It then never counts as hung.

    Raises:
        ConfigError: If no coordinator answers, or it refuses this worker's secret, release or facts.
    """

    def __init__(
        self,
        ticket: Ticket,
        facts: Mapping[str, object] | None = None,
        *,
        interface: str | None = None,
        timeout: float | None = None,
        saved: int = 0,
    ) -> None:
        self._line = line = Lifeline(ticket, {"version of hpc_fl": release(), **(facts or {})}, interface)
        # A hash of the secret is equal on all workers of the run, and so serves as the run's id.
        super().__init__(ticket.prove("run id")[:16], line.rules)
        self.name = line.contact.name
        self.ticket = ticket
        self._timeout = timeout
        self.idle = False
        self._saved = saved
        if ticket.slot is None:  # It has joined by itself, so the coordinator has the say on its GPU.
            assign_device_rank(line.device_rank)

        self._responder = Responder(line.ping_socket)
        udp = socket.socket(line.ping_socket.family, socket.SOCK_DGRAM)
        udp.bind((line.contact.address, 0))
        self._pings = Pings(line.contact, udp)

        self._changed = threading.Condition()
        self._announcement = self._entered = Announcement()
        """The newest announcement, and that of the last generation that this worker entered."""
        self._ended = threading.Event()
        self._closed = threading.Event()
        self._ended.set()  # It is set whenever no generation is running, as now.
        self._mesh: Mesh | None = None
        self._transport: TorchTransport | None = None
        self._waiting_since: float | None = None
        self._committed = 0
        self._rounds = 0
        self._links: tuple[int, list[int]] = -1, []
        """The highest id that this worker pings, and the ids of those that it has not heard lately."""
        self._problem = ""
        self._store_silence = 0.0

        store = ticket.address, line.store_port
        self._heartbeat = Heartbeat(store, line.contact.id, self._status, self._pause, self._announced)
        self._watchdog = threading.Thread(target=self._watch, name="hpc_fl watchdog", daemon=True)
        self._heartbeat.start()
        self._watchdog.start()

    def form(self) -> Generation:
        while True:
            self._free()
            entered = self._enter()
            # Connecting runs in a thread, and is given up if the generation ends meanwhile.
            try:
                self._mesh = mesh = unless_abandoned(partial(self._connect, entered), self._ended, Mesh.close)
            except AbandonedError:
                continue
            except RuntimeError as error:
                self._problem = "" if self.broken else f"the workers could not connect ({first_line(error)})"
                continue
            self._transport = TorchTransport(mesh, Scope(0, range(mesh.size)))
            if not self.broken:  # Otherwise it has ended before the watchdog could close this mesh.
                names, hosts = zip(*((member.name, member.host) for member in entered.members), strict=True)
                return Generation(entered.generation, self._transport, names, hosts)

    def wait_for_start(self) -> int:
        """Wait for the run's first generation without entering one, and return the newest one's size.

        Raises:
            RunEndedError: If there will be none.
        """
        with self._changed:
            while not self._announcement.generation:
                self._require_run()
                self._changed.wait(BEAT)
            return len(self._announcement.members)

    def _enter(self) -> Announcement:
        """Wait for the announcement of a generation that includes this worker."""
        with self._changed:
            self._waiting_since = time.monotonic()
            self._heartbeat.beat_now()
            try:
                while True:
                    self._require_run()
                    latest = self._announcement
                    is_new = latest.generation > self._entered.generation
                    if is_new and self._line.contact in latest.members:
                        self._entered = latest
                        self._problem = ""
                        if not latest.broken:
                            self._ended = threading.Event()
                            return latest
                    self._changed.wait(BEAT)
            finally:
                self._waiting_since = None

    def _require_run(self) -> None:
        """Raise RunEndedError if this worker will get no further generation."""
        if self._line.end is not None:
            raise self._line.end
        if self._closed.is_set():
            raise RunEndedError("it has closed its membership", EXIT_RESUME)
        if (reason := self.leaving()) and not self.handing_over:
            raise RunEndedError(f"it leaves the run because of {reason}", EXIT_RESUME)
        if self._line.closed:
            raise RunEndedError("the launcher, which holds the store, has exited", EXIT_RESUME)
        if self._store_silence > self.rules.silence + self.rules.wait:
            raise RunEndedError(f"the store has not answered for {self._store_silence:.0f} s", EXIT_RESUME)

    def _connect(self, entered: Announcement) -> Mesh:
        contact = self._line.contact
        limit = 3 * self.rules.silence + 10
        store = TCPStore(
            self.ticket.address, entered.port, timeout=timedelta(seconds=limit), wait_for_workers=False
        )
        if torch.cuda.is_available():
            addresses.suggest_to_nccl(contact.address)
        return Mesh(
            store,
            entered.members.index(contact),
            len(entered.members),
            self._timeout,
            address=contact.address,
            nccl=nccl_is_usable(),
            host=contact.host,
            connect_within=limit,
        )

    def leave(self) -> None:
        with self._changed:
            if self._ended.is_set():
                return
            self._ended.set()
            mesh = self._mesh
        self._heartbeat.beat_now()
        for listener in list(self.on_break):
            listener()
        if mesh is not None:
            mesh.abandon()

    def _free(self) -> None:
        """End the current generation and free its threads and sockets."""
        self.leave()
        mesh = self._mesh
        self._mesh = None
        self._transport = None
        if mesh is not None:
            mesh.abandon()
            mesh.close()

    def finish(self, code: int = 0) -> None:
        assert self._transport is not None
        try:
            self._line.report_finished(int(allgather_integers(self._transport, code).max()))
        except DeadRanksError:
            # The news that a faster worker has finished can overtake that worker's own message.
            if self._line.end is None or not self._line.end.finished:
                raise
        with self._changed:
            self._ended.set()
            mesh = self._mesh
            self._mesh = None
        if mesh is not None:
            mesh.close()  # This delivers this rank's last messages.

    def end_run(self, code: int) -> None:
        """End the run without the other workers' consent, unless they have continued without this one."""
        if self._line.contact in self._announcement.members:
            self._line.report_finished(code)

    def committed(self, *, advanced: bool) -> None:
        is_first = self._committed != self._entered.generation
        self._committed = self._entered.generation
        self._rounds += advanced
        if is_first:
            self._heartbeat.beat_now()

    @property
    def broken(self) -> bool:
        return self._ended.is_set()

    @property
    def joining(self) -> bool:
        latest = self._announcement
        return latest.joining and latest.generation == self._entered.generation and not self.store_lost

    @property
    def spares(self) -> int:
        return 0 if self.store_lost else self._announcement.spares

    @property
    def store_lost(self) -> bool:
        return self._line.closed or self._store_silence > self.rules.silence

    @property
    def stop(self) -> str | None:
        return self._announcement.stop

    def close(self) -> None:
        if self._closed.is_set():
            return
        self._closed.set()
        assign_device_rank(None)
        self._watchdog.join()
        self._heartbeat.close()
        self._line.close()
        self._pings.socket.close()
        self._responder.close()
        self._free()

    def _status(self, beat: int) -> Status:
        with self._changed:
            waiting = self._waiting_since is not None
            latest = self._announcement
            entered = self._entered
            if self.idle:  # Report a new round with each beat, so that the round timeout never expires.
                self._committed = entered.generation
                self._rounds += 1
            # The newest generation in which this worker will take no further part.
            last_left = entered.generation if self._ended.is_set() else entered.generation - 1
            if waiting and self._line.contact not in latest.members:
                last_left = latest.generation
            return Status(
                beat,
                waiting,
                last_left,
                self._committed,
                self._rounds,
                *self._links,
                self._problem,
                self._saved,
                self.handing_over,
            )

    def _pause(self) -> float:
        """Return the seconds until the next heartbeat, which are few just after this worker began to wait."""
        since = self._waiting_since
        eager_pause = max(_EAGER_SECONDS, len(self._announcement.roster) / _STORE_BEATS)
        is_eager = since is not None and time.monotonic() - since < 1
        return min(eager_pause, self.rules.interval) if is_eager else self.rules.interval

    def _announced(self, announcement: Announcement) -> None:
        with self._changed:
            self._announcement = announcement
            self._changed.notify_all()
        self._leave_if_ended([])

    def _leave_if_ended(self, silent: list[int]) -> None:
        """Leave the current generation if the coordinator has ended it, or one of its workers is silent."""
        with self._changed:
            latest = self._announcement
            entered = self._entered
            is_over = latest.broken or latest.generation > entered.generation or self._line.end is not None
            unguarded = self._store_silence > self.rules.round_timeout  # Nobody else would notice a hang.
            if is_over or unguarded or not {member.id for member in entered.members}.isdisjoint(silent):
                self.leave()

    def _watch(self) -> None:
        """Run the watchdog. Each pass pings, reads the coordinator's connection, and checks for silence."""
        rules = self.rules
        line = self._line
        pings = self._pings
        clock = 0.0
        last_tick = time.monotonic()
        beats = 0
        store_answered_at = 0.0
        ended_at = 0.0
        while not self._closed.is_set():
            roster = self._announcement.roster
            pause = BEAT if self.broken else rules.interval
            pings.follow(roster)
            # A ping is overdue if it is older than one heartbeat, and younger than the allowed silence.
            pings.send(clock, self._awaited(), (clock - rules.silence, clock - rules.interval))
            self._responder.revive()

            poller = select.poll()  # select() takes no descriptor above 1,023.
            if not line.closed:
                poller.register(line.socket, select.POLLIN)
            if poller.poll(1000 * pause):
                line.read()

            # The time for which this process was suspended must not count as the others' silence.
            now = time.monotonic()
            clock = clock + min(now - last_tick, rules.interval + BEAT)
            last_tick = now

            pings.receive(clock)
            self._links = (
                max((contact.id for contact in roster), default=-1),
                pings.unheard(clock - rules.silence / 2),
            )
            if self._heartbeat.beats != beats:
                beats = self._heartbeat.beats
                store_answered_at = clock
            self._store_silence = clock - store_answered_at
            self._leave_if_ended(pings.unheard(clock - rules.silence))

            # If the training thread does not return after the run's end, it hangs, so end the process.
            is_over = line.end is not None or self._store_silence > rules.round_timeout + rules.wait
            if not is_over or self.idle:
                ended_at = clock
            if clock - ended_at > _LAST_SECONDS + rules.silence:
                self._exit()

    def _awaited(self) -> list[int]:
        """Return the ids of the workers from which this one expects a message."""
        with self._changed:
            mesh = self._mesh
            members = self._entered.members
        if mesh is None:
            return []
        # NCCL does not say whom it waits for.
        ranks = range(mesh.size) if mesh.nccl else mesh.mailbox.awaited()
        return [members[rank].id for rank in ranks if rank < len(members)]

    def _exit(self) -> None:
        with suppress(OSError):
            print_and_log(__name__, logging.ERROR, f"{self.name} exits: it still hangs after the run's end")
        os._exit(EXIT_RESUME)
