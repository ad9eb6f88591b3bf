"""The file in which a site records the noise mechanism's calls on its data, over all runs and resumes."""

from __future__ import annotations

import fcntl
import json
import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from hpc_fl.core.lock_file import exclusive
from hpc_fl.core.outputs import replace_durably
from hpc_fl.errors import ConfigError
from hpc_fl.privacy.account import decode_calls, encode_calls
from hpc_fl.privacy.accounting import epsilon_of
from hpc_fl.privacy.record import Calls, Event


class BudgetLedger:
    """Enforces one budget on all sessions that use a file, including concurrent ones.

    Each instance is one session, which is a run or a resumed part of one. Party ids differ between sessions,
    so a session costs, for each kind of call, the most that any of the site's parties had.

    Args:
        path: The file. It is created when something is charged.
        epsilon: The budget.
        delta: The delta at which epsilon is computed.
        run: The run's name, which is stored for people who read the file.
    """

    def __init__(self, path: Path, epsilon: float, delta: float, run: str = "") -> None:
        self.path = path
        self.epsilon = epsilon
        self.delta = delta
        self._session = f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(4)}"
        self._run = run

    def spent(self) -> float:
        """Return the epsilon of all sessions so far.

        Raises:
            ConfigError: If the file is damaged, or cannot be read or written.
        """
        with self._locked() as (sessions, _):
            return self._epsilon(sessions)

    def charge(self, calls: Calls, *, force: bool = False) -> bool:
        """Make ``calls`` this session's total, on disk, unless that would exceed the budget.

        Args:
            calls: All calls that this session has made, or may make before the next charge.
            force: Whether to write them in any case, because they replace a larger charge.

        Returns:
            Whether the calls were charged.

        Raises:
            ConfigError: If the file is damaged, or cannot be read or written.
        """
        with self._locked() as (sessions, is_still_locked):
            sessions[self._session] = {"run": self._run, "calls": encode_calls(calls)}
            epsilon = self._epsilon(sessions)
            if not (force or epsilon <= self.epsilon):
                return False
            content = {"epsilon": epsilon, "delta": self.delta, "sessions": sessions}
            if is_still_locked():
                replace_durably(self.path, json.dumps(content, indent=1).encode())
                return True
        # This process was suspended, and another session may have charged the budget since the file was read.
        return self.charge(calls, force=force)

    def _epsilon(self, sessions: dict[str, Any]) -> float:
        """Return the epsilon of the calls of all sessions together."""
        total: Counter[Event] = Counter()
        for session in sessions.values():
            worst: Counter[Event] = Counter()
            for (group, event), count in decode_calls(session["calls"]).items():
                if isinstance(group, int):  # A party's id. The parties' samples are disjoint.
                    worst[event] = max(worst[event], count)
                else:
                    total[event] += count
            total += worst
        return epsilon_of(total, self.delta)

    @contextmanager
    def _locked(self) -> Iterator[tuple[dict[str, Any], Callable[[], bool]]]:
        """Lock the ledger against other processes, and yield its sessions and a check of the lock."""
        try:
            with self.path.with_name(f"{self.path.name}.lock").open("a") as lock:
                with suppress(OSError):  # Earlier releases know only flock, which some mounts lack.
                    fcntl.flock(lock, fcntl.LOCK_EX)
                with exclusive(self.path.with_name(f"{self.path.name}.holder")) as is_still_locked:
                    sessions = json.loads(self.path.read_text())["sessions"] if self.path.exists() else {}
                    yield sessions, is_still_locked
        except OSError as error:
            raise ConfigError(
                f"{self.path} cannot be used ({error.strerror}); set the policy's ledger to a writable file"
            ) from error
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise ConfigError(
                f"{self.path} is damaged, so the epsilon that this site has spent is unknown; restore it"
            ) from error
