"""A site's TCP connection to the lead: direct, or through the HTTP proxy that the environment names.

The proxy only opens a tunnel (CONNECT, RFC 9110). TLS runs inside it, between the site and the lead.
"""

from __future__ import annotations

import ipaddress
import os
import re
import socket
from base64 import b64encode
from contextlib import closing, suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import Final
from urllib.parse import unquote_to_bytes, urlsplit

from hpc_fl.errors import ConfigError

_HOST: Final = re.compile(r"[A-Za-z0-9_.:%-]+")
_URL: Final = re.compile(r"(?:([A-Za-z][A-Za-z0-9+.-]*)://)?(?:(.*)@)?([^@]*)", re.DOTALL)
_EXPECTED: Final = "expected http://HOST:PORT or http://USER:PASSWORD@HOST:PORT"


@dataclass(frozen=True)
class Proxy:
    """An HTTP proxy, and the environment variable that names it. Its text never shows the credentials."""

    variable: str
    host: str
    port: int
    credentials: bytes | None = field(repr=False)

    def __str__(self) -> str:
        return f"the proxy {host_and_port(self.host, self.port)} ({self.variable})"


def host_and_port(host: str, port: int) -> str:
    """Format an address, with an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def proxy_for(host: str, port: int) -> Proxy | None:
    """Return the proxy through which to reach this address, or None for a direct connection.

    A loopback address goes only through a proxy that is itself on loopback, since no other could reach it.

    Raises:
        ConfigError: If the proxy's URL is needed and is invalid or has an unsupported scheme.
    """
    variable, url = _variable("https_proxy")
    _, exceptions = _variable("no_proxy")
    if not url or any(_matches(entry, host, port) for entry in re.split(r"[,\s]+", exceptions)):
        return None
    scheme, credentials, host_part = _URL.fullmatch(url).groups()  # type: ignore[union-attr]  # All text matches.
    try:
        parts = urlsplit(f"//{host_part}")
        proxy_host = _ascii_host(parts.hostname or "")
        proxy_port = parts.port or 80
    except ValueError:  # Reported below, unless the proxy is not needed.
        proxy_host = ""
        proxy_port = 0
    if _is_loopback(host) and not _is_loopback(proxy_host):
        return None
    if scheme and scheme.lower() != "http":
        raise ConfigError(
            f"{variable}: a proxy with the scheme {scheme}:// is not supported; {_EXPECTED}, or "
            f"NO_PROXY={host} for a direct connection"
        )
    if not proxy_host:
        raise ConfigError(f"{variable}: is not a proxy's URL; {_EXPECTED}")
    if credentials is None:
        return Proxy(variable, proxy_host, proxy_port, None)
    user, _, password = os.fsencode(credentials).partition(b":")
    return Proxy(variable, proxy_host, proxy_port, unquote_to_bytes(user) + b":" + unquote_to_bytes(password))


def _variable(name: str) -> tuple[str, str]:
    """Return a variable's name and value. The lower-case form comes first, as in curl and urllib."""
    name = name if name in os.environ else name.upper()
    return name, os.environ.get(name, "").strip()


def _ascii_host(host: str) -> str:
    """Return a host as it is written in a request. Raises ValueError if it is not a host's name."""
    encoded = host.encode("idna").decode()
    if not _HOST.fullmatch(encoded):
        raise ValueError("not a host name")
    return encoded


def _matches(entry: str, host: str, port: int) -> bool:
    """Whether an entry of NO_PROXY (*, a domain, an address or a network) covers this host and port."""
    entry = entry.lower().removesuffix(f":{port}").strip("[]")
    host = host.lower().rstrip(".")

    # A host that is an IP address is compared with addresses and networks, and any other with domains.
    with suppress(ValueError):
        address = ipaddress.ip_address(host)
        with suppress(ValueError):
            return address in ipaddress.ip_network(entry, strict=False)
        return entry == "*"
    domain = entry.removeprefix("*.").strip(".")
    return entry == "*" or (bool(domain) and f".{host}".endswith(f".{domain}"))


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host.lower().rstrip(".") == "localhost"


def connect(address: tuple[str, int], proxy: Proxy | None, timeout: float) -> socket.socket:
    """Open a TCP connection to the lead at ``address``.

    Raises:
        ConfigError: If a host is unknown, or the proxy refuses the tunnel.
        OSError: If a later attempt may succeed.
    """
    try:
        target = host_and_port(_ascii_host(address[0]), address[1])
    except ValueError as error:
        raise ConfigError(f"--lead: {address[0]!r} is not a host name; expected HOST:PORT") from error
    try:
        connection = socket.create_connection((proxy.host, proxy.port) if proxy else address, timeout)
    except socket.gaierror as error:
        option, host = (proxy.variable, proxy.host) if proxy else ("--lead", address[0])
        raise ConfigError(f"{option}: cannot resolve host {host!r} ({error.strerror})") from error
    try:
        if proxy is not None:
            _open_tunnel(connection, proxy, target)
    except BaseException:
        connection.close()
        raise
    return connection


def _open_tunnel(line: socket.socket, proxy: Proxy, target: str) -> None:
    status = _request_tunnel(line, proxy, target)
    if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
        problem = (
            "needs a user and a password" if proxy.credentials is None else "rejects the user or password"
        )
        raise ConfigError(
            f"{proxy} {problem} (407): set {proxy.variable}=http://USER:PASSWORD@HOST:PORT. Only Basic "
            "authentication is supported"
        )
    # A server error may pass, so it is an OSError, after which the site tries again. 501 will not pass.
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.NOT_IMPLEMENTED:
        raise ConnectionRefusedError(f"the proxy cannot reach the lead: status {status}")
    if not HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
        raise ConfigError(
            f"{proxy} refuses a tunnel to {target} ({status}): ask its administrator to allow CONNECT to "
            "that address, let the lead listen on port 443, or add the lead to NO_PROXY"
        )


def _request_tunnel(line: socket.socket, proxy: Proxy, target: str) -> int:
    """Return the status of the proxy's answer. Its text is never shown, as it may repeat the request."""
    headers = {"Host": target}
    if proxy.credentials is not None:
        headers["Proxy-Authorization"] = f"Basic {b64encode(proxy.credentials).decode()}"
    # set_tunnel would give the status only as part of the proxy's text.
    with closing(HTTPConnection(proxy.host, proxy.port)) as http:
        http.sock = line.dup()
        try:
            http.request("CONNECT", target, headers=headers)
            with http.getresponse() as response:
                return response.status
        except ConnectionError:  # A proxy that hangs up raises an error of both kinds, and may come back.
            raise
        except HTTPException:
            raise ConfigError(
                f"{proxy} does not answer as an HTTP proxy; check its address and port"
            ) from None
