"""A site behind an HTTP proxy. The only proxy that is contacted is the test's own, on loopback."""

import os
import select
import socket
import traceback
from base64 import b64encode
from contextlib import contextmanager, suppress

import pytest
from unit.sites.tls.tls_peers import HERE, LIMIT, in_thread, join, leading

from hpc_fl.errors import ConfigError
from hpc_fl.sites.tls.keys import make_keys
from hpc_fl.sites.tls.proxy import proxy_for
from hpc_fl.sites.tls.transport import transport_of

LEAD = "fl.example.org"
OPEN = b"HTTP/1.1 200 Connection established\r\nVia: test\r\n\r\n"


@pytest.fixture(autouse=True)
def _no_proxy_of_the_machine(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    folder = tmp_path_factory.mktemp("keys")
    make_keys(folder, ["mayo"])
    return folder


@contextmanager
def proxy(lead, *answers):
    """Give these answers to successive requests, and after OPEN relay to the lead, whatever host is named.

    Yields the proxy's address, the requests and the relayed bytes.
    """
    requests = []
    relayed = bytearray()

    def serve():
        for answer in answers:
            with server.accept()[0] as client:
                requests.append(client.recv(4096).decode())
                client.sendall(answer)
                if answer == OPEN:
                    relay(client)

    def relay(client):
        with suppress(ConnectionError), socket.create_connection((HERE, lead.port)) as target:
            while True:
                (source, *_), _, _ = select.select([client, target], [], [], LIMIT)
                if not (chunk := source.recv(1 << 16)):
                    return
                relayed.extend(chunk)
                (target if source is client else client).sendall(chunk)

    with socket.create_server((HERE, 0)) as server:
        server.settimeout(LIMIT)
        serving = in_thread(serve)
        yield f"{HERE}:{server.getsockname()[1]}", requests, relayed
        serving.result(LIMIT)


@pytest.mark.parametrize(("variable", "host"), [("HTTPS_PROXY", LEAD), ("https_proxy", HERE)])
def test_tls_runs_end_to_end_through_the_tunnel(variable, host, keys, monkeypatch):
    monkeypatch.setattr("hpc_fl.sites.tls.site.RETRY_SECONDS", 0.0)
    said = []
    not_yet = b"HTTP/1.1 503 Service Unavailable\r\n\r\n"
    with (
        leading(keys, told="CANARY") as lead,
        proxy(lead, not_yet, b"", OPEN) as (address, requests, relayed),
    ):
        monkeypatch.setenv(variable, f"http://ann:s3cret%40/#@{address}/")
        site = join(lead, keys / "mayo.key", said, host)
        other = in_thread(transport_of, site)
        assert transport_of(lead).size == other.result(LIMIT).size == 2
        site.close()
    assert site.told == "CANARY"
    assert relayed
    assert b"CANARY" not in relayed
    assert requests[1].startswith(f"CONNECT {host}:{lead.port} HTTP/1.1\r\n")
    assert f"Proxy-Authorization: Basic {b64encode(b'ann:s3cret@/#').decode()}\r\n" in requests[1]
    assert f"through the proxy {address} ({variable}) yet (the proxy cannot reach the lead" in said[0]
    assert "s3cret" not in "".join(said)


@pytest.mark.parametrize(
    ("credentials", "answer", "says"),
    [
        ("", b"HTTP/1.1 407 Who\r\n\r\n", "needs a user and a password (407)"),
        ("ann:s3cret@", b"HTTP/1.1 407 Not s3cret\r\n\r\n", "rejects the user or password (407)"),
        ("ann:s3cret@", b"HTTP/1.0 403 Forbidden\r\n\r\n", "(403): ask its administrator to allow CONNECT"),
        ("ann:s3cret@", b"SSH-2.0 s3cret\r\n", "does not answer as an HTTP proxy"),
    ],
)
def test_a_refusal_by_the_proxy_is_one_error_without_the_password(
    credentials, answer, says, keys, monkeypatch
):
    with leading(keys) as lead, proxy(lead, answer) as (address, _, _):
        monkeypatch.setenv("HTTPS_PROXY", credentials + address)
        with pytest.raises(ConfigError) as caught:
            join(lead, keys / "mayo.key", host=LEAD)
    assert says in str(caught.value)
    assert "s3cret" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("socks5://ann:s3cret@proxy:1080", "scheme socks5:// is not supported"),
        ("https://ann:s3cret@proxy", "scheme https:// is not supported"),
        ("http://ann:s3cret", "is not a proxy's URL"),
        ("http://ann:s3cret@", "is not a proxy's URL"),
        ("http://ann:s3cret@[::1", "is not a proxy's URL"),
    ],
)
def test_an_unusable_url_is_one_error_without_the_password(url, says, monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", url)
    with pytest.raises(ConfigError, match=says) as caught:
        proxy_for(LEAD, 7443)
    assert "s3cret" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("variable", ["NO_PROXY", "no_proxy"])
def test_no_proxy_exempts_domains_addresses_networks_and_ports(variable, monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", "http://proxy:3128")
    exempt = {
        LEAD: ["*", LEAD, "EXAMPLE.org", ".example.org", "*.example.org", f"a, {LEAD}:7443"],
        "10.1.2.3": ["*", "10.1.2.3", "10.0.0.0/8", "10.1.2.3:7443"],
        "fd00::1": ["fd00::1", "[fd00::1]:7443", "fd00::/8"],
    }
    for host, entries in exempt.items():
        for entry in entries:
            monkeypatch.setenv(variable, entry)
            assert proxy_for(host, 7443) is None, entry
        monkeypatch.setenv(variable, f"ample.org,,.,{LEAD}:443,2.3,11.0.0.0/8,fe00::/8")
        assert str(proxy_for(host, 7443)) == "the proxy proxy:3128 (HTTPS_PROXY)"


def test_the_lower_case_variable_comes_first(monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", "http://upper:1")
    monkeypatch.setenv("https_proxy", "ann:s3cret@lower")
    found = proxy_for(LEAD, 7443)
    assert (found.host, found.port) == ("lower", 80)
    assert "s3cret" not in repr(found)
    monkeypatch.setenv("https_proxy", "")
    assert proxy_for(LEAD, 7443) is None


@pytest.mark.parametrize("host", [HERE, "localhost", "::1"])
def test_a_loopback_lead_is_not_sent_to_a_proxy_on_another_machine(host, monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", "http://proxy:3128")
    assert proxy_for(host, 7443) is None
