"""Early termination of a job: aborting all ranks when one fails, and stopping gracefully on a signal.

If the sites' data are private, the transport has a gate (:mod:`hpc_fl.comm.gate`), and the text of an error
must then stay at its site. Only the standard library is imported at module level.
"""

import logging
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr
from hashlib import blake2b
from io import StringIO
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Final, NoReturn

from hpc_fl.comm.exits import MPI_ENDS
from hpc_fl.comm.launch.job_notes import job_asks_to_stop, listening, original_signal
from hpc_fl.comm.launch.liveness import ROLL_FOLDER, leave_report, let_mpirun_read
from hpc_fl.comm.signal_shield import deliver_raised_signals, shielding_children
from hpc_fl.core.activity import note_activity
from hpc_fl.core.forked_children import protecting_forks
from hpc_fl.core.telemetry.log import log_displayed
from hpc_fl.errors import (
    EXIT_FAILURE,
    ConfigError,
    DeadRanksError,
    HpcFlError,
    TransportError,
    escape_controls,
    exit_code_of,
)

if TYPE_CHECKING:
    from hpc_fl.comm.transport import Transport

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT)
_INTERRUPTED: Final = 130
_AGREEMENT_SECONDS: Final = 5.0
_FLUSH_SECONDS: Final = 0.3
_WATCHING: Final[list["StopSignals"]] = []

BEFORE_REPORT: Final[list[Callable[[int], None]]] = []
"""Functions that get the exit code before a rank prints its error, and return only if it failed first."""
ELASTIC_LOOPS: Final[set[int]] = set()
"""The ids of the objects, such as an ElasticDiLoCo, whose training continues if this rank drops out."""


@contextmanager
def guard(transport: "Transport", *, survives: bool = False) -> Iterator[None]:
    """End the whole job if the block fails, so that no rank is left waiting. Every rank must enter it.

    An uncaught exception, in any thread, is printed once with its rank and ends the job with exit code 1 (2
    for ConfigError, 130 for KeyboardInterrupt). An HpcFlError is printed as one line without a traceback. If
    all ranks raise the same HpcFlError within 5 seconds, only rank 0 prints it (over TLS, every site does)
    and all ranks raise SystemExit.

    Behind a gate, the ranks compare only the class of the error, and a rank whose output the launcher would
    forward to another site stores the text in a file instead of printing it.

    SystemExit propagates if its code is 0, or if all ranks exit with the same code within 5 seconds.
    Otherwise it aborts the job with that code.

    Args:
        transport: The ranks of the job.
        survives: Whether DeadRanksError propagates, so that the caller can continue with the surviving ranks.
    """
    from hpc_fl.comm.gate import declare
    from hpc_fl.comm.gate.kinds.control import FAILURE

    agreement = declare(transport, FAILURE).dup()
    previous_hook = threading.excepthook
    if threading.current_thread() is threading.main_thread():  # in-process ranks share the hook
        threading.excepthook = lambda args: thread_failed(transport, args)
    try:
        yield
    except BaseException as error:
        if MPI_ENDS.is_set() or (survives and isinstance(error, DeadRanksError)):
            raise
        leave_job(transport, agreement, error)
    finally:
        threading.excepthook = previous_hook
    agreement.close()


