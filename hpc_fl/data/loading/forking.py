"""Separates a forked process from its rank, and runs a function in such a process."""

import fcntl
import gc
import multiprocessing
import os
import pickle
import random
import signal
import stat
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, cast

import torch

from hpc_fl.core.forked_children import obey_only_parent
from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.data.loading.reading import describe
from hpc_fl.errors import DataError

LIFE_CHECK_SECONDS: Final = 0.5
_DESCRIPTORS: Final = Path("/proc/self/fd")


def open_files() -> dict[int, os.stat_result]:
    """Return the status of this process's open files, pipes and sockets, by descriptor."""
    statuses = {}
    for descriptor in [int(path.name) for path in _DESCRIPTORS.glob("*")]:
        with suppress(OSError):  # The listing's own descriptor is closed by now.
            statuses[descriptor] = os.fstat(descriptor)
    return statuses


def read_positions() -> dict[int, tuple[os.stat_result, int]]:
    """Return the status and position of each file that is open only for reading, by descriptor."""
    positions = {}
    for descriptor, status in open_files().items():
        with suppress(OSError):  # Another thread may close the file.
            mode = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE
            if stat.S_ISREG(status.st_mode) and mode == os.O_RDONLY:
                positions[descriptor] = status, os.lseek(descriptor, 0, os.SEEK_CUR)
    return positions


def detach_from_rank(positions: Mapping[int, tuple[os.stat_result, int]]) -> None:
    """Undo what a forked worker must not inherit from its rank.

    A batch system sends its stop signals to every process of a job. The rank then finishes its round and
    needs its workers for that, so they obey only a SIGTERM from the rank itself.

    Forked processes share the position of an open file, and would read each other's records. The worker
    therefore opens the files again, at the ``positions`` that :func:`read_positions` found before the fork.
    """
    gc.freeze()  # Finalisers of the rank's garbage, such as communicators, must not run here.
    threading.excepthook = threading.__excepthook__
    for signum in (signal.SIGINT, signal.SIGUSR1):
        signal.signal(signum, signal.SIG_IGN)
    obey_only_parent()
    threading.Thread(target=_exit_with_rank, args=(os.getppid(),), daemon=True).start()

    for descriptor, (status, position) in positions.items():
        with suppress(OSError):  # Such a file stays shared, as in torch's DataLoader.
            if os.path.samestat(status, os.fstat(descriptor)):
                with (_DESCRIPTORS / str(descriptor)).open("rb", buffering=0) as reopened:
                    reopened.seek(position)
                    os.dup2(reopened.fileno(), descriptor, os.get_inheritable(descriptor))


def for_the_rank(error: Exception, prefix: str = "") -> DataError:
    """Return the error that a worker sends in place of a batch that it could not read or pickle."""
    if not isinstance(error, DataError):
        return DataError(
            f"{prefix}a data loader worker cannot send its batch ({describe(error)}). Let "
            "collate_fn return only tensors and plain values, free /dev/shm, or set workers=0."
        )
    if error.__cause__ is not None:
        error.add_note(f"In the worker:\n{''.join(traceback.format_exception(error.__cause__))}")
    return error


def in_fork[Result](read: Callable[[], Result]) -> Result:
    """Call ``read`` in a short-lived worker, so that nothing it opens or changes stays in this process.

    Raises:
        DataError: If ``read`` fails or the worker dies.
    """

    def work() -> None:
        detach_from_rank(positions)
        torch.set_num_threads(1)  # OpenMP's threads do not survive a fork.
        random.setstate(random_state)  # Python reseeds this generator in a forked process.
        try:
            sender.send_bytes(pickle.dumps(read()))
        except Exception as error:  # It is raised in the rank.
            sender.send(for_the_rank(error))

    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    worker = context.Process(target=work, daemon=True)
    with GLOBAL_GENERATORS, sender:  # The worker would wait for ever if another thread held the lock.
        positions = read_positions()
        random_state = random.getstate()
        worker.start()

    try:
        # Poll again after a death, because the worker may have sent its result just before it exited.
        while not receiver.poll(LIFE_CHECK_SECONDS):
            if not worker.is_alive() and not receiver.poll():
                raise EOFError
        result = receiver.recv()
    except EOFError, OSError:
        raise DataError(
            "a data loader worker died while it read the first samples. It may have run out of memory, or a "
            "decoder may have crashed; workers=0 shows which."
        ) from None
    finally:
        receiver.close()
        worker.kill()
        worker.join()
    if isinstance(result, DataError):
        raise result
    return cast(Result, result)


def _exit_with_rank(rank_pid: int) -> None:
    """End this worker when its rank is gone. It would keep the rank's sockets and locks open."""
    while os.getppid() == rank_pid:
        time.sleep(LIFE_CHECK_SECONDS)
    os._exit(0)
