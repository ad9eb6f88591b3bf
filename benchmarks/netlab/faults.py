"""Network and disk faults for a lab: cut links, partitions and a disk that can be filled."""

import errno
import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from itertools import combinations, product
from pathlib import Path
from typing import Final

from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.errors import ConfigError

_NOBODY: Final = "02:00:00:00:00:00"
"""A locally administered Ethernet address that no host has."""
_FILLER: Final = "filler"


class Links:
    """Cuts and heals the connections between the hosts of a lab, which are numbered from 1.

    A cut drops packets silently in both directions, like a failed switch: no sender gets an error, and TCP
    connections continue after :meth:`heal`. Each side sends to an Ethernet address that no host has.

    Args:
        lab: A lab that is up.

    Example:
        ```python
        links = Links(lab)
        links.partition([1, 2], [3, 4])
        links.heal()
        ```
    """

    def __init__(self, lab: NetLab) -> None:
        self._layout = lab.layout
        self._unreachable: dict[int, set[int]] = {host: set() for host in range(1, lab.layout.hosts + 1)}

    def partition(self, *sides: Collection[int]) -> None:
        """Cut all connections between hosts of different sides. A host on no side still reaches every host.

        Raises:
            ConfigError: If a host does not exist, or is named twice.
        """
        named = [host for side in sides for host in side]
        if len(set(named)) < len(named) or not self._unreachable.keys() >= set(named):
            raise ConfigError(
                f"hosts: got {named}, expected different numbers from 1 to {self._layout.hosts}"
            )
        for side, other_side in combinations(sides, 2):
            for host, peer in product(side, other_side):
                self._unreachable[host].add(peer)
                self._unreachable[peer].add(host)
        for host in named:
            self._change(host, "replace", f"lladdr {_NOBODY} nud permanent")

    def cut(self, one: int, other: int) -> None:
        """Cut the connection between two hosts."""
        self.partition([one], [other])

    def isolate(self, host: int) -> None:
        """Cut a host off from all others."""
        self.partition([host], self._unreachable.keys() - {host})

    def heal(self) -> None:
        """Restore all connections."""
        for host, peers in self._unreachable.items():
            self._change(host, "del")
            peers.clear()

    def _change(self, host: int, verb: str, options: str = "") -> None:
        """Apply an ``ip neighbour`` command to a host's entries for its unreachable peers."""
        if addresses := [self._layout.address(peer) for peer in self._unreachable[host]]:
            space = netns.namespace(self._layout.host_names[host - 1])
            lines = (f"neighbour {verb} {address} dev {netns.INTERFACE} {options}" for address in addresses)
            netns.call(["ip", "-n", space, "-batch", "-"], *lines)


class SmallDisk:
    """A file system in memory that can be filled. Create it with :func:`small_disk`.

    Attributes:
        path: The mount point.
    """

    def __init__(self, path: Path) -> None:
        self.path = path

    def fill(self) -> None:
        """Take all free space. Call this again to take the space that was freed meanwhile."""
        with (self.path / _FILLER).open("ab", buffering=0) as file:
            try:
                while True:
                    file.write(bytes(1 << 20))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise

    def free(self) -> None:
        """Return the space that :meth:`fill` took."""
        (self.path / _FILLER).unlink()


@contextmanager
def small_disk(path: Path, size: int) -> Iterator[SmallDisk]:
    """Mount a tmpfs of ``size`` bytes on a new folder. Processes that start afterwards see it on all hosts.

    Raises:
        HpcFlError: If the file system cannot be mounted.
    """
    path.mkdir()
    netns.call(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", os.fspath(path)])
    try:
        yield SmallDisk(path)
    finally:
        netns.call(["umount", "--lazy", os.fspath(path)])
