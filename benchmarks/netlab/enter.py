"""Moves a running process onto a host of a lab, so that a forked child need not import anything again."""

import ctypes
import os
import socket
from pathlib import Path
from typing import Final

from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.errors import HpcFlError

_MNT_DETACH: Final = 2
_MS_BIND: Final = 1 << 12
_MS_REC: Final = 1 << 14
_MS_SLAVE: Final = 1 << 19


def enter_host(lab: NetLab, host: int) -> None:
    """Give this process the network, the name and the mounts that :meth:`NetLab.execute` gives a command.

    Args:
        lab: A lab that is up.
        host: The host's number, from 1.

    Raises:
        ConfigError: If the lab is down or has no such host.
        HpcFlError: If a system call fails. The process must have a single thread, as it has after a fork.
    """
    name = lab.host_name(host)
    with Path("/run/netns", netns.namespace(name)).open() as space:
        _call("setns", space.fileno(), os.CLONE_NEWNET)
    _call("unshare", os.CLONE_NEWNS | os.CLONE_NEWUTS)
    socket.sethostname(name)
    _mount("none", "/", flags=_MS_REC | _MS_SLAVE)  # The mounts below must not reach the parent.
    _call("umount2", b"/sys", _MNT_DETACH)  # It lists the interfaces of the network that mounted it.
    _mount("sysfs", "/sys", kind="sysfs")
    _mount("tmpfs", "/dev/shm", kind="tmpfs")
    _mount(str(lab.folder / "hosts"), "/etc/hosts", flags=_MS_BIND)


def _mount(source: str, target: str, *, kind: str = "", flags: int = 0) -> None:
    _call("mount", source.encode(), target.encode(), kind.encode(), ctypes.c_ulong(flags), None)


def _call(function: str, *arguments: object) -> None:
    """Call a function of the C library."""
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments):
        raise HpcFlError(f"netlab: {function}{arguments} failed: {os.strerror(ctypes.get_errno())}")
