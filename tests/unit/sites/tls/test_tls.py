"""The TLS transport between a lead and its sites, on the loopback interface."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from laws.transport_laws import LAWS
from unit.sites.tls.tls_peers import HERE, LIMIT, NAMES, Peer, eventually

from hpc_fl.comm.transport import Transport
from hpc_fl.errors import ConfigError, TransportError
from hpc_fl.sites.tls.keys import make_keys
from hpc_fl.sites.tls.lead import LeadHub
from hpc_fl.sites.tls.site import SiteHub
from hpc_fl.sites.tls.transport import transport_of


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("keys")
    make_keys(folder, NAMES)
    return folder


def over_tls(keys: Path, sites: int, fn: Callable[[Transport], Any]) -> list[Any]:
    """Run ``fn`` on the lead and on each site, and return the results."""
    hub = LeadHub((HERE, 0), keys / "lead.key", NAMES[:sites], "hello", lambda _: None, LIMIT)
    results: dict[int, Any] = {}

    def site(name: str) -> None:
        own = SiteHub((HERE, hub.port), keys / f"{name}.key", lambda _: None, LIMIT)
        assert own.told == "hello"
        work(own)

    def work(own: LeadHub | SiteHub) -> None:
        transport = transport_of(own)
        try:
            results[transport.rank] = fn(transport)
            transport.barrier()
        except BaseException as error:
            results[own.rank] = error
            own.fail(str(error))
        own.close()

    threads = [threading.Thread(target=site, args=(name,), daemon=True) for name in NAMES[:sites]]
    for thread in threads:
        thread.start()
    hub.wait_for_sites()
    work(hub)
    for thread in threads:
        thread.join(LIMIT)
    return [results[rank] for rank in range(sites + 1)]


@pytest.mark.parametrize("sites", [1, 3])
def test_laws(sites: int, keys: Path) -> None:
    def all_laws(transport: Transport) -> None:
        for one in LAWS:
            law: Any = one.values[0]
            law(transport)

    assert over_tls(keys, sites, all_laws) == [None] * (sites + 1)


def test_local_rank_counts_only_the_sites_on_the_same_machine(keys, monkeypatch) -> None:
    """The local rank selects a site's GPU."""

    def places(transport):
        group = transport.split(0, key=-transport.rank)
        return transport.local_rank, transport.local_size, group.local_rank

    assert over_tls(keys, 1, places) == [(0, 2, 1), (1, 2, 0)]
    lead = threading.get_ident()
    monkeypatch.setattr(
        "hpc_fl.sites.tls.transport.machine_id", lambda: b"a" if threading.get_ident() == lead else b"b"
    )
    assert over_tls(keys, 2, places) == [(0, 1, 0), (0, 2, 1), (1, 2, 0)]


def test_a_site_that_fails_ends_the_wait_of_all(keys: Path) -> None:
    def fails(transport: Transport) -> None:
        if transport.rank == 2:
            raise TransportError("the disk is full")
        transport.barrier()

    told = "charite has ended the run: what was printed there says why"
    assert [str(error) for error in over_tls(keys, 2, fails)] == [told, told, "the disk is full"]


def test_a_site_with_an_older_protocol_is_refused(keys, monkeypatch):
    monkeypatch.setattr("hpc_fl.sites.tls.site.RELEASE", "0.1.0")
    hub = LeadHub((HERE, 0), keys / "lead.key", NAMES[:1], "", print)
    with pytest.raises(ConfigError, match=r"this site 0\.1\.0: install the same"):
        SiteHub((HERE, hub.port), keys / "mayo.key", print)
    hub.close()


def test_foreign_and_invalid_keys_are_refused(keys: Path, tmp_path: Path) -> None:
    make_keys(tmp_path, ["mayo"])
    said: list[str] = []
    hub = LeadHub((HERE, 0), keys / "lead.key", NAMES[:1], "", said.append)
    with pytest.raises(ConfigError, match="not of one consortium"):
        SiteHub((HERE, hub.port), tmp_path / "mayo.key", said.append)
    with pytest.raises(ConfigError, match="'hug' is not a site of this run"):
        SiteHub((HERE, hub.port), keys / "hug.key", said.append)
    with pytest.raises(ConfigError, match="not a key file"):
        SiteHub((HERE, hub.port), Path(__file__), said.append)
    hub.close()
    with pytest.raises(ConfigError, match="another name than lead"):
        make_keys(tmp_path, ["lead"])
    assert (keys / "mayo.key").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("silent", [False, True])
def test_a_reconnecting_site_replaces_its_dead_connection(
    silent: bool, keys: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hpc_fl.sites.tls.lead.CONNECT_TIMEOUT", 2.0 if silent else 20.0)
    said: list[str] = []
    lead = LeadHub((HERE, 0), keys / "lead.key", NAMES[:1], "", said.append, LIMIT)
    made: list[SiteHub] = []
    first = threading.Thread(
        target=lambda: made.append(SiteHub((HERE, lead.port), keys / "mayo.key", said.append))
    )
    first.start()
    lead.wait_for_sites()
    first.join()
    if silent:  # as a machine that sleeps
        monkeypatch.setattr(made[0], "_write", lambda *_: None)
        second = Peer(lead.port, keys / "mayo.key")
        with pytest.raises(TransportError, match="mayo stopped answering and has reconnected"):
            transport_of(lead).barrier()
        assert lead.lost
        second.close()
    else:
        with pytest.raises(ConfigError, match="'mayo' is already connected"):
            SiteHub((HERE, lead.port), keys / "mayo.key", said.append)
    for hub in (*made, lead):
        hub.close()


def test_the_lead_begins_without_absent_sites(keys: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpc_fl.sites.tls.lead.RETRY_SECONDS", 0.1)
    said: list[str] = []
    later: list[str] = []
    lead = LeadHub(
        (HERE, 0), keys / "lead.key", NAMES, "", said.append, LIMIT, within=0.1, returned=later.append
    )

    peers = [Peer(lead.port, keys / f"{name}.key") for name in ("hug", "mayo")]
    lead.wait_for_sites()
    assert lead.names == ["lead", "mayo", "hug"]
    assert "beginning without charite, who may come later" in said
    late = Peer(lead.port, keys / "charite.key")
    eventually(lambda: later)
    assert later == ["charite"]
    assert lead.again
    late.close()
    eventually(lambda: "charite has left" in said)
    assert lead.failure is None
    for one in (*peers, lead):
        one.close()
