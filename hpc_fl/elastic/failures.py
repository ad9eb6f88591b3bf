"""The decision that the workers of a new generation take on the errors that ended the one before.

An error on one worker looks like a fault to the others, so all regroup first. They then share what happened,
and take the same decision.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple, NoReturn

from hpc_fl.checkpoint.agreement import NO_SPACE
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare, gate_of
from hpc_fl.comm.gate.kinds.control import FAILURE
from hpc_fl.comm.guard import exit_code_of, report_error
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.elastic.membership.base import Generation, Membership, RunEndedError
from hpc_fl.errors import EXIT_CONFIG, EXIT_RESUME, ConfigError, DeadRanksError, listed

_RETRY_SECONDS: Final = 0.5


class _Report(NamedTuple):
    """A worker's report to the others about its last generation.

    Attributes:
        generation: The number of that generation, or 0.
        code: The exit code of its error, or 0 if it had none.
        full_for: For how many seconds its disk has been full, or -1 if it is not.
        tried: Whether it has ever committed.
        text: Its error, unless that must stay at its site.
    """

    generation: int
    code: int
    full_for: float
    tried: bool
    text: str


@dataclass
class Failures:
    """One worker's record of how its last generation ended.

    Attributes:
        membership: The worker's membership.
        tried: Whether the worker has ever committed.
    """

    membership: Membership
    tried: bool = False
    _generation: int = 0
    _error: Exception | None = None
    _full_since: float | None = None

    def record(self, generation: int, error: Exception) -> None:
        """Note the exception that has ended a generation here. Call this before leaving the generation."""
        is_fault = any(isinstance(cause, DeadRanksError) for cause in _causes(error))
        # Whatever fails while the group falls apart will fail again, if it is a fault of its own.
        is_fault = is_fault or (self.membership.broken and not isinstance(error, ConfigError))
        if self._error is None and not is_fault:
            self._error = error
        self._generation = generation

    def forget_unless_same(self, before: Generation | None, now: Generation) -> None:
        """Forget the error if a fault may have caused it: a worker is gone, or this one was away."""
        if before is None or before.number + 1 != now.number or not set(before.workers) <= set(now.workers):
            self._error = None

    def progressed(self) -> None:
        """Note that a new round has been committed."""
        self._full_since = None

    def settle(self, transport: Transport, generation: Generation) -> None:
        """Return if the generation may train. Every worker of it must call this first.

        Raises:
            DeadRanksError: If newcomers have left, so that the others must regroup.
            RunEndedError: If the disk has stayed full.
            SystemExit: If a worker had an error, which has been printed. A single worker raises the error.
        """
        error, mine = self._error, self._report(transport)
        reports = [_Report(*one) for one in allgather_json(declare(transport, FAILURE), mine)]
        self._error = None
        failed = [rank for rank, report in enumerate(reports) if report.code]
        if not failed:
            return
        if (full_for := max(report.full_for for report in reports)) >= 0:
            self._wait_for_space(transport, full_for)
            return
        together = [
            rank for rank, one in enumerate(reports) if one.generation == reports[failed[0]].generation
        ]
        newcomers = [rank for rank in together if not reports[rank].tried]
        if newcomers and any(report.tried for report in reports):
            names = listed(generation.workers[rank] for rank in newcomers)
            why = reports[min({*failed} & {*newcomers} or failed)].text or "the run could not start with it"
            _send_away(transport, newcomers, f"{names} was refused: {why}", error)
        self._end(transport, error, failed, reports[failed[0]].code)

    def _report(self, transport: Transport) -> _Report:
        error, full_for = self._error, -1.0
        if error is None:
            return _Report(self._generation, 0, full_for, self.tried, "")
        if any(text in str(cause) for cause in _causes(error) for text in NO_SPACE):
            full_for = 0.0 if self._full_since is None else time.monotonic() - self._full_since
            self._full_since = self._full_since or time.monotonic()
        text = str(error).partition("\n")[0] if gate_of(transport) is None else ""
        return _Report(self._generation, exit_code_of(error), full_for, self.tried, text)

    def _wait_for_space(self, transport: Transport, full_for: float) -> None:
        wait = self.membership.rules.wait
        if full_for > wait:
            self.membership.finish(EXIT_RESUME)
            raise RunEndedError(f"the disk has been full for {wait:g} s (elastic.wait)", EXIT_RESUME)
        if transport.rank == 0 and not full_for:
            text = (
                f"the disk is full; training pauses for up to {wait:g} s (elastic.wait) until there is space"
            )
            print_and_log(__name__, logging.WARNING, text)
        time.sleep(_RETRY_SECONDS)

    def _end(self, transport: Transport, error: Exception | None, failed: list[int], code: int) -> NoReturn:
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
    transport.barrier()
    if transport.rank in newcomers:
        raise SystemExit(EXIT_CONFIG) from error
    transport.barrier()  # This fails once the newcomers have exited.
    raise DeadRanksError(text, newcomers)


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception and those that it was raised from or during."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__
