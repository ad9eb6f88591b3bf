"""Run torchrun with its store on a free loopback port. The arguments are torchrun's.

torchrun's store listens on every address, and no option changes that. With the static rendezvous it is a
multi-tenant TCPStore, which shares the server that its process already has on that port. This script opens
that server first, on a loopback socket.
"""

import socket
import sys

from torch.distributed import TCPStore, run

LOOPBACK = "127.0.0.1"

if __name__ == "__main__":
    listener = socket.create_server((LOOPBACK, 0))
    port = listener.getsockname()[1]
    server = TCPStore(
        LOOPBACK, port, is_master=True, wait_for_workers=False, multi_tenant=True,
        master_listen_fd=listener.detach(),
    )  # fmt: skip
    run.main([f"--master-addr={LOOPBACK}", f"--master-port={port}", *sys.argv[1:]])
