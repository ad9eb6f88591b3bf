"""The process that answers a worker's pings. It runs as a script, and imports no hpc_fl.

A thread could not answer while the worker is in a long call that holds the interpreter lock. This process
answers unless the worker is stopped, and ends with the worker. Its arguments are the descriptor of the UDP
socket and the worker's process id.
"""

import os
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

_PATIENCE_SECONDS: Final = 0.1
_STOPPED: Final = (b"T", b"t")
"""The states in /proc of a process that a signal or a debugger has stopped."""


def main(descriptor: int, worker: int) -> None:
    """Send each datagram back while ``worker`` is this process's parent."""
    # The signals that ask a worker to finish may reach all its processes.
    for signum in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(signum, signal.SIG_IGN)
    status = Path(f"/proc/{worker}/stat")
    with socket.socket(fileno=descriptor) as udp:
        udp.settimeout(_PATIENCE_SECONDS)
        while os.getppid() == worker:
            with suppress(OSError):
                data, sender = udp.recvfrom(1)
                # The state is the first field after the command's name, which is in parentheses.
                if data == b"?" and status.read_bytes().rpartition(b") ")[2][:1] not in _STOPPED:
                    udp.sendto(b"!", sender)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
