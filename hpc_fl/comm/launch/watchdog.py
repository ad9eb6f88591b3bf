"""Detection, from the launcher, of jobs that would hang for ever. Imports only the standard library."""

import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from hpc_fl.comm.launch.liveness import RollCall, format_ranks
from hpc_fl.core.processes import is_running
from hpc_fl.errors import listed

_LINGER_SECONDS: Final = 5.0
_INIT_SECONDS: Final = 4.0
_FINALIZE_SECONDS: Final = 5.0
_UNREPORTED_SECONDS: Final = 10.0
_RANK: Final = b"OMPI_COMM_WORLD_RANK="


class Watchdog:
    """Monitors mpirun and its child processes for hangs.

    Args:
        roll: Tracks the ranks, but only under ULFM.
        say: Prints a notice.
    """

    def __init__(self, roll: RollCall, say: Callable[[str], None]) -> None:
        self._roll = roll
        self._say = say
        self.waits_for_children = False
        """Whether the ranks have ended, and mpirun still relays the output of their children."""
        self._had_ranks = self._all_started = False
        self._peak_living = 0
        self._since: dict[str, float] = {}

    def trouble(self, mpirun: int) -> str | None:
        """Return why the job of the mpirun with this process id must be ended, or None. Poll this regularly.

        The result is always None if the system does not list a process's children.
        """
        pids = children(mpirun)
        if pids is None:
            return None
        living = [pid for pid in pids if is_running(pid)]
        return (
            self._check_mpirun_lingers(mpirun, living)
            or self._check_death_before_init(living)
            or self._check_stuck_in_finalize(living)
            or self._check_unreported_exit(living)
        )

    def _duration(self, trouble: str, seen: bool) -> float:
        """Return the seconds for which the condition named `trouble` has been `seen` without a break."""
        if not seen:
            self._since.pop(trouble, None)
            return 0.0
        now = time.monotonic()
        return now - self._since.setdefault(trouble, now)

    def _check_mpirun_lingers(self, mpirun: int, living: list[str]) -> str | None:
        """Return a message if mpirun outlives all its ranks, as it can when one dies during MPI's start."""
        self._had_ranks = self._had_ranks or bool(living)
        if self._duration("deserted", self._had_ranks and not living) <= _LINGER_SECONDS:
            return None
        if not self._roll.lost() and (writers := _writers_to(mpirun)):
            if not self.waits_for_children:
                self._say(f"the ranks have ended; waiting for their child processes ({listed(writers)})\n")
            self.waits_for_children = True
            del self._since["deserted"]
            return None
        if self.waits_for_children:  # The last child may have ended just now, so mpirun gets its time again.
            self.waits_for_children = False
            del self._since["deserted"]
            return None
        stays = f"mpirun did not end though its ranks had, {_LINGER_SECONDS:g} s ago; it was ended"
        return "\n".join(filter(None, [self._roll.lost(), stays]))

    def _check_death_before_init(self, living: list[str]) -> str | None:
        """Return a message if a rank ended before MPI started on all. Under ULFM the others would hang."""
        absent = [] if self._all_started else self._roll.not_started()
        self._all_started = not absent
        # A rank may end before it was ever seen, and mpirun takes time to start many: what counts is that
        # some are missing and no more come.
        missing = bool(absent) and 0 < len(living) < self._roll.ranks and len(living) <= self._peak_living
        self._peak_living = max(self._peak_living, len(living))
        if self._duration("absent", missing) <= _INIT_SECONDS:
            return None
        dead = sorted(set(absent) - set(map(_rank_of_process, living)))
        return (
            f"{format_ranks(dead)} ended before MPI had started on {format_ranks(absent)}; the job was ended"
        )

    def _check_stuck_in_finalize(self, living: list[str]) -> str | None:
        """Return a message if all survivors have finished, but hang in MPI_Finalize because a rank died."""
        missing = self._roll.not_ended()
        some_have_finished = 0 < len(missing) < self._roll.ranks
        ranks = set(map(_rank_of_process, living)) if some_have_finished else set()
        # Every living process must be a known rank (not None) that has already signed out.
        survivors_finished = bool(ranks) and ranks.isdisjoint({None, *missing})
        if self._duration("stranded", survivors_finished) <= _FINALIZE_SECONDS:
            return None
        return f"{self._roll.lost()}; the others waited for it at their end, and were ended"

    def _check_unreported_exit(self, living: list[str]) -> str | None:
        """Return a message if a rank called os._exit or C's exit. MPI reports only deaths by signal."""
        gone: list[int] = []
        if self._all_started and living:
            gone = self._roll.unheard(set(map(_rank_of_process, living)))
        if self._duration("unheard", bool(gone)) <= _UNREPORTED_SECONDS:
            return None
        return (
            f"{format_ranks(gone)} ended by an exit code of its own (os._exit or C's exit), "
            "which MPI does not report to the others; the job was ended: continue it with --resume"
        )


def children(pid: int) -> list[str] | None:
    """Return the ids of a process's children, including zombies, or None if /proc does not list them."""
    try:
        tasks = Path(f"/proc/{pid}/task").iterdir()
        return [child for task in tasks for child in (task / "children").read_text().split()]
    except OSError:  # it has just ended, or there is no such file
        return None


def _writers_to(mpirun: int) -> list[int]:
    """Return the other processes that hold a pipe or a terminal from which mpirun relays a rank's output."""
    files = _open_files(mpirun)
    channels = {target for target in files.values() if target.startswith("pipe:")}
    for descriptor in files:
        with suppress(OSError):
            details = Path(f"/proc/{mpirun}/fdinfo/{descriptor}").read_text()
            channels.update(f"/dev/pts/{index}" for index in re.findall(r"tty-index:\s*(\d+)", details))
    channels -= {files.get(standard, "") for standard in "012"}  # mpirun shares these with its callers.
    others = (int(folder.name) for folder in Path("/proc").glob("[0-9]*") if folder.name != str(mpirun))
    return [pid for pid in others if not channels.isdisjoint(_open_files(pid).values())]


def _open_files(pid: int) -> dict[str, str]:
    """Return the target of each descriptor of a process, as far as it can be read."""
    files = {}
    with suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                files[link.name] = str(link.readlink())
    return files


def _rank_of_process(pid: str) -> int | None:
    """Return the MPI rank of a child of mpirun, or None if it has exited or is not a rank."""
    try:
        entries = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return None
    return next((int(entry[len(_RANK) :]) for entry in entries if entry.startswith(_RANK)), None)
