"""The choice of the addresses on which ranks listen.

Of ``GLOO_SOCKET_IFNAME``, the first name counts. ``NCCL_SOCKET_IFNAME`` holds prefixes (``ib,eth``), whole
names (``=eth1``) or exclusions (``^lo,docker``). Its first match counts, within ``NCCL_SOCKET_FAMILY``, and a
host without a match warns and ignores the variable. An interface or a name with both kinds of address uses
IPv4.
"""

import logging
import os
import socket
import struct
from contextlib import suppress
from functools import cache
from ipaddress import ip_address
from math import inf
from pathlib import Path
from typing import Final

import psutil

from hpc_fl.errors import ConfigError, listed

LOOPBACK: Final = "127.0.0.1"
_ANY_PORT: Final = 9
_LISTENING: Final = "0A"
"""The state of a listening socket in /proc/net/tcp."""

_warn_once: Final = cache(logging.getLogger("hpc_fl").warning)


def host_id() -> str:
    """Return an id that is equal for the processes that share a loopback interface.

    Host names do not tell: containers on one machine may share a name, and cloned machines too.
    """
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {Path('/proc/self/ns/net').readlink()}"
    except OSError:
        return socket.gethostname()


def own_addresses() -> list[tuple[str, str]]:
    """Return the interface and the address for each address of this host, in the order of gloo and NCCL.

    IPv4 comes first. Link-local IPv6 addresses are excluded, because each host writes them differently.
    """
    down = {name for name, stats in psutil.net_if_stats().items() if "up" not in stats.flags.split(",")}
    indices = {name: index for index, name in socket.if_nameindex()}
    by_interface = psutil.net_if_addrs()
    # An alias such as eth0:1 has the state and the index of its interface. Other labels come last.
    names = [name for name in by_interface if name.partition(":")[0] not in down]
    names.sort(key=lambda name: indices.get(name.partition(":")[0], inf))
    addresses = []
    for family in (socket.AF_INET, socket.AF_INET6):
        for name in names:
            for entry in by_interface[name]:
                if entry.family != family:
                    continue
                if family == socket.AF_INET or not ip_address(entry.address).is_link_local:
                    addresses.append((name, entry.address))
    return addresses


def interfaces() -> dict[str, str]:
    """Return the first address of each network interface that has one, by name."""
    first_addresses: dict[str, str] = {}
    for name, address in own_addresses():
        first_addresses.setdefault(name, address)
    return first_addresses


def loopback() -> str:
    """Return the loopback address, which is IPv6's only on a host without IPv4's."""
    return next((address for _, address in own_addresses() if is_loopback(address)), LOOPBACK)


def chosen_address(interface: str | None) -> str | None:
    """Return the address of the interface that the user has chosen, or None if there is no choice.

    The choice is `interface`, else the first name in GLOO_SOCKET_IFNAME, else NCCL_SOCKET_IFNAME's match.

    Raises:
        ConfigError: If this host has no interface of that name with an address.
    """
    name = interface or os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
    if not name:
        return _chosen_for_nccl()
    if name not in (known := interfaces()):
        raise ConfigError(
            f"{chooser(interface)}: got {name!r}, but {socket.gethostname()} has no such interface with an "
            f"address. Use one of {listed(known)}."
        )
    return known[name]


def chooser(interface: str | None) -> str:
    """Return the name of the setting that :func:`chosen_address` follows."""
    if interface:
        return "comm.interface"
    return "GLOO_SOCKET_IFNAME" if os.environ.get("GLOO_SOCKET_IFNAME") else "NCCL_SOCKET_IFNAME"


def _chosen_for_nccl() -> str | None:
    """Return the first address that NCCL_SOCKET_IFNAME and NCCL_SOCKET_FAMILY allow, loopback last.

    The value is a list of prefixes. A leading ``^`` excludes them, and ``=`` after it makes them whole names.
    """
    if not (value := os.environ.get("NCCL_SOCKET_IFNAME")):
        return None
    excludes = value.startswith("^")
    exact = value.removeprefix("^").startswith("=")
    # NCCL reads a port after a colon, and ignores it for sockets.
    entries = [entry.partition(":")[0] for entry in value.removeprefix("^").removeprefix("=").split(",")]
    names = tuple(filter(None, entries))
    family = os.environ.get("NCCL_SOCKET_FAMILY")

    allowed: list[str] = []
    for name, address in own_addresses():
        is_listed = name in names if exact else name.startswith(names)
        is_selected = not is_listed if excludes else is_listed
        if is_selected and (family not in ("AF_INET", "AF_INET6") or family == family_of(address).name):
            allowed.append(address)
    if not allowed:  # Clusters set the variable for all hosts, also those without the GPUs' network.
        _warn_once(
            f"NCCL_SOCKET_IFNAME={value} matches no interface of {socket.gethostname()}, so hpc_fl uses the "
            f"route to the other hosts. To choose, set GLOO_SOCKET_IFNAME to one of {listed(interfaces())}."
        )
    return min(allowed, key=is_loopback, default=None)


