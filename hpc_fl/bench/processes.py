"""Benchmarks run in processes of their own: nothing that one of them imported or cached helps the next.

    python -m hpc_fl.bench.processes MODULE FUNCTION '[arguments]'

Every rank calls the function; what rank 0 gets is printed as JSON.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from hpc_fl.comm import runtime
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import HpcFlError
from hpc_fl.launch.mpirun import environment, mpirun_command
from hpc_fl.netlab.lab import NetLab

TIME_LIMIT: Final = 1800.0
"""Seconds."""
_ANSWER: Final = "answer: "


def run_command(command: Sequence[str], timeout: float | None = None, **variables: str) -> str:
    """Runs a command with these environment variables besides its own; what it printed.

    Raises :class:`HpcFlError` with the command's own words when it fails.
    """
    env = environment({**os.environ, **variables})
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=timeout, check=False)
    return _printed(done, " ".join(command))


def run_worker(
    work: Callable[..., object],
    *arguments: object,
    where: int | NetLab = 1,
    timeout: float = TIME_LIMIT,
    variables: dict[str, str] | None = None,
) -> Any:
    """What ``work(*arguments)`` returns on rank 0, as JSON gives it back. ``where``: so many ranks (1:
    without mpirun), or one on each host of a virtual cluster; ``variables``: of their environment.

    Choices that a run keeps for the next one (the executor) are made anew. Raises :class:`HpcFlError` with
    the worker's own words when it fails, and in the cluster :class:`TransportTimeout` after ``timeout``
    seconds.
    """
    program = [sys.executable, "-m", __name__, work.__module__, work.__name__, json.dumps(arguments)]
    with tempfile.TemporaryDirectory() as cache:
        env = {**(variables or {}), "XDG_CACHE_HOME": cache}
        if isinstance(where, int):
            printed = run_command(program if where == 1 else mpirun_command(where, program), timeout, **env)
        else:
            done = where.run(program, timeout=timeout, capture=True, env=env)
            printed = _printed(done, f"{work.__module__} in the lab")
    [answer] = (line for line in printed.splitlines() if line.startswith(_ANSWER))
    return json.loads(answer.removeprefix(_ANSWER))


def _printed(done: subprocess.CompletedProcess[str], what: str) -> str:
    if done.returncode:
        raise HpcFlError(f"{what} failed with {done.returncode}:\n{done.stderr[-2000:]}")
    return done.stdout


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
        "rounds": 100_000,  # far more than are measured: then the choice of executor is worth measuring
        "data": {**data, "shape": shape},
        "partition": "shuffle",
        "device": "cpu",
        "training": {"epochs": 1, "batch_size": batch_size, "executor": executor, "optimizer": optimizer},
        "telemetry": {"progress": False, "tensorboard": False, "report": False},
        **more,
    }


@contextmanager
def worker(threads: int | None = None) -> Iterator[tuple[Transport, Path]]:
    """In a worker: the transport among its ranks, each with its share of the cores or so many ``threads``,
    and a folder of this rank's that is removed in the end. Every rank must call it.
    """
    transport = runtime.start()
    with runtime.guard(transport), tempfile.TemporaryDirectory() as folder:
        runtime.set_threads(transport, threads)
        yield transport, Path(folder)


def resident() -> dict[str, int]:
    """Bytes by kind: ``VmHWM`` the peak and ``VmRSS`` the present total, ``RssAnon`` of this process alone,
    ``RssFile`` and ``RssShmem`` of pages that others may share.
    """
    return _sizes("status", ("VmHWM", "VmRSS", "RssAnon", "RssFile", "RssShmem"))


def peak_share() -> int:
    """The peak of this process in bytes, pages that several processes share divided among them: so the sum
    over ranks is what they occupy together.
    """
    now = resident()
    shared = now["RssFile"] + now["RssShmem"]
    divided = sum(_sizes("smaps_rollup", ("Pss_File", "Pss_Shmem")).values())
    return now["VmHWM"] - shared + divided


def available() -> int:
    """Bytes that new processes may take without others being swapped out."""
    return _sizes("/proc/meminfo", ("MemAvailable",))["MemAvailable"]


def _sizes(file: str, names: tuple[str, ...]) -> dict[str, int]:
    """Lines such as "VmRSS:  1234 kB"."""
    lines = (line.split() for line in (Path("/proc/self") / file).read_text().splitlines())
    known = {words[0].rstrip(":"): words[1:] for words in lines if len(words) == 3}
    return {name: 1024 * int(known[name][0]) for name in names}


if __name__ == "__main__":
    module, function, given = sys.argv[1:]
    found = getattr(import_module(module), function)(*json.loads(given))
    if (launch := runtime.launched()) is None or launch.rank == 0:
        print(f"{_ANSWER}{json.dumps(found)}", flush=True)