def end_job_on_uncaught_errors(transport: "Transport") -> None:
    """Treat uncaught exceptions as :func:`guard` does, until this process exits or ends MPI.

    Nothing else may use `transport` for collectives.
    """
    process = os.getpid()

    def uncaught(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if os.getpid() != process or MPI_ENDS.is_set():  # this process is not, or no longer, a rank
            sys.__excepthook__(kind, error, trace)
            return
        # init_process_group wraps this hook in one that buffers stderr until the hook returns.
        with redirect_stderr(sys.__stderr__ if isinstance(sys.stderr, StringIO) else sys.stderr):
            if ROLL_FOLDER in os.environ and drops_out(error):  # Our launcher notices if all drop out.
                sys.__excepthook__(kind, error, trace)
                kill_this_rank()
            leave_job(transport, transport, error)

    sys.excepthook = uncaught
    threading.excepthook = lambda args: thread_failed(transport, args)


def drops_out(error: BaseException) -> bool:
    """Return whether an uncaught exception has interrupted elastic training, and so ends only this rank."""
    # An elastic call marks an exception that passes through it with the attribute left_elastic_call.
    in_training = ELASTIC_LOOPS or any(
        hasattr(raised, "left_elastic_call") for raised in (error, error.__cause__)
    )
    return bool(in_training) and isinstance(error, Exception) and not isinstance(error, ConfigError)


def kill_this_rank() -> None:
    """Drop out of a job under ULFM, which reports only deaths by a signal to the other ranks."""
    note_activity("after its error")
    let_mpirun_read()
    os.kill(os.getpid(), signal.SIGKILL)


def leave_job(transport: "Transport", agreement: "Transport", error: BaseException) -> NoReturn:
    """Exit normally if all ranks raised the same `error`, and otherwise abort the job. See :func:`guard`.

    `agreement` is a transport over the same ranks with no other collective in flight.
    """
    from hpc_fl.comm.gate import gate_of

    if isinstance(error, SystemExit):
        code = error.code if isinstance(error.code, int | None) else EXIT_FAILURE
        if code and not _all_ranks_agree(agreement, code):
            text = f"exited with code {error.code} while other ranks kept running"
            end_job(transport, _printable(transport, error, text), code)
        raise error
    if isinstance(error, KeyboardInterrupt):
        end_job(transport, "interrupted", _INTERRUPTED)

    text, code = _describe_error(error)
    # A hash of a site's own text could be matched against guesses, so sites compare only the class.
    vote = _digest(text if gate_of(transport) is None else type(error).__name__)
    if not isinstance(error, HpcFlError) or not _all_ranks_agree(agreement, vote):
        end_job(transport, _printable(transport, error, text), code)

    if shown := _share_of_report(transport, agreement, error, text):
        log_displayed(__name__, logging.ERROR, shown)
        sys.stderr.write(f"{escape_controls(shown)}\n")
        let_mpirun_read()
    _all_ranks_agree(agreement, vote)  # a barrier: mpirun kills rank 0 as soon as any rank exits
    raise SystemExit(code) from error


def _digest(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(errors="replace"), digest_size=7).digest())


def _share_of_report(transport: "Transport", agreement: "Transport", error: BaseException, text: str) -> str:
    """Return what this rank prints of an error that all ranks have raised. Every rank must call this."""
    from hpc_fl.comm.control import allgather_integers
    from hpc_fl.comm.gate import gate_of

    if getattr(transport, "apart", False):  # Each site has a console of its own, as over TLS.
        return text
    if gate_of(transport) is None:  # The ranks have agreed on the whole text, so rank 0 prints it for all.
        return "" if transport.rank else text

    # Behind a gate they have agreed only on the error's class, and their texts may differ.
    if transport.local_size == transport.size:  # All print to one console, which shows each text once.
        digests = allgather_integers(agreement, _digest(text))[:, 0].tolist()
        if digests.index(_digest(text)) < transport.rank:
            return ""
    if transport.rank:
        return f"rank {transport.rank}: {_printable(transport, error, text)}"
    return text


def _printable(transport: "Transport", error: BaseException, text: str) -> str:
    """Return an error's text, or store it at the site if this rank's output is forwarded to another one."""
    from hpc_fl.comm.gate.failures import keep_at_site, prints_at_site

    if prints_at_site(transport):
        return text
    return f"{type(error).__name__}: {keep_at_site(transport, text, 'error')}"


def _describe_error(error: BaseException) -> tuple[str, int]:
    """Return the text to print for an error, and the exit code."""
    if isinstance(error, HpcFlError):
        return f"{type(error).__name__}: {error}", exit_code_of(error)
    return "".join(traceback.format_exception(error)).rstrip(), exit_code_of(error)


def report_error(transport: "Transport", error: BaseException) -> None:
    """Print this rank's error as :func:`guard` does, for ranks that have agreed to exit together."""
    text, code = _describe_error(error)
    _report_failure(transport, _printable(transport, error, text), code)


def end_job(transport: "Transport", text: str, code: int) -> NoReturn:
    """Print `text` with this rank's number, then abort all ranks with exit code `code`."""
    _report_failure(transport, text, code)
    transport.abort(code)