def suggest_to_nccl(address: str) -> None:
    """Make NCCL use the interface that has `address`, unless the user has chosen one."""
    os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={interface_of(address)}")


def interface_of(address: str) -> str:
    """Return the name of the interface that has `address`, or else loopback's."""
    return next((name for name, candidate in own_addresses() if candidate == address), "lo")


def resolve_all(host: str) -> list[str]:
    """Return the addresses of a host, which may be in brackets. Those with a route, and IPv4, come first.

    Raises:
        ConfigError: If the host has no address.
    """
    try:
        records = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise ConfigError(
            f"cannot resolve the host {host!r} ({getattr(error, 'strerror', error)}). Set MASTER_ADDR to the "
            "address of the host of rank 0."
        ) from error
    unique = dict.fromkeys(str(socket_address[0]) for *_, socket_address in records)
    return sorted(unique, key=lambda address: (address_towards(address) is None, family_of(address)))


def resolve(host: str) -> str:
    """Return the best address of a host. Raises ConfigError if it has none."""
    return resolve_all(host)[0]


def family_of(address: str) -> socket.AddressFamily:
    """Return the family of the sockets for an IPv4 or IPv6 address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def listen(address: str, port: int = 0) -> socket.socket:
    """Return a TCP socket that listens on `address` alone, by default on a free port."""
    return socket.create_server((address, port), family=family_of(address), backlog=socket.SOMAXCONN)


def is_loopback(address: str) -> bool:
    """Return whether only this host can reach an address."""
    return ip_address(address).is_loopback


def address_towards(peer: str) -> str | None:
    """Return this host's address on the route to the address `peer`, or None. Nothing is sent."""
    with suppress(OSError), socket.socket(family_of(peer), socket.SOCK_DGRAM) as probe:
        probe.connect((peer, _ANY_PORT))
        return str(probe.getsockname()[0])
    return None


def outward_address(peer: str | None = None) -> str:
    """Return an address of this host that other hosts can probably reach, or loopback if it has none.

    The candidates are the address on the route to the host `peer`, that of this host's name, and those of the
    interfaces, beginning with the default route's. Many systems resolve their own name to loopback.
    """
    for host in filter(None, (peer, socket.gethostname())):
        with suppress(ConfigError):
            if (address := address_towards(resolve(host))) and not is_loopback(address):
                return address
    known = interfaces()
    candidates = [known[name] for name in (*_default_route_interfaces(), *known) if name in known]
    return next((address for address in candidates if not is_loopback(address)), loopback())


def _default_route_interfaces() -> list[str]:
    """Return the interfaces that have a default route: to 0.0.0.0 in IPv4, or with an empty IPv6 prefix."""
    names = []
    with suppress(OSError):
        routes = [line.split() for line in Path("/proc/net/route").read_text().splitlines()]
        names += [name for name, destination, *_ in routes if destination == "00000000"]
        routes = [line.split() for line in Path("/proc/net/ipv6_route").read_text().splitlines()]
        names += [name for _, prefix_length, *_, name in routes if prefix_length == "00"]
    return names


def listening_sockets() -> list[tuple[str, int]]:
    """Return the address and port of every TCP socket on which this process listens."""
    open_files = set()
    for link in Path("/proc/self/fd").glob("*"):
        with suppress(OSError):  # closed meanwhile
            open_files.add(str(link.readlink()))

    # Column 1 of a table is the local address and port in hexadecimal, 3 is the state, and 9 the inode.
    listening = []
    for table in Path("/proc/self/net").glob("tcp*"):
        for row in (line.split() for line in table.read_text().splitlines()[1:]):
            if row[3] == _LISTENING and f"socket:[{row[9]}]" in open_files:
                address, port = row[1].split(":")
                # The kernel prints an address as 32-bit words in this machine's byte order.
                words = [int(address[start : start + 8], 16) for start in range(0, len(address), 8)]
                packed_address = struct.pack(f"={len(words)}I", *words)
                listening.append((str(ip_address(packed_address)), int(port, 16)))
    return listening
