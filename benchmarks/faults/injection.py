"""Injects each kind of fault into a run, waits for the reaction, and undoes the fault."""

import signal
import time
from collections import Counter
from typing import Final

from benchmarks.faults.elastic_run import ElasticRun
from benchmarks.faults.forks import Process
from benchmarks.faults.schedule import Fault
from benchmarks.faults.workloads import HOSTS, STORE_HOST
from benchmarks.netlab.faults import Links, SmallDisk

_PAUSED: Final = 0.3
"""The seconds without a commit after which a full disk is taken to have stopped the run."""


class Injector:
    """Injects faults into a run that has been launched. Each kind of fault is the method of its name.

    Such a method gets the workers in the order in which the fault hits them, and ``Fault.gap``.

    Attributes:
        veteran: A worker that is never killed, so that it shows the growth of a long-lived process.
        injected: The number of faults of each kind so far.
    """

    def __init__(self, run: ElasticRun, links: Links, disk: SmallDisk) -> None:
        self._run = run
        self._links = links
        self._disk = disk
        self.veteran = run.workers[HOSTS]
        self.injected = Counter[str]()
        self._recovery = 0.1
        """The seconds from the last kill to the next commit."""

    def inject(self, fault: Fault) -> None:
        """Inject a fault, and return when all hosts train together again.

        Raises:
            StalledError: If the run does not react as specified.
        """
        run = self._run
        if fault.kind == "kill_rank0" and run.by_rank()[0] is self.veteran:
            # The veteran must not be killed, so freeze it first: a worker that wakes up gets the last rank.
            self.inject(Fault("freeze", tuple(range(HOSTS)), fault.phase, fault.gap))

        workers = run.by_rank()
        run.forks.pause(fault.phase * run.timeline.round_seconds())
        run.forks.note(f"{fault.kind}, ranks {fault.ranks}, after round {run.timeline.round}")
        self.injected[fault.kind] += 1
        getattr(self, fault.kind)([workers[rank] for rank in fault.ranks], fault.gap)
        run.settle()

    def _mortal(self, workers: list[Process]) -> list[Process]:
        return [worker for worker in workers if worker is not self.veteran]

    def kill(self, workers: list[Process], _: float) -> None:
        """Kill a worker."""
        victim = self._mortal(workers)[0]
        began = time.monotonic()
        self._run.kill(victim)
        self._recovery = self._run.commit_without([victim]).time - began

    def kill_rank0(self, _: list[Process], gap: float) -> None:
        """Kill the worker that writes the run's files."""
        self.kill(self._run.by_rank(), gap)

    def second_kill(self, workers: list[Process], gap: float) -> None:
        """Kill a worker, and another one while the survivors recover."""
        first, second, *_ = self._mortal(workers)
        self._run.kill(first)
        self._run.forks.pause(gap * self._recovery)
        self._run.kill(second)
        self._run.commit_without([first, second])

    def joiner_killed(self, workers: list[Process], gap: float) -> None:
        """Kill a worker, and then its replacement, about when that enters the group."""
        victim = self._mortal(workers)[0]
        self.kill(workers, gap)
        joiner = self._run.join(victim.host)
        self._run.forks.pause(3 * gap * self._recovery)
        joiner.send(signal.SIGKILL)

    def freeze(self, workers: list[Process], _: float) -> None:
        """Suspend a worker until the others have continued."""
        workers[0].send(signal.SIGSTOP)
        self._run.commit_without(workers[:1])
        workers[0].send(signal.SIGCONT)

    def hang(self, workers: list[Process], _: float) -> None:
        """Block a worker's training thread in the model's forward pass. Its heartbeats continue."""
        self._run.hung[workers[0].host] = 1
        self._run.commit_without(workers[:1])
        self._run.hung[workers[0].host] = 0

    def cut_link(self, workers: list[Process], _: float) -> None:
        """Cut the link between two hosts, which both still reach the others and the store."""
        self._links.cut(workers[0].host, workers[1].host)
        self._run.commit_without(workers[:1], workers[1:2])
        self._links.heal()

    def cut_off(self, workers: list[Process], _: float) -> None:
        """Cut a host off from the others and from the store."""
        self._links.isolate(workers[0].host)
        self._run.commit_without(workers[:1])
        self._links.heal()

    def partition_3_1(self, workers: list[Process], _: float) -> None:
        """Separate one host from the other three. Both sides reach the store."""
        self._links.partition(_hosts(workers[:1]), _hosts(workers[1:]))
        self._run.commit_without(workers[:1])
        self._links.heal()

    def partition_2_2(self, workers: list[Process], _: float) -> None:
        """Split the hosts into halves. Both sides reach the store."""
        self._links.partition(_hosts(workers[:2]), _hosts(workers[2:]))
        self._run.commit_without(workers[:2], workers[2:])
        self._links.heal()

    def minority_with_store(self, workers: list[Process], gap: float) -> None:
        """Separate one host and the store from the other three, for longer than the silence limit."""
        self._links.partition([workers[0].host, STORE_HOST], _hosts(workers[1:]))
        self._run.forks.pause((1.5 + gap) * self._run.config.elastic.silence)
        self._links.heal()

    def full_disk(self, _: list[Process], gap: float) -> None:
        """Keep the run folder's disk full until the run has paused, and for some time longer."""
        run = self._run

        def paused() -> bool:
            # Fill the disk at every check, in case the run has freed some space.
            self._disk.fill()
            trained = next(commit for commit in reversed(run.commits) if not commit.restored)
            return time.monotonic() - trained.time > _PAUSED + 3 * gap * run.config.elastic.silence

        run.wait(paused, "a pause on the full disk")
        self._disk.free()

    def store_killed(self, *_: object) -> None:
        """Kill the coordinator, wait until the workers have stopped by themselves, and resume the run."""
        self._run.coordinator.send(signal.SIGKILL)
        self._run.await_exits()
        self._run.launch()

    def store_and_worker_killed(self, workers: list[Process], _: float) -> None:
        """Kill the coordinator together with a worker, as if they shared a host, and resume the run."""
        self._run.coordinator.send(signal.SIGKILL)
        self._run.kill(workers[0])
        self.store_killed()


def _hosts(workers: list[Process]) -> list[int]:
    return [worker.host for worker in workers]
