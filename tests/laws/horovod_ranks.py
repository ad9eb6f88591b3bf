"""Ranks of hpc_fl.horovod as threads of one process: each has an ``init`` of its own."""

import threading
from collections.abc import Callable

import pytest

from hpc_fl.comm import runtime
from hpc_fl.comm.threads.transport import InProcessTransport, run_ranks
from hpc_fl.horovod import world as there


class _PerThread(threading.local):
    world: there.HorovodWorld | None = None


def on_ranks[T](size: int, work: Callable[[], T], hosts: str | None = None) -> list[T]:
    """Call ``work`` on each rank between init and shutdown, and return the results in rank order."""

    def rank(transport: InProcessTransport) -> T:
        there.begin(transport)
        result = work()
        there.shutdown()
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(there, "_Current", _PerThread())
        patch.setattr(runtime, "set_threads", lambda *_: None)
        return run_ranks(size, rank, hosts=hosts)
