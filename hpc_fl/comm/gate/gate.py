"""The gate of one rank: it admits or refuses each message, and counts those that it admits."""

from __future__ import annotations

import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal, TypeAlias
from weakref import WeakSet

from hpc_fl.comm.gate.kind import MessageKind, Protection
from hpc_fl.comm.gate.kinds.control import UNDECLARED
from hpc_fl.comm.gate.traffic import Traffic, form_of_updates
from hpc_fl.comm.gate.worker import SiteWorker
from hpc_fl.core.telemetry.audit import Audit
from hpc_fl.errors import PrivacyError

_COMM_FOLDER: Final = str(Path(__file__).parents[1])
_FEW_BYTES: Final = 64

Phase: TypeAlias = Literal["set-up", "end", "error"]
Check: TypeAlias = Callable[[MessageKind, Protection | None], None]
"""Gets a message's kind and protection before the message is sent, and raises to refuse it."""


class Gate:
    """Admits or refuses every message of one rank, and counts them for the audit log. It is thread-safe.

    Attributes:
        secure: Whether to refuse confidential messages that are neither masked nor encrypted.
        refuse_undeclared: Whether to refuse messages without a kind. Otherwise the log lists them.
        how_to_accept: The sentence that says how to let such messages through, if this site may.
        checks: Further conditions, such as a site's policy. They run in the sending thread.
        open_log: Returns the audit log. It is None if the run keeps none.
        write_ahead: Whether each message of more than a few numbers is logged before it is sent, as during
            the set-up, where another rank's error can end this process at any moment.
        folder: This rank's run folder, in which senders record what must outlive the process.
        private_folder: The run folder, if only this site uses it.
        worker: This site's identity, if the run is elastic. The gate then outlives the generations.
    """

    def __init__(self) -> None:
        self.secure = False
        self.refuse_undeclared = True
        self.how_to_accept = ""
        self.checks: list[Check] = []
        self.open_log: Callable[[], Audit] | None = None
        self.write_ahead = False
        self.folder: Path | None = None
        self.private_folder: Path | None = None
        self.worker: SiteWorker | None = None
        self._lock = threading.Lock()
        self._traffic: dict[tuple[str, Protection | None], Traffic] = {}
        _GATES.add(self)

    def admit(self, kind: MessageKind, protection: Protection | None, nbytes: int) -> None:
        """Check and count a message that is about to leave this rank.

        Raises:
            PrivacyError: If the message must not be sent. It is then not counted.
        """
        if kind is UNDECLARED and self.refuse_undeclared:
            raise PrivacyError(
                f"{_sender()} tried to send a message of no declared kind, which this site refuses. Send it "
                f"through hpc_fl.comm.gate.declare(transport, kind). {self.how_to_accept}".rstrip()
            )
        if self.secure and kind.confidential and protection is None and nbytes:
            raise PrivacyError(
                f"exchange.secure: {_sender()} tried to send {kind.name!r} ({kind.content}) neither masked "
                "nor encrypted, and nothing was sent. Remove the option or component that sends it."
            )
        for check in self.checks:
            check(kind, protection)
        self.count(kind, protection, nbytes)
        if self.write_ahead and nbytes > _FEW_BYTES:
            self.flush("set-up")

    def count(self, kind: MessageKind, protection: Protection | None, nbytes: int) -> None:
        """Count a message that nothing may refuse, such as the notice that this rank has failed."""
        with self._lock:
            traffic = self._traffic.get((kind.name, protection))
            if traffic is None:
                traffic = self._traffic[kind.name, protection] = Traffic(kind, protection)
            traffic.calls += 1
            traffic.nbytes += nbytes

    def take(self) -> list[Traffic]:
        """Return the traffic since the last call, in order of first use."""
        with self._lock:
            traffic = self._traffic
            self._traffic = {}
        return list(traffic.values())

    def flush(self, phase: Phase) -> None:
        """Append the traffic since the last line to the audit log, as a line that belongs to no round."""
        if self.open_log is not None and (traffic := self.take()):
            messages = [tally.entry(noise=None) for tally in traffic]
            updates = form_of_updates(traffic) or "none"
            self.open_log().add_outside_rounds({"updates": updates, "phase": phase, "messages": messages})


_GATES: Final[WeakSet[Gate]] = WeakSet()


def count_for_process(kind: MessageKind, nbytes: int) -> None:
    """Count a message that this process sends outside of any run's transport, at each of its gates."""
    for gate in list(_GATES):
        gate.count(kind, None, nbytes)


def _sender() -> str:
    """Return the module and line of the innermost caller outside the transports' package."""
    for frame, line in traceback.walk_stack(None):
        if not frame.f_code.co_filename.startswith(_COMM_FOLDER):
            return f"{frame.f_globals.get('__name__')}, line {line},"
    return "a background thread"