def _report_failure(transport: "Transport", text: str, code: int) -> None:
    """Print why this rank aborts, unless another rank has failed before it."""
    for wait_for_turn in BEFORE_REPORT:
        wait_for_turn(code)
    prefix = f"rank {transport.rank}: " if transport.size > 1 else ""
    print_failure("".join(f"{prefix}{line}\n" for line in text.splitlines()), code)


def print_failure(lines: str, code: int) -> None:
    """Print why the job ends, through our launcher if there is one: mpirun can lose the last output."""
    lines = escape_controls(lines)
    log_displayed(__name__, logging.ERROR, lines)
    sys.stdout.flush()
    if not leave_report(code, lines):
        sys.stderr.write(lines)  # in one piece, so that ranks do not mix their lines
    sys.stderr.flush()
    if ROLL_FOLDER in os.environ:
        # Under ULFM, mpirun on a loaded machine can drop what other ranks printed just before an abort.
        time.sleep(_FLUSH_SECONDS)


def thread_failed(transport: "Transport", args: threading.ExceptHookArgs) -> None:
    """Handle a thread's uncaught exception, as `threading.excepthook`, by printing it and ending the job."""
    if issubclass(args.exc_type, SystemExit) or MPI_ENDS.is_set():
        threading.__excepthook__(args)  # as usual in Python, this ends only the thread
        return
    error = args.exc_value if args.exc_value is not None else args.exc_type()
    report_error(transport, error)
    code = exit_code_of(error)
    if transport.size == 1:
        os._exit(code)  # the main thread may be waiting for this thread, and no launcher would end it
    transport.abort(code)


def _all_ranks_agree(transport: "Transport", vote: int) -> bool:
    """Return whether all ranks cast the same vote (an exit code or an error's digest) within 5 seconds."""
    import numpy as np

    # One allreduce gives the smallest vote and, negated, the largest.
    votes = np.array([vote, -vote], np.int64)
    try:
        transport.iallreduce(votes, "min").wait(_AGREEMENT_SECONDS)
    except TransportError:
        return False
    return bool(votes[0] == -votes[1])


class StopSignals:
    """A context manager that records SIGTERM, SIGUSR1 and SIGINT as a request to stop gracefully.

    A second SIGINT raises KeyboardInterrupt. Python handles signals only in the main thread, so in any other
    thread no handlers are installed. A SIGUSR1 that a batch job has sent before the block counts too.
    Children that start within the block do not receive SIGUSR1 and SIGINT, and forked ones obey only their
    parent's SIGTERM.

    Args:
        heard: Called with the name of the first signal.
    """

    def __init__(self, heard: Callable[[str], object] = lambda _: None) -> None:
        self._on_signal = heard
        self._requested: str | None = None
        self.received: str | None = None
        """The name of the first signal, even if `ask` came before it."""
        self._interrupts = 0
        self._restore = ExitStack()

    @property
    def requested(self) -> str | None:
        """The first reason to stop: a signal's name ("SIGTERM"), or the text given to `ask`."""
        deliver_raised_signals()
        return self._requested

    def ask(self, what: str) -> None:
        """Request a stop from any thread, as a signal would. ``what`` is the reason."""
        self._requested = self._requested or what

    def _handle_signal(self, signum: int, _frame: FrameType | None) -> None:
        self._interrupts += signum == signal.SIGINT
        if self._interrupts > 1:
            raise KeyboardInterrupt
        if self.received is None:
            self.received = original_signal() if signum == signal.SIGUSR1 else signal.Signals(signum).name
        if self._requested is None:
            self._requested = self.received
            self._on_signal(self._requested)

    def __enter__(self) -> "StopSignals":
        if threading.current_thread() is threading.main_thread():
            for signum in _STOP_SIGNALS:
                self._restore.callback(signal.signal, signum, signal.signal(signum, self._handle_signal))
            self._restore.enter_context(shielding_children())
            self._restore.enter_context(protecting_forks())
            self._restore.enter_context(listening())
            _WATCHING.append(self)
            self._restore.callback(_WATCHING.remove, self)
        if job_asks_to_stop():
            self.ask(original_signal())
        return self

    def __exit__(self, *_: object) -> None:
        self._restore.close()


def received_stop_signal() -> str | None:
    """Return the name of a signal that has asked this process's run to stop. Any thread may ask."""
    return next((signals.received for signals in _WATCHING if signals.received), None)
