"""The interface between a session and a feature, such as gossip."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from hpc_fl.engine.assemble.context import RunContext, SetUpHooks
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.federation import Federation
from hpc_fl.engine.rounds.rounds import Rounds
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.session.recovery import Recovery
from hpc_fl.engine.session.storage import Storage


@dataclass(frozen=True)
class SessionStart:
    """A session whose objects are built, and whose files are yet to be written.

    Attributes:
        context: The run's objects on this rank.
        storage: The run's folder, and the state from which the session continues.
        recovery: Says whether the session follows a change of the workers.
        resume: Whether the folder may hold earlier sessions.
        warn: Records a warning.
    """

    context: RunContext
    storage: Storage
    recovery: Recovery
    resume: bool
    warn: Callable[[str], None]

    @property
    def rounds_done(self) -> int:
        """The number of rounds that the session begins with."""
        return self.storage.snapshot.round if self.storage.snapshot else 0

    @property
    def keep_records_until(self) -> int | None:
        """The round after which the existing records are cut off, or None if they are replaced."""
        return self.rounds_done if self.storage.snapshot or self.recovery.repeated else None


class Feature(SetUpHooks):
    """A feature of one session. To the hooks of the set-up, it adds those that need the run's files.

    Attributes:
        federation_class: The round loop, if the feature needs another than :class:`Federation`.
    """

    federation_class: type[Federation] | None = None

    def load_stored_state(self, start: SessionStart) -> None:
        """Read what earlier sessions have stored, before the run's files are rewritten (collective)."""

    def write_beginning(self, folder: RunDir, context: RunContext) -> None:
        """Write further files that describe the run. One rank per folder calls this."""

    def callback_before_users(self, start: SessionStart) -> Callback | None:
        """Act before the records are opened, and return a callback that precedes the user's (collective)."""
        return None

    def callback_after_users(
        self, context: RunContext, rounds: Rounds, recovered: dict[str, Any] | None
    ) -> Callback | None:
        """Return a callback that follows the user's. ``recovered`` is a record's entry about a recovery."""
        return None
