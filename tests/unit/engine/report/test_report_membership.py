"""The report, the final table and TensorBoard show an elastic run whose group changes."""

import io
import json

import pytest
from rich.console import Console

from hpc_fl.core.telemetry.events import RunFinished, RunStarted
from hpc_fl.core.telemetry.progress import ProgressSink
from hpc_fl.core.telemetry.tensorboard import scalars
from hpc_fl.engine.report import html, membership, roofline
from hpc_fl.engine.report.canvas import plotting
from hpc_fl.engine.report.folder import RunRecords, read_run
from hpc_fl.errors import HpcFlError

GROUPS = ["abc", "abc", "bc", "bc", "bcd", "bcda"]


@pytest.fixture
def folder(tmp_path):
    lines = []
    for at, group in enumerate(GROUPS):
        sent = dict.fromkeys(("allreduce", "replication"), [100] * len(group))
        record = {"round": at + 1, "world_size": len(group), "elapsed": at + 1.0, "round_seconds": 1.0}
        record |= {"members": [f"worker@{name}" for name in group], "bytes_sent": sent}
        if at and group != GROUPS[at - 1]:
            dropped = ["worker@a"] * (at == 2)
            record["recovery"] = {"source": "memory", "lost_rounds": 0, "dropped_residuals": dropped}
        lines.append(json.dumps(record) + "\n")
    (tmp_path / "metrics.jsonl").write_text("".join(lines))
    return tmp_path


def test_the_timeline_has_a_bar_for_each_absence(folder):
    with plotting():
        (axis,) = membership.timeline(read_run(folder)).axes
    names = [label.get_text()[-1] for label in axis.get_yticklabels()]
    bars = {
        group.get_label(): {
            (names[round(bar.get_center()[1])], bar.get_x() + 0.5, bar.get_width()) for bar in group
        }
        for group in axis.containers
    }
    assert bars["missing"] == {("a", 3, 3)}
    assert bars["not yet joined"] == {("d", 1, 4)}
    assert sum(rounds for _, _, rounds in bars["took part"]) == len("".join(GROUPS))


def test_the_page_lists_who_was_lost_and_who_joined(folder, monkeypatch):
    run = read_run(folder)
    assert [(one.round, one.lost, one.joined, one.dropped) for one in membership.changes(run)] == [
        (3, ["worker@a"], [], ["worker@a"]),
        (5, [], ["worker@d"], []),
        (6, [], ["worker@a"], []),
    ]
    monkeypatch.setattr(html, "_PLOTS", {})
    assert "<td>5</td><td></td><td>worker@d</td>" in html.render(run)
    run = RunRecords(folder, list(run.records)[:2])
    assert "Recoveries" not in html.render(run)
    assert membership.timeline(run) is None


def test_a_damaged_recovery_is_named_by_its_line(folder):
    path = folder / "metrics.jsonl"
    path.write_text(path.read_text().replace('"lost_rounds": 0', '"lost_rounds": "none"'))
    with pytest.raises(HpcFlError, match=r"line 3: recovery\.lost_rounds"):
        read_run(folder)


def test_traffic_is_counted_for_the_ranks_that_each_round_had(folder):
    run = read_run(folder)
    assert run.totals.bytes_total == 200 * len("".join(GROUPS))
    assert roofline.RoundCost.of(run).sent == pytest.approx(200)
    assert (
        scalars(list(run.records)[2]).items()
        >= {"bytes_sent/replication": 200, "recovery/lost_rounds": 0}.items()
    )


def test_the_final_table_covers_the_whole_run_after_a_recovery(folder):
    output = io.StringIO()
    sink = ProgressSink(Console(file=output, width=120), live=False)
    sink.handle(RunStarted("study", folder, 4, 4, 10, 6, 6, {}, recovered=True))
    sink.handle(RunFinished("completed", 6, 1.0, {}))
    assert "training continues after round 5: 4 parties on 4 ranks" in output.getvalue()
    assert "completed, 6 rounds in 6" in output.getvalue()
    assert "resumed" not in output.getvalue()
