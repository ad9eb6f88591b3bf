"""Rounds that close early (``cohort.first`` and ``cohort.within``), on thread ranks."""

from collections.abc import Callable
from pathlib import Path

import pytest
from laws import clock_laws
from support.virtual_time import VirtualTime

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport


@pytest.mark.parametrize("size", [1, 2, 3, 4])
@pytest.mark.parametrize("law", clock_laws.LAWS)
def test_deadline_property(law: Callable[[Transport], None], size: int, monkeypatch) -> None:
    clock = VirtualTime()
    monkeypatch.setattr(clock_laws, "time", clock)
    monkeypatch.setattr("hpc_fl.engine.rounds.deadline.time", clock)
    run_ranks(size, law)


@pytest.mark.parametrize(("executor", "size"), [("loop", 1), ("loop", 2), ("vmap", 1)])
def test_parties_are_cut_off_at_random_and_not_by_id(executor: str, size: int, tmp_path: Path) -> None:
    run_ranks(size, lambda t: clock_laws.law_chance_says_who_is_cut_off(t, tmp_path / "run", executor))


@pytest.mark.parametrize("size", [1, 3])
def test_late_parties_keep_their_previous_state(size: int, tmp_path: Path) -> None:
    run_ranks(size, lambda t: clock_laws.law_those_that_come_too_late_keep_their_state(t, tmp_path))
