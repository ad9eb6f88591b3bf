"""Run ranks as threads of this process, connected by the torch transport or by gloo groups on loopback."""

import threading
import time
from datetime import timedelta

import torch
import torch.distributed as dist

from hpc_fl.comm.torch.transport import connect


def in_threads(size, fn, seconds=60.0):
    """Return `fn(rank)` of every rank. Raise the first exception, or fail if a rank is still running."""
    results = {}
    failures = []

    def run(rank):
        try:
            results[rank] = fn(rank)
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=run, args=(rank,), daemon=True) for rank in range(size)]
    deadline = time.monotonic() + seconds
    for thread in threads:
        thread.start()
    while (running := [thread for thread in threads if thread.is_alive()]) and time.monotonic() < deadline:
        running[0].join(0.1)
        if failures:  # The other ranks may wait for the failed one for ever.
            deadline = min(deadline, time.monotonic() + 2)
    if failures:
        raise failures[0]
    assert not running, f"{len(running)} of {size} ranks are still running after {seconds} s"
    return [results[rank] for rank in range(size)]


def run_gloo_ranks(size, fn, timeout=60.0, hosts=None, **options):
    """Return `fn(transport)` of every rank, like `run_ranks`. Each transport is closed afterwards."""
    store = dist.HashStore()

    def run(rank):
        transport = connect(store, rank, size, timeout, host=hosts and hosts[rank], **options)
        try:
            return fn(transport)
        finally:
            transport._mesh.close()  # The other ranks must not wait for a failed rank's duplicates.
            transport.close()

    return in_threads(size, run, timeout + 30)


def gloo_group(store, rank, size):
    """Return a ProcessGroup with a gloo backend on loopback. It is not registered with torch.distributed."""
    options = dist.ProcessGroupGloo._Options()
    options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
    options._timeout = timedelta(seconds=60)
    group = dist.ProcessGroup(store, rank, size)
    gloo = dist.ProcessGroup.BackendType.GLOO
    group._set_default_backend(gloo)
    group._register_backend(torch.device("cpu"), gloo, dist.ProcessGroupGloo(store, rank, size, options))
    return group


def run_process_groups(size, fn, seconds=60.0):
    """Return `fn(group)` of every rank, where `group` is a ProcessGroup that DDP and hpc_fl accept."""
    store = dist.HashStore()
    groups = in_threads(size, lambda rank: gloo_group(store, rank, size), seconds)
    return in_threads(size, lambda rank: fn(groups[rank]), seconds)
