"""The interface through which a worker takes part in the generations of an elastic run."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NoReturn

from hpc_fl.comm.membership_protocol import Rules
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import HpcFlError


@dataclass(frozen=True)
class Generation:
    """One group of workers. Survivors keep their order, and newcomers come last.

    Attributes:
        number: Counts the run's generations from 1.
        transport: Connects the workers. The membership frees it.
        workers: The name of each rank's worker.
        hosts: For each rank, a string that is equal for the ranks of one host.
    """

    number: int
    transport: Transport
    workers: Sequence[str]
    hosts: Sequence[str]


class RunEndedError(HpcFlError):
    """This worker will get no further generation. The message says why.

    Attributes:
        code: The exit code.
        finished: Whether the last generation has completed its work, so that nothing is left to save.
    """

    def __init__(self, message: str, code: int, *, finished: bool = False) -> None:
        super().__init__(message)
        self.code = code
        self.finished = finished


class Membership(ABC):
    """A worker's view of the group. Only the training thread calls its methods, except :meth:`leave`.

    Attributes:
        run_id: A string that is equal on all workers of the run, or "" if they cannot outlive their host.
        rules: The limits of the run.
        on_break: Functions that are called, in any thread, when the current generation has ended.
        leaving: Returns the reason for which this worker should leave the run after its next commit, or None.
        handing_over: Whether this worker, although it is leaving, enters the next generation with a spare.
    """

    def __init__(self, run_id: str, rules: Rules) -> None:
        self.run_id = run_id
        self.rules = rules
        self.on_break: list[Callable[[], None]] = []
        self.leaving: Callable[[], str | None] = lambda: None
        self.handing_over = False

    @abstractmethod
    def form(self) -> Generation:
        """Leave the current generation, if any, and wait for the next one that includes this worker.

        Raises:
            RunEndedError: If there will be none.
        """

    @abstractmethod
    def leave(self) -> None:
        """End the current generation. From now on, its calls raise DeadRanksError on every rank."""

    @abstractmethod
    def finish(self, code: int = 0) -> None:
        """End the run, once every worker of the generation has called this.

        Args:
            code: The launcher's exit code. The largest that any worker gives counts.

        Raises:
            DeadRanksError: If the generation ends before.
        """

    def committed(self, *, advanced: bool) -> None:  # noqa: B027 - only a backend with a quorum counts commits
        """Note that the generation has committed, and whether that was a new round or a restored one."""

    @property
    def broken(self) -> bool:
        """Whether the current generation is known to have ended."""
        return False

    @property
    def joining(self) -> bool:
        """Whether newcomers wait for the next generation."""
        return False

    @property
    def spares(self) -> int:
        """The number of workers that wait to replace lost ones."""
        return 0

    def can_continue(self, staying: int, size: int, spares: int = 0) -> bool:
        """Return whether training continues if so many of ``size`` workers stay, and ``spares`` enter."""
        return 2 * staying >= size and staying + spares >= self.rules.min_ranks

    def drop_out(self, code: int) -> NoReturn:
        """End this worker in such a way that the others continue without it."""
        raise SystemExit(code)

    @property
    def store_lost(self) -> bool:
        """Whether this worker has lost contact with the store."""
        return False

    @property
    def stop(self) -> str | None:
        """The reason for which the launcher asks the run to stop, or None."""
        return None

    def close(self) -> None:  # noqa: B027 - not every backend holds resources
        """Leave the run for good."""
