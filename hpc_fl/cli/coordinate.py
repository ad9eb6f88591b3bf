"""The launcher of elastic jobs on the store backend, which uses torch.distributed instead of MPI.

This process runs two things and connects them. The supervisor starts the workers, on this host or through ssh
or srun, and sees them exit. The coordinator decides which workers are members of the run. A slot is a
worker's index in the job. A ticket holds what a worker needs to reach the coordinator.
"""

import logging
import math
import os
import shlex
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Final

from hpc_fl.cli.app import lasting_imports
from hpc_fl.comm.launch.hosts import Place
from hpc_fl.comm.launch.mpirun import handling_signals
from hpc_fl.comm.launch.supervisor import SSH_FAILED, Supervisor, agent_command
from hpc_fl.comm.membership_protocol import Rules
from hpc_fl.comm.open_files import reserve_open_files
from hpc_fl.comm.torch import addresses
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.errors import EXIT_CONFIG, EXIT_FAILURE, EXIT_OK, ConfigError

if TYPE_CHECKING:
    from hpc_fl.elastic.membership.coordinator import Coordinator

_POLL_SECONDS: Final = 0.02
_TERMINATE_WITHIN: Final = 5.0
_REPORT_WITHIN: Final = 30.0
"""The seconds in which a worker that has left a failing run may save its state and print its error.

The wait needs a limit, because the ssh or srun of a host that has died may never exit.
"""
_REPLACED: Final = 128 + signal.SIGHUP
"""The exit code that is reported for an unreachable worker whose place a spare can take."""
_say: Final = partial(print_and_log, __name__, logging.WARNING)


@dataclass(frozen=True)
class StoreJob:
    """An elastic job on the store backend.

    Attributes:
        program: The command of every worker.
        places: The place of each worker. The first `ranks` begin the run, and the others are spares.
        ranks: The number of ranks.
        rules: The time limits, and the least number of ranks.
        interface: The network interface on which the coordinator listens, or None to choose one.
        script: Whether the program is the user's own. Its output is then labelled, and a signal ends it.
        variables: Further environment variables for the workers.
        ssh: Further arguments of ssh.
        ticket: The file to which the ticket for joining workers is written, if any.
    """

    program: Sequence[str]
    places: Sequence[Place]
    ranks: int
    rules: Rules
    interface: str | None = None
    script: bool = False
    variables: Mapping[str, str] = field(default_factory=dict)
    ssh: Sequence[str] = ()
    ticket: Path | None = None

    @property
    def spares(self) -> int:
        """The number of spares."""
        return len(self.places) - self.ranks

    def is_ended_by(self, signals: Sequence[signal.Signals]) -> bool:
        """Return whether these signals end the job at once, instead of after a checkpoint."""
        # A user's script ends at any signal. Training stops with a checkpoint, unless Ctrl-C comes twice.
        return bool(signals) if self.script else signals.count(signal.SIGINT) > 1

    def describe(self) -> str:
        """Return a comment line for each worker, and then the workers' command."""
        lines = []
        for slot, place in enumerate(self.places):
            role = " (spare)" if slot >= self.ranks else ""
            line = f"# worker{slot}{role} on {place.host.name}"
            if place.host.via != "local":
                line += f": {shlex.join(agent_command(place.host, self.ssh))}"
            lines.append(line)
        return "\n".join([*lines, shlex.join(self.program)])


def coordinator_address(places: Sequence[Place], interface: str | None) -> str:
    """Return the address at which all workers can reach this process, which is loopback on one machine.

    Raises:
        ConfigError: If this host has no such interface, or the other hosts cannot reach it.
    """
    remote = list(dict.fromkeys(place.host.address for place in places if place.host.via != "local"))
    if not remote and interface is None:
        return addresses.LOOPBACK

    # An interface that the user has chosen comes first, and then this host's route to the other hosts.
    routed = next((address for address in map(_route, remote) if not addresses.is_loopback(address)), None)
    chosen = addresses.chosen_address(interface)
    if chosen and routed and addresses.is_loopback(chosen):
        raise ConfigError(
            f"{addresses.chooser(interface)}: other hosts cannot reach the loopback interface; name another "
            "interface, or none"
        )
    return chosen or routed or addresses.LOOPBACK


def _route(host: str) -> str:
    """Return this machine's address on the route to ``host``, or else its outward address."""
    with suppress(ConfigError):  # Only ssh may know the name.
        if address := addresses.address_towards(addresses.resolve(host)):
            return address
    return addresses.outward_address()


def run_job(job: StoreJob) -> int:
    """Run a job to its end, and return its exit code. Call this from the main thread.

    No worker is left when this returns, as far as its host can be reached.
    """
    address = coordinator_address(job.places, job.interface)
    # Each worker needs a pipe to its agent, and connections to the coordinator and to two stores.
    reserve_open_files(4 * len(job.places), f"the launcher of {len(job.places):,} workers")
    signals: list[signal.Signals] = []

    def record(signum: int, _frame: FrameType | None) -> None:
        signals.append(signal.Signals(signum))

    def say(text: str) -> None:
        if not job.is_ended_by(signals):  # Do not report the loss of workers that this process ends.
            _say(text)

    quiet_torch()
    with handling_signals(record):
        with lasting_imports():
            from hpc_fl.elastic.membership.coordinator import Coordinator
        if signals:  # A signal came during the slow import, so no worker is started.
            return 128 + signals[0]
        with (
            Coordinator(address, ranks=job.ranks, rules=job.rules, say=say, spares=job.spares) as coordinator,
            Supervisor(job.program, job.ssh, labelled=job.script) as workers,
        ):
            if job.ticket is not None:
                _write_ticket(coordinator, job.ticket)
            for slot, place in enumerate(job.places):
                ticket = coordinator.ticket.environment(slot, spare=slot >= job.ranks)
                workers.start(slot, place, {**job.variables, **ticket})
            return _Watch(job, coordinator, workers, signals).run()


