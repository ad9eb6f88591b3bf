"""Run the tests' Python programs in forks of one process that has already imported torch and hpc_fl.

These imports take several seconds in every rank, which is more than most tests train. Under the fixture
`forked`, mpirun, torchrun and Slurm still start a real process for each rank, but that process is only a
client (startup/fork_client.py). A fork of this server takes over its arguments, environment, descriptors and
namespaces. The client forwards signals, and exits as the fork does.

A fork differs from a fresh process in these ways, so tests that depend on them must not use the fixture:
it has the server's modules, hash seed and resource limits; /proc shows the server as its ancestor; and a
SIGSTOP to the client does not stop it. Except in a full run, its exit leaves the server's libraries intact.
"""

import atexit
import ctypes
import fcntl
import gc
import io
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import weakref
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from types import ModuleType

VARIABLE = "HPC_FL_FORK_SERVER"
"""The environment variable with the server's address, which startup/sitecustomize.py reads."""
PRELOADED = (
    "torch", "torch._dynamo", "torch.distributed.run", "sklearn.datasets", "sklearn.model_selection",
    "dp_accounting", "hpc_fl.cli.app", "hpc_fl.engine.session.entry", "hpc_fl.ddp", "hpc_fl.horovod",
    "torch.distributed.fsdp", "torch.distributed.checkpoint", "matplotlib.figure",
    "transformers.models.llama.modeling_llama", "peft",
)  # fmt: skip
_MOST_DESCRIPTORS = 200
_SPARE_DESCRIPTORS = 500
"""Received descriptors wait from this number on, so that none is overwritten before it gets its place."""


@contextmanager
def serving():
    """Start a server, and yield its address once it has imported the modules."""
    with tempfile.TemporaryDirectory(prefix="forks-") as folder, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{folder}/socket")
        listener.listen(128)
        # Thread pools do not survive a fork, so the server must not start any.
        variables = os.environ | {VARIABLE: "", "OMP_NUM_THREADS": "1"}
        variables |= {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}  # read during the import
        command = [sys.executable, __file__, str(listener.fileno())]
        shared = [listener.fileno()]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, env=variables, pass_fds=shared, process_group=0, **pipes) as server:
            listener.close()
            try:
                server.stdout.readline()  # The imports must not count as the cost of the first test.
                yield f"{folder}/socket"
            finally:
                server.kill()


def _preload():
    """Import the modules, and spare each fork the second that their teardown takes.

    The job's exit handlers still run, and Python still finalises hpc_fl and all that the job has imported.
    """
    libraries = []
    atexit.register(_leak_modules, libraries)  # registered first, so that it runs last
    sys.modules["triton"] = None  # Only GPUs need it, and it would report its frozen objects as leaks.
    for name in PRELOADED:
        import_module(name)
    gc.freeze()
    if os.environ.get("HPC_FL_FULL_GRIDS") == "1":
        return
    finalised = {*sys.stdlib_module_names, "hpc_fl", "__main__"}
    libraries += [name for name in sys.modules if name.partition(".")[0] not in finalised]
    for finaliser in list(weakref.finalize._registry):  # torch's would deregister each of its operators.
        finaliser.atexit = False
    # C's exit handlers run in reverse order, so this one skips only the destructors of what is loaded now.
    libc = ctypes.CDLL(None)
    libc.on_exit(libc._exit, None)


def _leak_modules(names):
    """Take modules out of `sys.modules`, and leak a reference so that Python never finalises them."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object([sys.modules.pop(name, None) for name in names]))


def _reap_forks(*_):
    """Wait for the forks that have ended. Their CPU time then counts as the server's, for costs.py."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _accept_in_a_fork(listener):
    """Serve until standard input closes. Return only in a fork, with the connection to its client."""
    signal.signal(signal.SIGCHLD, _reap_forks)
    print("ready", flush=True)
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        connection, _ = listener.accept()
        if not os.fork():
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            listener.close()
            return connection
        connection.close()
    os._exit(0)


