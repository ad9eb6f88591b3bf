"""Calls a function in a process on one host of a lab."""

import sys
import tempfile
from collections.abc import Callable
from typing import Any

from hpc_fl.bench.processes import TIME_LIMIT, checked_stdout, read_answer, worker_command
from hpc_fl.cluster.netlab.lab import NetLab


def run_on_host(
    work: Callable[..., object],
    *arguments: object,
    lab: NetLab,
    host: int,
    timeout: float = TIME_LIMIT,
    python: str = sys.executable,
) -> Any:
    """Call ``work(*arguments)`` in one process on a host of ``lab``, without MPI or GPUs.

    The process has a PID namespace of its own, so none of its descendants survives the call. ``python`` is
    its interpreter. See :func:`run_worker` for the other arguments, the result and the errors.
    """
    with tempfile.TemporaryDirectory() as scratch:
        env = {"XDG_CACHE_HOME": scratch, "TMPDIR": scratch, "CUDA_VISIBLE_DEVICES": ""}
        env["TORCH_CPP_LOG_LEVEL"] = "ERROR"  # c10d prints a stack trace for each lost connection.
        program = worker_command(python, work, arguments)
        process = lab.execute(host, program, timeout=timeout, capture=True, env=env)
    return read_answer(checked_stdout(process, f"{work.__module__} in the lab"))
