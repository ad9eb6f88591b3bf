"""The benchmark of the commands times real runs, and compares each with its least work."""

import pytest

from benchmarks import commands


@pytest.mark.slow
@pytest.mark.usefixtures("forked")
def test_each_command_is_timed_through_both_interfaces():
    (records,) = commands.run({"tasks": "mlp", "times": "1"})
    assert [record.case for record in records] == [
        f"mlp, {command} from {interface}"
        for command in ("train", "resume", "export", "plan", "compare")
        for interface in ("Python", "the command line")
    ]
    assert all(record.ratio > 0 for record in records)
