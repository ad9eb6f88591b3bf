"""An elastic run on the lab: a coordinator on a host of its own, and workers that call ``hpc_fl.train``."""

import gc
import mmap
import os
import signal
import time
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final, Self

from torch.nn.modules.module import register_module_forward_pre_hook

from benchmarks.faults.commits import Commit, CommitReporter
from benchmarks.faults.forks import Forks, Process
from benchmarks.faults.timeline import LIMIT, Timeline
from benchmarks.faults.workloads import HOSTS, STORE_HOST
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.comm.membership_protocol import Ticket
from hpc_fl.comm.threads.transport import solo
from hpc_fl.config import Config, make_config
from hpc_fl.elastic.membership.coordinator import Coordinator
from hpc_fl.engine.session.entry import train
from hpc_fl.errors import EXIT_RESUME, HpcFlError

_NAP: Final = 0.01


def warm_up(settings: Mapping[str, Any], folder: Path) -> None:
    """Train one round in this process, so that its forks find every module imported."""
    train(make_config({**settings, "rounds": 1, "elastic": {}}), run_dir=folder, transport=solo())
    gc.freeze()  # as the command line does after its imports


def exit_code(work: Callable[[], Any]) -> int:
    """Return the exit code that ``hpc-fl train`` has for a call of ``train``."""
    try:
        return 0 if work().outcome.stopped is None else EXIT_RESUME
    except HpcFlError as error:
        print(f"error: {error}", flush=True)
        return int(getattr(error, "code", 1))


