"""The report's bottleneck analysis follows from the run's records alone."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpc_fl.engine.report.canvas import plotting
from hpc_fl.engine.report.folder import RunRecords
from hpc_fl.engine.report.roofline import RoundCost, advice, roofline


def run_of(*, exchange: float = 0.0, wait: float = 0.0, whole: float = 10.0, **seconds: float) -> RunRecords:
    """Two equal rounds on two ranks, each of which sends 1 MB in a round."""
    record: dict[str, Any] = {
        "elapsed": whole,
        "seconds": {**seconds, "communicate": exchange + wait},
        "exchange_seconds": exchange,
        "wait_seconds": wait,
        "round_seconds": whole,
        "bytes_sent": {"allreduce": [1_000_000, 1_000_000]},
        "bytes_dense": 4_000_000,
    }
    return RunRecords(Path("run"), [{"round": number, **record} for number in (1, 2)])


CASES: dict[str, tuple[dict[str, float], str]] = {
    "training": ({"train": 8.0, "exchange": 1.0}, "The cores are the limit: training takes 80%"),
    "waiting": ({"train": 8.0, "wait": 6.0, "exchange": 1.0}, "The slowest rank is the limit"),
    "exchange": ({"train": 1.0, "exchange": 8.0}, "takes 80% of the time, at 0.001 Gbit/s from each rank"),
    "encoding": ({"train": 1.0, "encode": 4.0, "decode": 3.0}, "Memory is the limit"),
    "evaluation": ({"train": 1.0, "evaluate": 7.0}, "evaluate.every"),
    "checkpoints": ({"train": 1.0, "checkpoint": 7.0}, "checkpoint.every"),
    "the rest": ({"train": 1.0}, "Rounds are short"),
}


@pytest.mark.parametrize("largest", CASES)
def test_the_longest_activity_is_reported_as_the_bottleneck(largest: str) -> None:
    given, said = CASES[largest]
    run = run_of(**given)
    limits = RoundCost.of(run)
    assert limits is not None
    assert max(limits.parts, key=lambda part: limits.parts[part]) == largest
    assert limits.round == pytest.approx(10.0)
    assert said in advice(run)


def test_the_roofline_plot_shows_the_run_below_both_limits() -> None:
    with plotting():
        figure = roofline(run_of(train=6.0, exchange=4.0))
    assert figure is not None
    lines = {str(line.get_label()).partition(":")[0]: line for line in figure.axes[1].lines}
    first = {name: np.asarray(line.get_xydata())[0].tolist() for name, line in lines.items()}
    assert first["this run"] == pytest.approx([1.0, 0.1])
    assert first["this run"][1] < first["without any exchange"][1]
    assert first["dense"] == pytest.approx([2.0, 1 / (6 + 8)])


def test_records_of_earlier_versions_and_without_times_are_read() -> None:
    old = run_of(train=2.0, exchange=7.0, wait=1.0)
    for record in old.records:
        del record["exchange_seconds"], record["wait_seconds"]
    limits = RoundCost.of(old)
    assert limits is not None
    assert (limits.parts["exchange"], limits.parts["waiting"]) == (8.0, 0.0)
    bare = RunRecords(Path("run"), [{"round": 1, "elapsed": 1.0}])
    assert (roofline(bare), advice(bare)) == (None, "")


def test_the_bytes_of_evaluation_are_no_training_traffic() -> None:
    [first, _] = run_of(train=1.0, exchange=8.0).records
    first["bytes_sent"]["measuring"] = [7_000_000, 7_000_000]
    assert RoundCost.of(RunRecords(Path("run"), [first])).sent == 1_000_000
