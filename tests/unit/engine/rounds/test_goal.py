"""Early stopping: all ranks end the run together when a target is reached or progress stalls."""

from pathlib import Path
from typing import Any

import pytest
import torch
from laws.training_laws import config, params_of, run

from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config.schema import Stop
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.callbacks.early_stopping import EarlyStopping
from hpc_fl.engine.report.folder import read_run
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError
from hpc_fl.training.evaluation.evaluate import Scores

ROUNDS = 6


def goal_after(stop: Stop, *scores: tuple[float, float | None]) -> str | None:
    """Return the stopping reason after these evaluations, the second half of them in a resumed run."""
    goal = EarlyStopping(stop, classifies=scores[0][1] is not None)
    for loss, accuracy in scores:
        before = goal
        goal = EarlyStopping(stop, goal.classifies)
        goal.restore_meta(before.checkpoint_meta())
        goal.after_evaluation(Scores(loss, accuracy, None))
    return goal.stop_reason()


@pytest.mark.parametrize(
    ("stop", "scores", "reached"),
    [
        ({"accuracy": 0.5}, [(1.0, 0.4)], None),
        ({"accuracy": 0.5}, [(1.0, 0.5)], "accuracy 0.5000 reached"),
        ({"accuracy": 0.5}, [(1.0, 0.5), (1.0, 0.4)], None),
        ({"loss": 0.5}, [(0.6, 0.4)], None),
        ({"loss": 0.5}, [(0.5, 0.4)], "loss 0.5000 reached"),
        ({"loss": 0.5}, [(float("nan"), 0.4)], None),
        ({"patience": 2}, [(1.0, 0.4), (0.9, 0.4)], None),
        ({"patience": 2}, [(1.0, 0.4), (0.9, 0.4), (0.8, 0.3)], None),
        ({"patience": 1}, [(1.0, 0.4), (1.1, 0.4)], "evaluations without a better accuracy or loss: 1"),
        ({"patience": 2}, [(1.0, 0.4), (0.9, 0.4), (0.8, 0.5), (0.8, 0.5)], None),
        ({"patience": 1, "loss": 0.1}, [(1.0, 0.4), (0.9, 0.4)], None),
        ({"patience": 1}, [(1.0, None), (1.0, None)], "evaluations without a better loss: 1"),
        ({"patience": 2}, [(float("nan"), None)] * 2, "evaluations without a better loss: 2"),
    ],
)
def test_early_stopping_reports_the_criterion_that_was_met(
    stop: dict[str, Any], scores: list[tuple[float, float | None]], reached: str
) -> None:
    assert goal_after(Stop(**stop), *scores) == reached


def test_run_stops_at_its_target_and_resumes_with_a_higher_one(
    tmp_path: Path,
) -> None:
    whole = run(solo(), tmp_path / "whole", rounds=ROUNDS)
    losses = [record["loss"] for record in read_jsonl(tmp_path / "whole" / "metrics.jsonl")]
    goal = (losses[0] + min(losses)) / 2
    first = next(number for number, loss in enumerate(losses, 1) if loss <= goal)
    assert 1 < first < ROUNDS

    def law(transport: Transport) -> None:
        folder = tmp_path / "short"
        session = Session(config(rounds=ROUNDS, stop={"loss": goal}), transport, run_dir=folder)
        outcome = session.run().outcome
        assert (outcome.rounds_done, outcome.stopped) == (first, None)
        assert len(set(allgather_bytes(transport, repr((outcome.elapsed, outcome.bytes_sent)).encode()))) == 1
        if transport.rank == 0:
            records = read_jsonl(folder / "metrics.jsonl")
            assert outcome.bytes_sent == sum(record["bytes_total"] for record in records) > 0
            assert [record.get("reached") for record in records] == [None] * (first - 1) + [outcome.reached]
            assert (records[-1]["elapsed"], records[-1]["bytes_so_far"]) == (
                outcome.elapsed,
                outcome.bytes_sent,
            )
            assert read_jsonl(folder / "events.jsonl")[-1]["reason"] == f"completed: {outcome.reached}"
            assert read_run(folder).finished

    run_ranks(2, law)
    again = Session(
        config(rounds=ROUNDS, stop={"loss": goal}), solo(), run_dir=tmp_path / "short", resume=True
    )
    assert again.run().outcome.rounds_done == first
    higher = Session(config(rounds=ROUNDS, stop={"loss": 0}), solo(), run_dir=tmp_path / "short", resume=True)
    outcome = higher.run().outcome
    assert (outcome.rounds_done, outcome.reached) == (ROUNDS, None)
    assert (
        outcome.bytes_sent
        == sum(r["bytes_total"] for r in read_jsonl(tmp_path / "short" / "metrics.jsonl"))
        > 0
    )
    torch.testing.assert_close(params_of(higher), params_of(whole), rtol=1e-4, atol=1e-5)


def test_accuracy_target_is_rejected_for_regression() -> None:
    with pytest.raises(ConfigError, match=r"stop\.accuracy: got 0\.9 .* expected stop\.loss"):
        EarlyStopping(Stop(accuracy=0.9), classifies=False)
