"""The parts of elastic training that Horovod's elastic state and ElasticDiLoCo share."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from hashlib import blake2b
from typing import Final

from torch import Tensor

from hpc_fl.comm import runtime
from hpc_fl.comm.membership_protocol import Ticket
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.elastic.membership.base import Membership, RunEndedError
from hpc_fl.elastic.membership.worker import StoreMembership
from hpc_fl.errors import EXIT_OK, EXIT_RESUME, ConfigError, DeadRanksError

_admitted: Final[set[int]] = set()
"""The id of this process, once it has used its ticket. A forked child has another id."""


class RunStopped(SystemExit):
    """An elastic script cannot continue, because the launcher or too many workers are lost.

    The training state has been rolled back to the last commit. Catch this exception on every worker, save the
    state, and raise it again: the process then exits with code 75. Collectives no longer work.

    Attributes:
        reason: A description of the cause.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(EXIT_RESUME)
        self.reason = reason


def admit(
    ticket: Ticket, facts: Mapping[str, object] | None = None, timeout: float | None = None
) -> StoreMembership:
    """Make this process a worker of the ticket's run. See :class:`StoreMembership` for the arguments.

    Raises:
        ConfigError: If the run refuses this process, or the process has been a worker before.
        SystemExit: With code 0, in a spare of the launcher that has started only after the run's end.
    """
    if os.getpid() in _admitted:
        raise ConfigError(
            "this process has already joined the job of hpc-fl run --elastic. Call hvd.init() or create an "
            "ElasticDiLoCo only once in each worker."
        )
    runtime.keep_freed_memory()
    try:
        membership = StoreMembership(ticket, facts, timeout=timeout)
    except ConfigError as error:
        # A spare of the launcher that cannot connect has started after the run's end, which is no failure.
        if ticket.spare and ticket.slot is not None and isinstance(error.__context__, ConnectionError):
            print_and_log(__name__, logging.WARNING, f"this spare exits: {error}")
            raise SystemExit(EXIT_OK) from None
        raise
    _admitted.add(os.getpid())
    return membership


def stop_together(membership: Membership, reason: str) -> RunEndedError:
    """End the run after a commit whose verdict was to stop, and return the error that says so."""
    with suppress(DeadRanksError):
        membership.finish(EXIT_RESUME)
    return RunEndedError(f"stopped by {reason}", EXIT_RESUME)


def exit_for(ended: RunEndedError, *, has_state: bool) -> SystemExit:
    """Print why the run has ended for this worker, and return the exception that ends its script."""
    resumable = has_state and (ended.code == EXIT_RESUME or not ended.finished)
    reason = str(ended) or "the other workers have ended the run"
    if has_state or ended.code:
        with suppress(OSError):  # The terminal may be gone together with the launcher.
            print_and_log(__name__, logging.WARNING, f"this worker stops: {reason}")
    return RunStopped(reason) if resumable else SystemExit(ended.code)


def describe_tensors(tensors: Mapping[str, object]) -> str:
    """Return a short text that is equal for state dicts with the same tensor names, shapes and dtypes."""
    only_tensors = {name: value for name, value in tensors.items() if isinstance(value, Tensor)}
    layout = repr([(name, tuple(tensor.shape), tensor.dtype) for name, tensor in only_tensors.items()])
    size = sum(tensor.numel() for tensor in only_tensors.values())
    return f"{blake2b(layout.encode(), digest_size=4).hexdigest()} ({size:,} numbers)"
