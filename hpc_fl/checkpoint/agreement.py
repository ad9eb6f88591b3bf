"""Run an action that may fail on one rank, and share the outcome so that no rank waits forever.

A gate is a wrapper of the transport that restricts what a site sends to the others. The text of an error may
quote a site's data, so ``for_others`` replaces it with a summary if there is a gate.
"""

import errno
import json
import os
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

from hpc_fl.comm.control import allgather_bytes, broadcast_bytes
from hpc_fl.comm.gate.failures import for_others
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import CheckpointError, DeadRanksError

NO_SPACE: Final = tuple(map(os.strerror, (errno.ENOSPC, errno.EDQUOT)))
"""The texts by which an error shows that a disk is full."""
Turn = Callable[[], AbstractContextManager[object]]
"""Makes a context that every rank must enter exactly once, such as ``RemoteTensors.turn``."""


def on_root[T](transport: Transport, action: Callable[[], T]) -> T:
    """Run `action` on rank 0 and return its result, which must be JSON, on every rank.

    Every rank must call it. Raises CheckpointError on every rank when `action` fails. Behind a gate, the
    other ranks learn only the class of the error.
    """
    reply, error = _attempt(transport, action) if transport.rank == 0 else (None, None)
    outcome = json.loads(_share(lambda: broadcast_bytes(transport, reply), error))
    _raise_any([outcome], transport.rank, error)
    value: T = outcome["value"]
    return value


def on_every[T](transport: Transport, action: Callable[[], T], turn: Turn = nullcontext) -> list[T]:
    """Run `action` on every rank and return, on every rank, the results of all by rank; they must be JSON.

    Every rank must call it. Raises CheckpointError on every rank, naming the ranks where `action` failed.
    Behind a gate, the other ranks learn only the class of the error. `action` runs inside `turn`, whose own
    errors are raised as they are.
    """
    with turn():
        reply, error = _attempt(transport, action)
    outcomes = [json.loads(data) for data in _share(lambda: allgather_bytes(transport, reply), error)]
    _raise_any(outcomes, transport.rank, error)
    return [outcome["value"] for outcome in outcomes]


def all_problems(transport: Transport, problem: str, summary: str) -> str:
    """Return the distinct problems of all ranks in one line, which is empty if no rank has one.

    Every rank must call it. Behind a gate, the other ranks get ``summary`` in place of this rank's problem.
    """
    sent_text = for_others(transport, problem, summary)
    problems = [data.decode() for data in allgather_bytes(transport, sent_text.encode())]
    problems[transport.rank] = problem
    return "; ".join(dict.fromkeys(filter(None, problems)))


def _attempt(transport: Transport, action: Callable[[], object]) -> tuple[bytes, Exception | None]:
    """Run ``action``, and return the JSON outcome for the other ranks and the exception, if there was one."""
    try:
        return json.dumps({"value": action(), "error": None}).encode(), None
    except Exception as error:  # the other ranks wait for the outcome, so every error must reach them
        # An elastic run waits for space, whichever rank reports the failure first.
        no_space = [message for message in NO_SPACE if message in str(error)]
        summary = ": ".join([type(error).__name__, *no_space])
        text = for_others(transport, _describe(error), summary)
        return json.dumps({"value": None, "error": text}).encode(), error


def _share[T](collective: Callable[[], T], local_error: Exception | None) -> T:
    """Call ``collective``. A faster rank may learn this rank's error and leave, which must not hide it."""
    try:
        return collective()
    except DeadRanksError:
        if local_error is None:
            raise
    raise CheckpointError(_describe(local_error)) from local_error


def _describe(error: Exception) -> str:
    return str(error) if isinstance(error, (OSError, CheckpointError)) else repr(error)


def _raise_any(outcomes: list[dict[str, Any]], own_rank: int, cause: Exception | None) -> None:
    """Raise one CheckpointError that names every failed rank. This rank's ``cause`` is given in full."""
    failed = []
    for rank, outcome in enumerate(outcomes):
        if outcome["error"] is not None:
            text = _describe(cause) if cause is not None and rank == own_rank else outcome["error"]
            failed.append(f"rank {rank}: {text}")
    if failed:
        raise CheckpointError("; ".join(failed)) from cause
