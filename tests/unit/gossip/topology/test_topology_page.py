"""docs/algorithms/topologies.md: its numbers are those of the code, and its examples run."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, Final

import pytest

from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.config.load import sections_in
from hpc_fl.config.section import name_of
from hpc_fl.gossip import topology
from hpc_fl.gossip.topology import Schedule

PAGE: Final = (Path(__file__).resolve().parents[4] / "docs" / "algorithms" / "topologies.md").read_text()
ROW: Final = re.compile(r"^\| `(\w+)` \| ([^|]*) \| ([\d |]+) \|$", re.MULTILINE)
SIZES: Final = (8, 32, 128)


@pytest.mark.parametrize(("name", "sent", "rounds"), ROW.findall(PAGE))
def test_table_messages_and_rounds_match_the_code(name: str, sent: str, rounds: str) -> None:
    made = [getattr(topology, name)(size) for size in SIZES]
    schedules = [Schedule(one) for one in made]
    assert [str(schedule.rounds_to_consensus()) for schedule in schedules] == rounds.split(" | ")
    if sent.isdigit():
        degrees = {len(schedules[1].matrix(3).targets(node)) for node in range(SIZES[1])}
        assert degrees == {int(sent)}


def test_documented_one_peer_gaps_match_the_code() -> None:
    documented = re.search(r"its gap is ([\d.]+) at 5 parties, ([\d.]+) at 12, ([\d.]+) at 100\.", PAGE)
    assert documented is not None
    gaps = [Schedule(topology.one_peer_exponential(size)).spectral_gap() for size in (5, 12, 100)]
    assert [f"{gap:.2f}" for gap in gaps] == list(documented.groups())


def test_the_table_has_every_topology_of_a_size() -> None:
    named = set(map(name_of, sections_in(ExchangeSection.model_fields["topology"].annotation)))
    assert {name for name, *_ in ROW.findall(PAGE)} == named - {"hierarchical", "file", "custom"}


@pytest.mark.parametrize("text", re.findall(r"^```python\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL))
def test_the_examples_run(text: str) -> None:
    names: dict[str, Any] = {}
    exec(compile(text, "topologies.md", "exec"), names)
    assert "__builtins__" in names
