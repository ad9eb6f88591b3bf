"""Runs measurements in fresh processes, so that none benefits from another's imports or caches.

    python -m hpc_fl.bench.processes MODULE FUNCTION '[arguments]'

Every rank calls the function, and rank 0 prints its result as JSON.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.comm import runtime
from hpc_fl.comm.launch.mpirun import environment, mpirun_command
from hpc_fl.comm.launch.python import module_command
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import EXIT_CONFIG, ConfigError, HpcFlError

TIME_LIMIT: Final = 1800.0
"""The default timeout of a worker, in seconds."""
_ANSWER: Final = "answer: "


def run_command(command: Sequence[str], timeout: float | None = None, **variables: str) -> str:
    """Run a command with extra environment variables, and return its standard output.

    Raises :class:`HpcFlError` with the end of its standard error if it fails.
    """
    env = environment({**os.environ, **variables})
    process = subprocess.run(command, env=env, capture_output=True, text=True, timeout=timeout, check=False)
    return checked_stdout(process, " ".join(command))


def run_worker(
    work: Callable[..., object],
    *arguments: object,
    where: int | NetLab = 1,
    per_host: int = 1,
    timeout: float | None = TIME_LIMIT,
    variables: dict[str, str] | None = None,
) -> Any:
    """Call ``work(*arguments)`` in new processes with an empty cache, and return rank 0's result.

    Args:
        work: A module-level function. Its arguments and its result must be JSON-serialisable.
        *arguments: The arguments of ``work``.
        where: The number of ranks (1 runs without mpirun), or a virtual cluster.
        per_host: The ranks on each host of a virtual cluster.
        timeout: The time limit in seconds, or None.
        variables: Extra environment variables.

    Raises:
        HpcFlError: If the worker fails.
        TransportTimeout: If a worker on a virtual cluster exceeds ``timeout``.
    """
    program = worker_command(sys.executable, work, arguments)
    return run_program(program, work.__module__, where, per_host, timeout, variables)


def run_program(
    program: Sequence[str],
    name: str,
    where: int | NetLab = 1,
    per_host: int = 1,
    timeout: float | None = TIME_LIMIT,
    variables: dict[str, str] | None = None,
) -> Any:
    """Run a command as :func:`run_worker` runs a function, and return the JSON after its ``answer:``.

    ``name`` stands for the program in an error message.
    """
    with tempfile.TemporaryDirectory() as cache:
        env = {"XDG_CACHE_HOME": cache, **(variables or {})}
        if isinstance(where, int):
            command = program if where == 1 else mpirun_command(where, program)
            printed = run_command(command, timeout, **env)
        else:
            process = where.run(program, per_host=per_host, timeout=timeout, capture=True, env=env)
            printed = checked_stdout(process, f"{name} in the lab")
    return read_answer(printed)


def run_worker_by_torchrun(work: Callable[..., object], *arguments: object, where: int) -> Any:
    """Call ``work(*arguments)`` as :func:`run_worker` does, on ``where`` ranks that torchrun starts here."""
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    program = [f"--nproc-per-node={where}", "--no-python", *worker_command(sys.executable, work, arguments)]
    with tempfile.TemporaryDirectory() as cache:
        return read_answer(run_command([*launcher, *program], TIME_LIMIT, XDG_CACHE_HOME=cache))


def worker_command(python: str, work: Callable[..., object], arguments: Sequence[object]) -> list[str]:
    """Return the command by which the interpreter ``python`` calls ``work(*arguments)``."""
    return [python, *module_command(__name__)[1:], work.__module__, work.__name__, json.dumps(arguments)]


def read_answer(printed: str) -> Any:
    """Return the result that rank 0 has printed as JSON, on the only line that starts with the marker."""
    [answer] = (line for line in printed.splitlines() if line.startswith(_ANSWER))
    return json.loads(answer.removeprefix(_ANSWER))


def checked_stdout(process: subprocess.CompletedProcess[str], name: str) -> str:
    """Return the output of the finished program ``name``, or raise :class:`HpcFlError` if it failed."""
    # The ranks print an invalid configuration as one line, which mpirun follows with advice on crashes.
    if process.returncode == EXIT_CONFIG:
        config_error = re.search("^ConfigError: (.*)", process.stderr, re.MULTILINE)
        if config_error:
            raise ConfigError(config_error[1])
    if process.returncode:
        raise HpcFlError(f"{name} failed with {process.returncode}:\n{process.stderr[-2000:]}")
    return process.stdout


def synthetic_run(
    parties: int,
    samples: int,
    *shape: int,
    test_samples: int = 100,
    batch_size: int = 10,
    lr: float = 0.01,
    executor: str = "auto",
    **more: Any,
) -> dict[str, Any]:
    """Return the settings of a silent run that trains one epoch a round on synthetic data with 10 classes.

    The run uses the CPU, like the baselines that it is compared with. ``more`` adds or replaces sections.
    """
    data = {"name": "synthetic", "samples": samples, "test_samples": test_samples, "classes": 10}
    optimizer = {"lr": lr}
    return {
        "parties": parties,
        "rounds": 100_000,  # Long enough that executor: auto benchmarks its candidates.
        "data": {**data, "shape": shape},
        "partition": "shuffle",
        "device": "cpu",
        "training": {"epochs": 1, "batch_size": batch_size, "executor": executor, "optimizer": optimizer},
        "telemetry": {"progress": False, "tensorboard": False, "report": False},
        **more,
    }


@contextmanager
def worker(threads: int | None = None) -> Iterator[tuple[Transport, Path]]:
    """Start the transport in a worker, and yield it with a temporary folder. Every rank must call this.

    Each rank gets ``threads`` torch threads, or by default its share of the cores.
    """
    transport = runtime.start()
    with runtime.guard(transport), tempfile.TemporaryDirectory() as folder:
        runtime.set_threads(transport, threads)
        yield transport, Path(folder)


def resident() -> dict[str, int]:
    """Return this process's resident memory in bytes, by its name in ``/proc/self/status``.

    ``VmHWM`` is the peak, ``VmRSS`` the current total, and ``RssAnon`` private memory. ``RssFile`` and
    ``RssShmem`` count pages that other processes may share.
    """
    return read_sizes("status", ("VmHWM", "VmRSS", "RssAnon", "RssFile", "RssShmem"))


def peak_share() -> int:
    """Return this process's peak memory in bytes, with shared pages divided among their users.

    The sum over all ranks is therefore their joint footprint.
    """
    memory = resident()
    shared = memory["RssFile"] + memory["RssShmem"]
    proportional_share = sum(read_sizes("smaps_rollup", ("Pss_File", "Pss_Shmem")).values())
    return memory["VmHWM"] - shared + proportional_share


def available() -> int:
    """Return the system's available memory in bytes."""
    return read_sizes("/proc/meminfo", ("MemAvailable",))["MemAvailable"]


def read_sizes(file: str, names: tuple[str, ...]) -> dict[str, int]:
    """Parse the named entries of a /proc file, such as "VmRSS:  1234 kB", into bytes."""
    # An absolute ``file`` replaces the folder /proc/self.
    lines = (line.split() for line in (Path("/proc/self") / file).read_text().splitlines())
    entries = {words[0].rstrip(":"): words[1:] for words in lines if len(words) == 3}
    return {name: 1024 * int(entries[name][0]) for name in names}


if __name__ == "__main__":
    module, function, given = sys.argv[1:]
    returned = getattr(import_module(module), function)(*json.loads(given))
    if (launch := runtime.launched()) is None or launch.rank == 0:
        print(f"{_ANSWER}{json.dumps(returned)}", flush=True)