def quiet_torch() -> None:
    """Hide the stack trace that torch logs for each lost connection. Call this before importing torch."""
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")


def _write_ticket(coordinator: "Coordinator", path: Path) -> None:
    try:
        coordinator.ticket.write(path)
    except OSError as error:
        raise ConfigError(f"--ticket: cannot write {path} ({error.strerror}); choose another file") from error


class _Watch:
    """Follows a job whose workers have started. `signals` grows as this process receives them."""

    def __init__(
        self,
        job: StoreJob,
        coordinator: "Coordinator",
        workers: Supervisor,
        signals: Sequence[signal.Signals],
    ) -> None:
        self._job = job
        self._coordinator = coordinator
        self._workers = workers
        self._signals = signals
        self._began = time.monotonic()
        self._unreachable = 0

    def run(self) -> int:
        """Report exits and signals to the coordinator until the job is over, and return its exit code."""
        coordinator = self._coordinator
        unreported = dict[int, int]()  # exit codes by slot, of which the coordinator has not been told
        while (interrupted := self._interrupted()) is None:
            # A user's script may never contact the coordinator. Until it does, its exits decide alone.
            if self._job.script and not coordinator.contacted:
                unreported.update(self._exits())
                if (code := self._end_of_plain_script(unreported)) is not None:
                    return code
            elif coordinator.code is not None:  # The coordinator has ended the run.
                return self._finish(coordinator.code)
            else:
                unreported.update(self._exits())
                while unreported:
                    coordinator.exited(*unreported.popitem())
                if not coordinator.contacted and self._start_has_failed():
                    return EXIT_FAILURE
            time.sleep(_POLL_SECONDS)
        return interrupted

    def _exits(self) -> Iterator[tuple[int, int]]:
        """Yield the slot and code of each worker that has ended, and explain a failure of ssh."""
        for slot, code in self._workers.exits():
            host = self._job.places[slot].host
            if code != SSH_FAILED or host.via != "ssh":
                yield slot, code
                continue
            advice = "check that the host is up, and that ssh logs in there without a prompt"
            _say(f"worker{slot}: ssh to {host.name} has failed; {advice}")
            # The job can do without as many unreachable workers as it has spares.
            self._unreachable += 1
            yield slot, _REPLACED if self._unreachable <= self._job.spares else EXIT_FAILURE

    def _start_has_failed(self) -> bool:
        """Return whether it is too late for a first worker to reach the coordinator, and if so say why."""
        limit = self._job.rules.round_timeout
        if is_late := time.monotonic() - self._began > limit:
            _say(
                f"no worker has started within elastic.round_timeout={limit:g} s. Check that the hosts can "
                "read the installation and the data, or raise that limit."
            )
        return is_late

    def _end_of_plain_script(self, exits: Mapping[int, int]) -> int | None:
        """Return the exit code of a program that has not used the coordinator, if it has failed or ended."""
        for slot, code in exits.items():
            if code > 0 and code != _REPLACED:
                _say(f"worker{slot} exited with code {code} before the run began")
                self._workers.end(signal.SIGTERM, _TERMINATE_WITHIN)
                return code
        if self._workers.running:
            return None
        # The code -N means that signal N ended the worker, which a shell reports as 128 + N.
        return next((128 - code for code in exits.values() if code < 0), EXIT_OK)

    def _interrupted(self) -> int | None:
        """Act on the signals so far. Return an exit code if they end the job at once."""
        if self._job.is_ended_by(self._signals):
            self._workers.end(signal.SIGTERM if self._job.script else signal.SIGKILL, _TERMINATE_WITHIN)
            return 128 + (self._signals[0] if self._job.script else signal.SIGINT)
        if self._signals:
            self._coordinator.stop(self._signals[0].name)
        return None

    def _finish(self, code: int) -> int:
        """Wait for the workers that took part until the end. They still write results, and may fail at it."""
        began = time.monotonic()
        present = self._coordinator.present
        self._workers.send(signal.SIGCONT)  # One may have been stopped too late to be noticed.
        while any(time.monotonic() - began < self._patience(slot, code) for slot in self._workers.running):
            if (interrupted := self._interrupted()) is not None:
                return interrupted
            for slot, worker_code in self._workers.exits():
                # Only a member's own failure spoils a successful run: not a signal, and not a broken ssh.
                if code == EXIT_OK and slot in present and worker_code > 0 and worker_code != SSH_FAILED:
                    code = worker_code
            time.sleep(_POLL_SECONDS)
        return code

    def _patience(self, slot: int, code: int) -> float:
        """Return the seconds for which a worker may continue after the run has ended with ``code``."""
        if self._signals and not self._coordinator.has_committed:  # Its start-up may hang.
            return _TERMINATE_WITHIN
        if slot in self._coordinator.present:
            return math.inf if self._job.script else self._job.rules.round_timeout
        # Any other worker is waited for only if it may have an error of a failed run to print.
        failed = self._coordinator.contacted and code in (EXIT_FAILURE, EXIT_CONFIG)
        return _REPORT_WITHIN if failed and slot not in self._coordinator.lost else 0.0
