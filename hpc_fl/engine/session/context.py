"""Builds a run's context without a session, for a caller that neither stores nor advises."""

from typing import Any

from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.assemble.run import SessionInputs, UserInputs, assemble_run
from hpc_fl.engine.features.choose import choose_features


def make_context(asked: Config, world: Transport, spans: Spans, **given: Any) -> RunContext:
    """Return the context of a new run, from fields of :class:`UserInputs`. Every rank must call this."""
    context, _ = assemble_run(
        asked, world, spans, choose_features(asked), UserInputs(**given), SessionInputs()
    )
    return context
