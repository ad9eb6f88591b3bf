"""The parent process of one worker, on the worker's host. It runs as a script, and imports no hpc_fl.

The first line of standard input is a JSON object with the worker's ``command``, ``folder``, ``variables``,
``name`` and output ``label``, so the run's secret never appears on a command line. Each further line is the
number of a signal for the worker. The exit code is the worker's, or 128 + N if signal N killed it.

The worker outlives the launcher and the connection to it: output that cannot be delivered is discarded.
"""

import ctypes
import json
import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import IO, Final

PR_SET_PDEATHSIG: Final = 1
"""The Linux prctl option with which a process gets a signal when its parent dies."""
_CANNOT_START: Final = 127
"""The exit code of a shell for a command that it cannot find."""
_CHUNK: Final = 1 << 16
_POLL_SECONDS: Final = 0.05


def main() -> int:
    """Start the worker that standard input describes, and return its exit code."""
    # Unbuffered, because Python cannot exit while a thread waits inside a buffered read.
    orders = os.fdopen(0, "rb", buffering=0)
    if not (line := orders.readline()):
        return _CANNOT_START
    job = json.loads(line)

    libc = ctypes.CDLL(None)
    ordered_signals = set[int]()
    # The worker notes in this in-memory file what it is doing, so that a report of its death can say so.
    activity = libc.memfd_create(b"activity", 0)  # conda-forge's Python has no os.memfd_create.
    job["variables"][job["activity_variable"]] = f"/proc/{os.getpid()}/fd/{activity}"
    try:
        worker = subprocess.Popen(
            job["command"], cwd=job["folder"], env=os.environ | job["variables"], process_group=0,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
            preexec_fn=partial(libc.prctl, PR_SET_PDEATHSIG, signal.SIGKILL),  # noqa: PLW1509
        )  # fmt: skip
    except OSError as error:
        problem = f"cannot start {job['command'][0]} in {job['folder']} on {os.uname().nodename}"
        _write(2, f"hpc-fl: {problem}: {error}. Every host needs both, at these paths.\n".encode())
        return _CANNOT_START

    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # The worker must outlive a lost ssh connection.
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):
        signal.signal(signum, lambda number, _: worker.send_signal(number))
    ended = threading.Event()
    relays = [
        threading.Thread(target=_relay, args=(_chunks(pipe, ended), target, job["label"].encode()))
        for target, pipe in ((1, worker.stdout), (2, worker.stderr))
        if pipe is not None
    ]
    order_reader = threading.Thread(target=_obey, args=(orders, worker.pid, ordered_signals), daemon=True)
    for thread in (*relays, order_reader):
        thread.start()

    code = worker.wait()
    _signal_group(worker.pid, signal.SIGKILL)  # its own children, such as data loaders
    ended.set()
    for thread in relays:
        thread.join()
    if code < 0 and -code not in ordered_signals:  # Popen reports a death by signal N as -N.
        clause = os.pread(activity, _CHUNK, 0).partition(b"\n")[0].decode(errors="replace")
        _write(2, f"{job['name']} {describe_kill(-code, clause)}\n".encode())
    return code if code >= 0 else 128 - code


def describe_kill(signum: int, activity: str) -> str:
    """Return "was killed by" with the signal and the process's note (:mod:`hpc_fl.core.activity`)."""
    name = next((f" ({member.name})" for member in signal.Signals if member == signum), "")
    hint = ". The kernel does that when memory runs out." if signum == signal.SIGKILL else ""
    return f"was killed by signal {signum}{name} {activity}".rstrip() + hint


def _obey(orders: Iterable[bytes], group: int, ordered: set[int]) -> None:
    """Send and note each requested signal. When the launcher is gone, wake a stopped worker to exit."""
    with suppress(OSError):
        for line in orders:
            ordered.add(int(line))
            _signal_group(group, int(line))
    _signal_group(group, signal.SIGCONT)


def _signal_group(group: int, signum: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(group, signum)


def _chunks(pipe: IO[bytes], ended: threading.Event) -> Iterator[bytes]:
    """Yield a pipe's data until it is closed, or is empty after the worker has ended."""
    while True:
        had_ended = ended.is_set()  # Read before the poll, so that the worker's last output is not missed.
        if select.select([pipe], [], [], _POLL_SECONDS)[0]:
            if not (chunk := os.read(pipe.fileno(), _CHUNK)):
                return
            yield chunk
        elif had_ended:
            return


def _relay(chunks: Iterable[bytes], target: int, label: bytes) -> None:
    """Copy output to a descriptor. With a label, copy whole lines and prefix each."""
    pending = b""
    for chunk in chunks:
        if not label:
            _write(target, chunk)
            continue
        lines = (pending + chunk).splitlines(keepends=True)
        pending = b"" if lines[-1].endswith((b"\n", b"\r")) else lines.pop()
        _write(target, b"".join(label + line for line in lines))
    if pending:
        _write(target, label + pending + b"\n")


def _write(target: int, data: bytes) -> None:
    with suppress(OSError):  # Nobody reads any more.
        while data:
            try:
                data = data[os.write(target, data) :]
            except BlockingIOError:  # An ssh that shares the descriptor has made it non-blocking.
                select.select([], [target], [])


if __name__ == "__main__":
    sys.exit(main())
