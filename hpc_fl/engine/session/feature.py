"""The interface between a session and a feature, such as gossip."""

from hpc_fl.engine.assemble.context import RunContext, SetUpHooks
from hpc_fl.engine.federation import Federation
from hpc_fl.engine.rundir import RunDir


class Feature(SetUpHooks):
    """A feature of one session. To the hooks of the set-up, it adds those that need the run's files.

    Attributes:
        loop: The round loop, if the feature needs another than :class:`Federation`.
    """

    loop: type[Federation] | None = None

    def write_beginning(self, folder: RunDir, context: RunContext) -> None:
        """Write further files that describe the run. One rank per folder calls this."""
