"""A lead and its sites restart to wait for a site whose sum they must not repeat without it."""

import os
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from hpc_fl.cli.reconnect import RESTARTED, sites_needed, train_over
from hpc_fl.privacy.opened import RepeatedSumError


class RestartError(Exception):
    """Stands for the replacement of the process."""


def restarts(monkeypatch: pytest.MonkeyPatch, sites: int, missing: list[str]) -> bool:
    """Return whether a process restarts after a run of this many sites has refused to repeat a sum."""

    def refuse(*_: Any, **__: Any) -> None:
        raise SystemExit(1) from RepeatedSumError("repeated", missing)

    def execv(*_: Any) -> None:
        raise RestartError

    monkeypatch.setattr("hpc_fl.engine.session.train", refuse)
    monkeypatch.setattr("hpc_fl.sites.tls.transport.transport_of", lambda _: None)
    monkeypatch.setattr("hpc_fl.cli.reconnect.lasting_imports", nullcontext)
    monkeypatch.setattr(os, "execv", execv)
    hub = SimpleNamespace(size=sites + 1, lost=False)
    with pytest.raises((RestartError, SystemExit)) as raised:
        train_over(hub, None, None, None, run_dir=None, resume=True)
    return raised.type is RestartError


def test_each_restart_waits_for_one_more_site_until_no_more_come(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(RESTARTED, "0")
    for sites in (3, 4):
        assert restarts(monkeypatch, sites, ["west"])
        assert sites_needed() == sites + 1
    assert not restarts(monkeypatch, 4, ["west"])


def test_a_sum_that_lacks_no_party_ends_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(RESTARTED, "0")
    assert not restarts(monkeypatch, 4, [])
