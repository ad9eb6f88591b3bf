"""The choice of the IPv4 addresses on which ranks listen. Only the standard library is imported."""

import fcntl
import os
import socket
import struct
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from hpc_fl.errors import ConfigError, listed

LOOPBACK: Final = "127.0.0.1"
_GET_INTERFACE_ADDRESS: Final = 0x8915
"""The ioctl SIOCGIFADDR."""
_ANY_PORT: Final = 9
_LISTENING: Final = "0A"
"""The state of a listening socket in /proc/net/tcp."""


def host_id() -> str:
    """Return an id that is equal for the processes that share a loopback interface.

    Host names do not tell: containers on one machine may share a name, and cloned machines too.
    """
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {Path('/proc/self/ns/net').readlink()}"
    except OSError:
        return socket.gethostname()


def interfaces() -> dict[str, str]:
    """Return the address of each network interface that has one, by name."""
    found = {}
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):
                answer = fcntl.ioctl(probe, _GET_INTERFACE_ADDRESS, struct.pack("256s", name.encode()))
                found[name] = socket.inet_ntoa(answer[20:24])
    return found


def chosen_address(interface: str | None) -> str | None:
    """Return the address of `interface`, or else of GLOO_SOCKET_IFNAME's first. None if neither is given.

    Raises:
        ConfigError: If this host has no such interface with an address.
    """
    name = interface or os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
    if not name:
        return None
    if name not in (known := interfaces()):
        raise ConfigError(
            f"{'comm.interface' if interface else 'GLOO_SOCKET_IFNAME'}: got {name!r}, but "
            f"{socket.gethostname()} has no such interface with an IPv4 address. Use one of {listed(known)}."
        )
    return known[name]


def suggest_to_nccl(address: str) -> None:
    """Make NCCL use the interface that has `address`, unless the user has chosen one."""
    os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={interface_of(address)}")


def interface_of(address: str) -> str:
    """Return the name of the interface that has `address`, or else loopback's."""
    return next((name for name, found in interfaces().items() if found == address), "lo")


def resolve(host: str) -> str:
    """Return the address of a host. Raises ConfigError if it has none."""
    try:
        return socket.gethostbyname(host)
    except OSError as error:
        raise ConfigError(
            f"cannot resolve the host {host!r} ({error.strerror}). Set MASTER_ADDR to the IPv4 address of "
            "the host of rank 0."
        ) from error


def is_loopback(address: str) -> bool:
    """Return whether only this host can reach an address."""
    return ip_address(address).is_loopback


def address_towards(peer: str) -> str | None:
    """Return this host's address on the route to the address `peer`, or None. Nothing is sent."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe, suppress(OSError):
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
    return next((address for address in candidates if not is_loopback(address)), LOOPBACK)


def _default_route_interfaces() -> list[str]:
    with suppress(OSError):
        routes = [line.split() for line in Path("/proc/net/route").read_text().splitlines()]
        return [name for name, destination, *_ in routes if destination == "00000000"]
    return []


def listening_sockets() -> list[tuple[str, int]]:
    """Return the address and port of every TCP socket on which this process listens."""
    own = set()
    for link in Path("/proc/self/fd").glob("*"):
        with suppress(OSError):  # closed meanwhile
            own.add(str(link.readlink()))
    found = []
    for table in Path("/proc/self/net").glob("tcp*"):
        for row in (line.split() for line in table.read_text().splitlines()[1:]):
            if row[3] == _LISTENING and f"socket:[{row[9]}]" in own:
                address, port = row[1].split(":")
                words = [int(address[start : start + 8], 16) for start in range(0, len(address), 8)]
                found.append((str(ip_address(struct.pack(f"={len(words)}I", *words))), int(port, 16)))
    return found
