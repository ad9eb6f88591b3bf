"""Exchanges of several steps, which advance in the thread that completes each step."""

from collections.abc import Generator
from concurrent.futures import Future
from typing import Any, TypeAlias

Steps: TypeAlias = Generator[Future[Any], Any, Any]
"""An exchange. It yields the futures that it waits for, is sent their results, and returns its own."""


def advance(steps: Steps, outcome: Future[Any], finished: Future[Any] | None = None) -> None:
    """Run `steps` to its next wait, and again whenever a wait ends, until `outcome` is complete.

    `finished` is the future that `steps` yielded last, or None at the start. Its result is sent into the
    generator, or its error raised there. `outcome` gets what the generator returns or raises.
    """
    try:
        while finished is None or finished.done():
            error = None if finished is None else finished.exception()
            # The first step has no earlier future, so it is sent None.
            finished = steps.throw(error) if error else steps.send(finished and finished.result())
    except StopIteration as end:
        outcome.set_result(end.value)
    except Exception as failure:
        outcome.set_exception(failure)
    else:
        # The newest future is still pending. The thread that completes it continues from here.
        finished.add_done_callback(lambda done: advance(steps, outcome, done))