def _fork_for(connection):
    """Return the client's job in a fork within its namespaces. The parent reports the fork's exit code."""
    from fork_client import NAMESPACES

    _, received, _, _ = socket.recv_fds(connection, 1, _MOST_DESCRIPTORS)
    with connection.makefile() as lines:
        if not (line := lines.readline()).endswith("\n"):  # The client was killed while it waited.
            os._exit(0)
    job = json.loads(line)
    lifeline, *others = (
        fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, _SPARE_DESCRIPTORS) for descriptor in received
    )
    for descriptor in received:
        os.close(descriptor)
    # The client has sent its lifeline, then its namespaces, and then the descriptors that it inherited.
    _enter(dict(zip(NAMESPACES, others, strict=False)))
    if fork := os.fork():
        for descriptor in (lifeline, *others):
            os.close(descriptor)
        code = os.waitstatus_to_exitcode(os.waitpid(fork, 0)[1])
        with suppress(OSError):
            connection.sendall(b"%d\n" % code)
        os._exit(0)
    _die_with(lifeline)
    if job["ignores_usr1"]:
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    connection.sendall(b"%d\n" % os.getpid())
    connection.close()
    for source, target in zip(others[len(NAMESPACES) :], job["descriptors"], strict=True):
        os.dup2(source, target)
    for descriptor in others:
        os.close(descriptor)
    return job


def _enter(namespaces):
    """Enter those of the namespaces, given as descriptors by kind, that differ from this process's."""
    differing = [
        descriptor
        for kind, descriptor in namespaces.items()
        if os.fstat(descriptor).st_ino != Path(f"/proc/self/ns/{kind}").stat().st_ino
    ]
    for descriptor in differing:
        if ctypes.CDLL(None, use_errno=True).setns(descriptor, 0):
            raise OSError(ctypes.get_errno(), "setns failed")


def _die_with(lifeline):
    """Have the kernel kill this process's new group when the pipe's other end closes."""
    os.setpgid(0, 0)
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
    if select.select([lifeline], [], [], 0)[0]:
        os._exit(0)


def _become(job):
    """Give this process the state that a fresh Python would have had in the client's place."""
    import numpy as np
    import torch

    os.chdir(job["folder"])
    os.environ.clear()
    os.environ.update(job["variables"])
    sys.path[:] = job["path"]
    sys.orig_argv = job["arguments"]
    tempfile.tempdir = None
    unbuffered = bool(os.environ.get("PYTHONUNBUFFERED"))
    sys.stdin = sys.__stdin__ = os.fdopen(0, closefd=False)
    sys.stdout = sys.__stdout__ = _text_stream(1, unbuffered, line_buffering=os.isatty(1))
    sys.stderr = sys.__stderr__ = _text_stream(2, unbuffered, line_buffering=True, errors="backslashreplace")
    torch.default_generator.seed()
    np.random.seed()  # noqa: NPY002
    # Setting the number creates a pool. If the job forks again, torch's new threads race to replace it.
    if (threads := int(os.environ.get("OMP_NUM_THREADS") or len(os.sched_getaffinity(0)))) > 1:
        torch.set_num_threads(threads)
    _adopt_parent_of(job["client"])
    # The job may have a sitecustomize of its own. The mark tells ours not to hand the job over again.
    del sys.modules["sitecustomize"]
    sys._is_fork = True
    import_module("sitecustomize")


def _text_stream(descriptor, unbuffered, **options):
    binary = os.fdopen(descriptor, "wb", buffering=0 if unbuffered else -1, closefd=False)
    return io.TextIOWrapper(binary, write_through=unbuffered, **options)


def _adopt_parent_of(client):
    """Let `os.getppid` name the client's parent, because ranks watch their launcher through it."""
    fork_pid = os.getpid()
    getppid = os.getppid

    def parent():
        if os.getpid() != fork_pid:
            return getppid()
        # The file reads "pid (command) state parent ...", and the command may contain anything.
        after_command = Path(f"/proc/{client}/stat").read_text().rpartition(")")[2]
        return int(after_command.split()[1])

    os.getppid = parent


def _run(arguments):
    """Run ``[-P] -m MODULE ...``, ``-c PROGRAM ...`` or ``SCRIPT ...`` as Python does."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    if arguments[0] == "-P":
        arguments = arguments[1:]
    elif arguments[0] == "-m":
        sys.path.insert(0, str(Path.cwd()))
    if arguments[0] == "-m":
        sys.argv = ["-m", *arguments[2:]]
        runpy._run_module_as_main(arguments[1])
    elif arguments[0] == "-c":
        sys.path.insert(0, "")
        sys.argv = ["-c", *arguments[2:]]
        exec(arguments[1], vars(main))
    else:
        script = Path(arguments[0]).absolute()
        sys.path.insert(0, str(script.resolve().parent))
        sys.argv = arguments
        main.__file__ = str(script)
        exec(compile(script.read_bytes(), script, "exec"), vars(main))


if __name__ == "__main__":
    _server = sys.modules["__main__"]  # keeps these functions alive once the job has its own __main__
    _preload()
    _job = _fork_for(_accept_in_a_fork(socket.socket(fileno=int(sys.argv[1]))))
    _become(_job)
    _run(_job["arguments"][1:])
