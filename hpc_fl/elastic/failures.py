"""The decision that the workers of a new generation take on the errors that ended the one before.

An error on one worker looks like a fault to the others, so all regroup first. They then share what happened,
and take the same decision. A worker whose host may be at fault drops out. If the same class of error then
recurs before the round has ended, the cause has moved with the work, and the run ends.

A generation is one fixed group of workers. A "fault" is the loss of a worker or a link, and an "error" is an
exception of a worker's own. A newcomer is a worker that has never committed a round.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple, NoReturn

from hpc_fl.checkpoint.agreement import NO_SPACE
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare, gate_of
from hpc_fl.comm.gate.kinds.control import FAILURE
from hpc_fl.comm.guard import report_error
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.elastic.membership.base import Generation, Membership, RunEndedError
from hpc_fl.errors import (
    EXIT_CONFIG,
    EXIT_FAILURE,
    EXIT_RESUME,
    CheckpointError,
    ConfigError,
    DataError,
    DeadRanksError,
    HpcFlError,
    MissingDataError,
    escape_controls,
    exit_code_of,
    listed,
)

_RETRY_SECONDS: Final = 0.5


class _Report(NamedTuple):
    """A worker's report to the others about its last generation.

    Attributes:
        generation: The number of that generation, or 0.
        code: The exit code of its error, or 0 if it had none.
        full_for: For how many seconds its disk has been full, or -1 if it is not.
        tried: Whether it has ever committed.
        text: Its error, unless that must stay at its site.
        kind: The class of its error, if its host may have caused that, or "".
        recurring: The classes of the errors to which workers have been lost in this round.
        spares: The number of spares that it knows of.
    """

    generation: int
    code: int
    full_for: float
    tried: bool
    text: str
    kind: str
    recurring: list[str]
    spares: int

    @property
    def is_misconfigured(self) -> bool:
        """Whether its error lies in the configuration. A data file may be missing on its host alone."""
        return self.code == EXIT_CONFIG and self.kind != MissingDataError.__name__


@dataclass
class Failures:
    """One worker's record of how its last generation ended.

    Attributes:
        membership: The worker's membership.
        tried: Whether the worker has ever committed.
        just_lost: The number of workers that the last regrouping has lost.
        may_lose_all: Whether half of the workers were just lost, or some for the second time in a round.
    """

    membership: Membership
    tried: bool = False
    just_lost: int = 0
    may_lose_all: bool = False
    _losses: int = 0
    _recurring: set[str] = field(default_factory=set)
    _generation: int = 0
    _error: Exception | None = None
    _full_since: float | None = None

    def record(self, generation: int, error: Exception) -> None:
        """Note the exception that has ended a generation here. Call this before leaving the generation."""
        is_fault = any(isinstance(cause, DeadRanksError) for cause in _causes(error))
        # Whatever fails while the group falls apart will fail again, if it is a fault of its own.
        if not is_fault:
            is_fault = self.membership.broken and not isinstance(error, ConfigError | CheckpointError)
        if self._error is None and not is_fault:
            self._error = error
        self._generation = generation

    def regrouped(self, before: Generation | None, now: Generation) -> None:
        """Count the lost workers. Forget the error if a fault may have caused it, or this worker was away."""
        gone = 0 if before is None else len(set(before.workers).difference(now.workers))
        if before is None or before.number + 1 != now.number or gone:
            self._error = None
        self.just_lost = gone
        if gone > 0:
            self._losses += 1
        self.may_lose_all = gone > 0 and (self._losses > 1 or gone >= len(now.workers))

    def progressed(self) -> None:
        """Note that a new round has been committed."""
        self._full_since = None
        self._losses = 0
        self._recurring = set()

    def settle(self, transport: Transport, generation: Generation) -> None:
        """Return if the generation may train. Every worker of it must call this first.

        Raises:
            DeadRanksError: If workers have left, so that the others must regroup.
            RunEndedError: If the disk has stayed full.
            SystemExit: If a worker had an error, which has been printed. A single worker raises the error.
        """
        error = self._error
        local_report = self._report(transport)
        reports = [_Report(*values) for values in allgather_json(declare(transport, FAILURE), local_report)]
        self._error = None

        failed = [rank for rank, report in enumerate(reports) if report.code]
        if not failed:
            return

        # 1. A full disk may get space again, so all wait and retry.
        full_for = max(report.full_for for report in reports)
        if full_for >= 0:
            self._wait_for_space(transport, full_for)
            return

        # 2. If the failed generation was the first try of some newcomers, they are blamed and sent away.
        # Like _drop and _end below, _send_away does not return.
        failed_generation = reports[failed[0]].generation
        participants = [rank for rank, report in enumerate(reports) if report.generation == failed_generation]
        newcomers = [rank for rank in participants if not reports[rank].tried]
        if newcomers and any(report.tried for report in reports):
            names = listed(generation.workers[rank] for rank in newcomers)
            failed_newcomers = {*failed} & {*newcomers}
            reason = reports[min(failed_newcomers or failed)].text or "the run could not start with it"
            _send_away(transport, newcomers, f"{names} was refused: {reason}", error)

        # 3. Workers whose host may be at fault drop out, if enough others remain. Otherwise the run ends.
        if suspects := self._suspects(reports):
            self._recurring |= {reports[rank].kind for rank in suspects}
            self._drop(transport, generation, suspects, error)
        self._end(transport, error, failed, reports[failed[0]].code)

    def _suspects(self, reports: list[_Report]) -> list[int]:
        """Return the ranks without which the others should try again, if there are any."""
        suspects = [rank for rank, report in enumerate(reports) if report.kind and report.tried]
        recurring = {kind for report in reports for kind in report.recurring}
        # Another host would not help against an error that has recurred, or against a wrong configuration.
        if any(report.kind in recurring or report.is_misconfigured for report in reports):
            return []

        members = sum(report.tried for report in reports)
        spares = min(report.spares for report in reports)
        entering = spares + len(reports) - members  # the spares and the newcomers
        return suspects if self.membership.can_continue(members - len(suspects), members, entering) else []

    def _drop(
        self, transport: Transport, generation: Generation, ranks: list[int], error: Exception | None
    ) -> NoReturn:
        """Make the workers of ``ranks`` print their error and exit. The others raise DeadRanksError."""
        if error is not None and transport.rank in ranks:
            text = f"{generation.workers[transport.rank]} drops out after a {type(error).__name__}"
            if gate_of(transport) is None:
                text += f" ({escape_controls(' '.join(str(error).split()))})"
            else:
                report_error(transport, error)
            print_and_log(__name__, logging.WARNING, f"{text}; the others repeat its work")
        _part_from(transport, ranks, lambda: self.membership.drop_out(EXIT_FAILURE))

    def _report(self, transport: Transport) -> _Report:
        error = self._error
        full_for = -1.0
        recurring = sorted(self._recurring)
        spares = self.membership.spares
        if error is None:
            return _Report(
                self._generation,
                code=0,
                full_for=full_for,
                tried=self.tried,
                text="",
                kind="",
                recurring=recurring,
                spares=spares,
            )

        if any(text in str(cause) for cause in _causes(error) for text in NO_SPACE):
            full_for = 0.0 if self._full_since is None else time.monotonic() - self._full_since
            self._full_since = self._full_since or time.monotonic()
        text = str(error).partition("\n")[0] if gate_of(transport) is None else ""
        # An error that hpc_fl raises on purpose, or on another rank's behalf, has no foreign cause.
        is_local = any(
            isinstance(cause, DataError) or not isinstance(cause, HpcFlError) for cause in _causes(error)
        )
        kind = type(error).__name__ if is_local else ""
        return _Report(
            self._generation, exit_code_of(error), full_for, self.tried, text, kind, recurring, spares
        )

    def _wait_for_space(self, transport: Transport, full_for: float) -> None:
        wait = self.membership.rules.wait
        if full_for > wait:
            self.membership.finish(EXIT_RESUME)
            raise RunEndedError(f"the disk has been full for {wait:g} s (elastic.wait)", EXIT_RESUME)
        if transport.rank == 0 and not full_for:  # It is 0 only in the first report of a full disk.
            text = (
                f"the disk is full; training pauses for up to {wait:g} s (elastic.wait) until there is space"
            )
            print_and_log(__name__, logging.WARNING, text)
        time.sleep(_RETRY_SECONDS)

    def _end(self, transport: Transport, error: Exception | None, failed: list[int], code: int) -> NoReturn:
        """End the run on all workers with the exit code ``code``."""
        # The first failed rank prints for all. If data are private to sites (a gate), each prints its own.
        alone = transport.size == 1
        if (
            error is not None
            and not alone
            and (transport.rank == failed[0] or gate_of(transport) is not None)
        ):
            report_error(transport, error)
        self.membership.finish(code)
        if error is not None and alone:
            raise error
        raise SystemExit(code) from error


def _send_away(transport: Transport, newcomers: list[int], text: str, error: Exception | None) -> NoReturn:
    if transport.rank == 0 or transport.rank in newcomers:
        print_and_log(__name__, logging.ERROR if transport.rank else logging.WARNING, text)
    if transport.rank in newcomers and error is not None and gate_of(transport) is not None:
        report_error(transport, error)
    _part_from(transport, newcomers, lambda: sys.exit(EXIT_CONFIG))


def _part_from(transport: Transport, ranks: list[int], leave: Callable[[], NoReturn]) -> NoReturn:
    """Let ``ranks`` call ``leave``, and raise DeadRanksError on the others (collective)."""
    try:
        transport.barrier()
    finally:  # The exit of a faster rank can fail the barrier.
        if transport.rank in ranks:
            leave()
    transport.barrier()  # This fails once the ranks have exited.
    raise DeadRanksError("workers have left the run", ranks)


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception and those that it was raised from or during."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__
