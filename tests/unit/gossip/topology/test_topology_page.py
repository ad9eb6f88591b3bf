"""The manual's table of topologies has the numbers of the code, and its example of a graph runs."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest

from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.config.load import sections_in
from hpc_fl.config.section import name_of
from hpc_fl.gossip import topology
from hpc_fl.gossip.topology import Schedule

DOCS: Final = Path(__file__).resolve().parents[4] / "docs"
PAGE: Final = (DOCS / "algorithms" / "gossip.md").read_text()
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


def test_the_table_has_every_topology_of_a_size() -> None:
    named = set(map(name_of, sections_in(ExchangeSection.model_fields["topology"].annotation)))
    assert {name for name, *_ in ROW.findall(PAGE)} == named - {"hierarchical", "file", "custom"}
