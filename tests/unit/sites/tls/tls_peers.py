"""Leads and sites on the loopback interface, and a peer that writes its own frames."""

import socket
import threading
import time
from concurrent.futures import Future
from contextlib import contextmanager

from hpc_fl.sites.tls.connection import frame_message
from hpc_fl.sites.tls.keys import tls_context
from hpc_fl.sites.tls.lead import LeadHub
from hpc_fl.sites.tls.messages import RELEASE
from hpc_fl.sites.tls.serialization import pack_fields, unpack_fields
from hpc_fl.sites.tls.site import SiteHub

NAMES = ("mayo", "charite", "hug")
HERE = "127.0.0.1"
LIMIT = 30.0


def eventually(condition):
    """Wait until `condition()` is true, and fail after LIMIT seconds."""
    deadline = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def in_thread(function, *arguments):
    """Call a function in a daemon thread, and return the future of its result."""
    future = Future()

    def run():
        try:
            future.set_result(function(*arguments))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


@contextmanager
def leading(keys, sites=NAMES[:1], told=""):
    """Yield a listening lead, whose attribute `said` lists what it has printed."""
    said = []
    lead = LeadHub((HERE, 0), keys / "lead.key", sites, told, said.append, LIMIT)
    lead.said = said
    try:
        yield lead
    finally:
        lead.close()


def join(lead, key, said=None, host=HERE):
    """Connect the only site of a lead and return its hub, or raise the error that the site gets."""
    say = (said if said is not None else []).append
    site = in_thread(SiteHub, (host, lead.port), key, say, LIMIT)
    eventually(lambda: site.done() or not lead._absent)
    if not site.done():
        lead.wait_for_sites()
    return site.result(LIMIT)


def frame(**fields):
    return frame_message(pack_fields(**fields))


def raw_frame(header, body=b""):
    """Return a frame with this text as its JSON header."""
    return frame_message(len(header.encode()).to_bytes(4) + header.encode() + body)


class Stream:
    """A TLS socket on which a test reads and writes frames."""

    def __init__(self, line):
        self.line = line
        self._file = line.makefile("rb")
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def read(self):
        """Return the next frame's body, or nothing once the other end has closed."""
        try:
            return self._file.read(int.from_bytes(self._file.read(8)))
        except ConnectionError:
            return b""

    def receive(self):
        return unpack_fields(self.read())

    def close(self):
        self._file.close()
        self.line.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


class Peer(Stream):
    """A connection to a lead with a site's key."""

    def __init__(self, port, key, greets=True):
        tls = tls_context(key, leads=False)
        super().__init__(
            tls.wrap_socket(socket.create_connection((HERE, port), LIMIT), server_hostname="lead")
        )
        if greets:
            self.line.sendall(frame_message(f"{RELEASE} {time.time()}".encode()))


@contextmanager
def posing_as_lead(lead_key, site_key):
    """Listen with `lead_key` and let a real site connect. Yields the stream and the future of its hub."""
    with socket.create_server((HERE, 0)) as server:
        server.settimeout(LIMIT)
        site = in_thread(SiteHub, server.getsockname(), site_key, lambda _: None, LIMIT)
        line, _ = server.accept()
        line.settimeout(LIMIT)
        tls = tls_context(lead_key, leads=True)
        with Stream(tls.wrap_socket(line, server_side=True)) as stream:
            yield stream, site
