"""Marker files with which ranks tell the launcher that MPI started, that they exited, or why they failed.

Under ULFM, MPI's fault tolerance, mpirun reports none of this: it hangs if a rank dies before MPI has
started, and returns 0 if a signal kills a rank. Only the standard library is imported.
"""

import atexit
import os
import stat
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from fcntl import ioctl
from pathlib import Path
from termios import FIONREAD
from typing import Final

from hpc_fl.core.activity import ACTIVITY_FILE
from hpc_fl.errors import TransportError, listed

ROLL_FOLDER: Final = "HPC_FL_ROLL_FOLDER"
"""The environment variable with the local folder in which the ranks create their marker files."""
REPORT_FILE: Final = "HPC_FL_REPORT_FILE"
"""The environment variable with the file to which the first failing rank writes its exit code and message."""
_IN: Final = "in-"
_OUT: Final = "out-"
_LOST: Final = "lost-"
_LISTENS: Final = "listens"
_READ_WITHIN: Final = 1.0
_POLL_SECONDS: Final = 0.001


def sign_in(rank: int) -> None:
    """Tell the launcher, if it monitors ranks, that MPI has started here, and at exit that Python finished.

    Any exit through Python counts as normal: the script's end, sys.exit or an exception. The exit code comes
    through mpirun. A rank that is killed, crashes, aborts or calls os._exit never signs out.

    Raises TransportError if the launcher's folder cannot be written.
    """
    folder = os.environ.get(ROLL_FOLDER)
    if folder is None:
        return
    try:
        os.close(os.open(f"{folder}/{_IN}{rank}", os.O_CREAT | os.O_EXCL))
    except FileExistsError:  # This rank has signed in before.
        return
    except OSError as error:
        raise TransportError(
            f"rank {rank} cannot sign in with its launcher: {error}; all ranks must see that folder: set "
            "TMPDIR, or start with --no-ulfm"
        ) from error
    os.environ[ACTIVITY_FILE] = f"{folder}/{_IN}{rank}"
    atexit.register(_sign_out, Path(folder, f"{_OUT}{rank}"), os.getpid())


def report_dead_ranks(ranks: list[int]) -> None:
    """Tell the launcher that MPI reported these ranks as dead. An empty list announces only a listener."""
    if folder := os.environ.get(ROLL_FOLDER):
        for marker in (_LISTENS, *(f"{_LOST}{rank}" for rank in ranks)):
            with suppress(OSError):  # the launcher may be gone, and its folder with it
                Path(folder, marker).touch()


def _sign_out(marker: Path, process: int) -> None:
    if os.getpid() == process:  # a forked child has this handler too
        with suppress(OSError):  # the launcher may be gone, and its folder with it
            marker.touch()


@dataclass(frozen=True)
class RollCall:
    """The launcher's view of the marker files that `ranks` ranks create in `folder`.

    With `ranks` = 0, monitoring is off and no rank is ever reported.
    """

    folder: Path
    ranks: int

    def not_started(self) -> list[int]:
        """Return the ranks on which MPI has not started."""
        return self._ranks_without(_IN)

    def not_ended(self) -> list[int]:
        """Return the ranks that have not exited normally, including those that are still running."""
        return self._ranks_without(_OUT)

    def unheard(self, living: set[int | None]) -> list[int]:
        """Return the ranks that died without MPI reporting it, given the ranks that are still `living`."""
        if not self.ranks or not (self.folder / _LISTENS).exists():
            return []
        heard = {rank for rank in range(self.ranks) if (self.folder / f"{_LOST}{rank}").exists()}
        return [rank for rank in self.not_ended() if rank not in living | heard]

    def lost(self) -> str:
        """Return a message that names the ranks that did not exit normally, or "" if there are none."""
        ranks = self.not_ended()
        lines = [f"{format_ranks(ranks)} did not exit normally: killed or crashed"] if ranks else []
        started = sorted(set(ranks).difference(self.not_started()))
        # A rank's sign-in marker is also the file in which it notes what it is doing.
        notes = {rank: (self.folder / f"{_IN}{rank}").read_text().partition("\n")[0] for rank in started}
        return "\n".join([*lines, *(f"rank {rank} ended {note}" for rank, note in notes.items() if note)])

    def _ranks_without(self, marker: str) -> list[int]:
        present = {file.name for file in self.folder.iterdir()}
        return [rank for rank in range(self.ranks) if f"{marker}{rank}" not in present]


def format_ranks(ranks: list[int]) -> str:
    """Format ranks for a message, as "rank 3" or "ranks 0, 1". A long list is abbreviated."""
    return f"rank{'s' if len(ranks) > 1 else ''} {listed(ranks)}"


def leave_report(code: int, text: str) -> bool:
    """Ask the launcher to end the job with this exit code, and to print `text` after mpirun's output.

    Returns False if there is no launcher on this machine, or if another rank has already reported.
    """
    path = os.environ.get(REPORT_FILE)
    if path is None:
        return False
    draft = Path(f"{path}.{os.getpid()}")
    try:
        draft.write_text(f"{code}\n{text}")
        try:
            os.link(draft, path)  # atomic, and fails if a report exists
        except OSError:
            if report_left():
                return False
            draft.replace(path)  # Without hard links, the last of two simultaneous reports is kept.
    except OSError:
        return False
    return True


def report_left() -> bool:
    """Return whether a rank on this machine has written a failure report."""
    path = os.environ.get(REPORT_FILE)
    return path is not None and Path(path).exists()


def let_mpirun_read() -> None:
    """Wait until mpirun has read what this process printed: it drops the rest when a job aborts."""
    unread_count = bytearray(4)  # a C int, in which FIONREAD returns the number of bytes in the pipe
    for fd, stream in ((1, sys.stdout), (2, sys.stderr)):
        stream.flush()
        end = time.monotonic() + _READ_WITHIN
        with suppress(OSError):  # closed by the program
            while stat.S_ISFIFO(os.fstat(fd).st_mode) and time.monotonic() < end:
                ioctl(fd, FIONREAD, unread_count)
                if not any(unread_count):
                    break
                time.sleep(_POLL_SECONDS)