class ElasticRun:
    """Starts the processes of a run, and follows the commits that its workers report.

    Args:
        lab: A lab with ``STORE_HOST`` hosts.
        config: The run's configuration.
        folder: The run folder.
        scratch: A folder for the ticket and the processes' output.
        checked: Whether the workers report their models and obey ``hung``. A timed run does neither.

    Attributes:
        commits: All reports, in the order of their arrival.
        workers: The newest worker of each host.
        hung: For each host, a byte that blocks the worker's training thread while it is not 0.
    """

    def __init__(
        self, lab: NetLab, config: Config, folder: Path, scratch: Path, *, checked: bool = False
    ) -> None:
        self.config = config
        self.folder = folder
        self.forks = Forks(lab, scratch / "output", self._receive)
        self.timeline = Timeline()
        self.commits: list[Commit] = []
        self.workers: dict[int, Process] = {}
        # Anonymous shared memory, so that the forked workers see later writes.
        self.hung = mmap.mmap(-1, STORE_HOST)
        self._lab = lab
        self._checked = checked
        self._ticket_file = scratch / "ticket"
        self._latest: dict[int, Commit] = {}  # each process's last commit, by its pid
        self._launches = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.forks.__exit__(*error)

    def launch(self) -> None:
        """Call :meth:`start`, and wait until the workers train."""
        self.start()
        self.settle()

    def start(self) -> None:
        """Start a coordinator and all workers. From the second call on, they resume the run."""
        self._launches += 1
        self._ticket_file.unlink(missing_ok=True)
        self.workers = {}
        self.coordinator = self.forks.start(STORE_HOST, self._coordinate)
        self.wait(self._ticket_file.exists, "the coordinator's start")
        ticket = Ticket.read(self._ticket_file)
        for host in range(1, HOSTS + 1):
            options = {"elastic": True, "run_dir": self.folder, "resume": self._launches > 1}
            # Hosts are numbered from 1, and the ticket's slots from 0.
            self.workers[host] = self.forks.start(
                host, partial(self._work, host, ticket.environment(host - 1), options)
            )

    def join(self, host: int, *, spare: bool = False) -> Process:
        """Start a worker that joins the run, and return its process."""
        return self.forks.start(host, partial(self._work, host, {}, {"join": self.folder, "spare": spare}))

    def kill(self, worker: Process) -> None:
        """Kill a worker, whose end is then no error."""
        del self.workers[worker.host]
        worker.send(signal.SIGKILL)

    def settle(self) -> None:
        """Replace the killed workers, and wait until all workers have committed two rounds together."""
        for host in range(1, HOSTS + 1):
            if host not in self.workers:
                self.workers[host] = self.join(host)
        began = time.monotonic()

        def together() -> bool:
            """Return whether every worker has trained a round since ``began``, in one group of all hosts."""
            latest = [self._latest.get(worker.pid) for worker in self.workers.values()]
            new = [
                commit
                for commit in latest
                if commit is not None and commit.time > began and not commit.restored
            ]
            groups = {commit.group for commit in new}
            return len(new) == HOSTS and len(groups) == 1 and len(new[0].members) == HOSTS

        self.wait(together, "a commit of all workers")
        wanted = self.commits[-1].round + 1
        self.wait(lambda: self.commits[-1].round >= wanted and together(), "further commits of all workers")

    def by_rank(self) -> list[Process]:
        """Return the workers in the order of their last ranks."""
        return sorted(self.workers.values(), key=lambda worker: self._latest[worker.pid].rank)

    def name(self, worker: Process) -> str:
        """Return the name of a worker that has committed."""
        return self._latest[worker.pid].worker

    def next_commit(self, accepts: Callable[[Commit], bool], awaited: str) -> Commit:
        """Wait for the first commit that ``accepts`` takes, among those that have not been received yet."""
        seen = len(self.commits)
        accepted = list[Commit]()

        def arrived() -> bool:
            nonlocal seen
            accepted.extend(
                commit for commit in self.commits[seen:] if not commit.restored and accepts(commit)
            )
            seen = len(self.commits)
            return bool(accepted)

        self.wait(arrived, awaited)
        return accepted[0]

    def commit_without(self, *sides: Collection[Process]) -> Commit:
        """Wait for a commit in which all workers of one of ``sides`` are missing."""
        names = [{self.name(worker) for worker in side} for side in sides]
        awaited = "a commit without " + " or ".join(", ".join(sorted(side)) for side in names)
        return self.next_commit(
            lambda commit: any(side.isdisjoint(commit.members) for side in names), awaited
        )

    def wait(self, holds: Callable[[], object], awaited: str) -> None:
        """Wait until ``holds()``. Raises :class:`StalledError` after a limit, or if a process exits."""
        watched = [self.coordinator, *self.workers.values()]
        self.forks.wait(lambda: holds() or any(process.code is not None for process in watched), LIMIT)
        if ended := [process for process in watched if process.code is not None]:
            raise self.forks.stalled(
                f"the process on host {ended[0].host} exited with {ended[0].code} before {awaited}"
            )
        if not holds():
            raise self.forks.stalled(f"{LIMIT:g} s passed without {awaited}")

    def await_exits(self, code: int = EXIT_RESUME) -> None:
        """Wait for all processes to exit. Raises :class:`StalledError` unless each worker gives ``code``."""
        processes = [*self.workers.values(), self.coordinator]
        self.forks.wait(lambda: all(process.code is not None for process in processes), LIMIT)
        if (codes := {worker.code for worker in self.workers.values()}) != {code}:
            raise self.forks.stalled(f"the workers' exit codes are {codes}, expected {code}")

    def stop(self) -> None:
        """Send SIGTERM to the coordinator, and wait until the run has stopped."""
        self.coordinator.send(signal.SIGTERM)
        self.await_exits()

    def _receive(self, report: dict[str, Any]) -> None:
        commit = Commit.of(report, self._launches)
        self._latest[report["pid"]] = commit
        self.commits.append(commit)
        self.timeline.add(commit.round, commit.time)

    def _coordinate(self) -> int:
        address = self._lab.layout.address(STORE_HOST)
        rules = self.config.elastic.rules()
        with Coordinator(address, HOSTS, rules, self.forks.note) as coordinator:
            signal.signal(signal.SIGTERM, lambda *_: coordinator.stop("SIGTERM"))
            coordinator.ticket.write(self._ticket_file)
            while coordinator.code is None:
                time.sleep(5 * _NAP)
        return coordinator.code

    def _work(self, host: int, environment: Mapping[str, str], options: Mapping[str, Any]) -> int:
        def hang(*_: object) -> None:
            while self.hung[host]:
                time.sleep(_NAP)

        os.environ.update(environment)
        if self._checked:
            register_module_forward_pre_hook(hang)
        CommitReporter(self.forks.report, models=self._checked).install()
        return exit_code(partial(train, self.config, **options))
