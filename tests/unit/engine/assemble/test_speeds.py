"""Parties that take as many local steps as they can in the same time."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from laws.training_laws import config, params_of, run

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.config import make_config
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError
from hpc_fl.training.batching.batches import LocalSteps

SPEEDS = (1.0, 0.5, 0.25, 1.0, 0.01, 2.0)


@pytest.mark.parametrize("executor", ["loop", "vmap"])
@pytest.mark.parametrize("strategy", ["fedavg", "fednova", "scaffold"])
def test_slow_parties_take_fewer_steps(strategy: str, executor: str, tmp_path: Path) -> None:
    training = {"steps": 8, "batch_size": 8, "steps_by": "speed", "speeds": SPEEDS, "executor": executor}
    session = run(solo(), tmp_path / "run", rounds=2, training=training, strategy=strategy)
    work = session.context.work.steps
    assert work.total(session.parties.sizes, range(6)).tolist() == [4, 2, 1, 4, 1, 8]
    found: dict[int, int] = {}
    for trained in session.context.executor.train(range(6), session.federation.params, 0):
        found.update(zip(trained.party_ids, trained.steps.tolist(), strict=True))
    assert [found[party] for party in range(6)] == [4, 2, 1, 4, 1, 8]


def test_both_executors_agree_on_uneven_steps(tmp_path: Path) -> None:
    made = []
    for executor in ("loop", "vmap"):
        training = {"steps": 8, "batch_size": 8, "steps_by": "speed", "speeds": SPEEDS, "executor": executor}
        made.append(params_of(run(solo(), tmp_path / executor, training=training, strategy="fednova")))
    torch.testing.assert_close(*made, rtol=1e-4, atol=1e-5)


def test_speeds_are_measured_once_and_kept(tmp_path: Path) -> None:
    training = {"steps": 8, "batch_size": 8, "steps_by": "speed", "executor": "loop"}

    def measured(transport: Any) -> tuple[float, ...] | None:
        session = Session(config(training=training), transport, run_dir=tmp_path)
        session.run()
        return session.context.config.training.speeds

    first, second = run_ranks(2, measured)
    assert first == second
    assert first is not None
    assert max(first) == 1.0
    assert len(first) == 6
    kept = Session(config(training=training, rounds=5), solo(), run_dir=tmp_path, resume=True)
    assert kept.context.config.training.speeds == first


@pytest.mark.parametrize(
    ("training", "line"),
    [
        ({"steps_by": "speed"}, "training.steps: got null with training.steps_by: speed"),
        (
            {"steps_by": "speed", "steps": 5, "speeds": [1.0, 2.0]},
            "got 2 values; expected one for each of the 10 parties",
        ),
        ({"speeds": [1.0] * 10}, "with training.steps_by: speed"),
    ],
)
def test_incomplete_speed_settings_are_rejected(training: dict[str, Any], line: str) -> None:
    with pytest.raises(ConfigError) as error:
        make_config({"training": training})
    assert line in str(error.value)


def test_stragglers_take_a_part_of_their_steps() -> None:
    steps = LocalSteps(10, 4, stragglers=0.3)
    counts = np.full(2000, 50)
    taken = [steps.in_round(7, round_).total(counts, range(2000)) for round_ in (0, 1, 0)]
    assert (taken[0] == taken[2]).all()
    assert (taken[0] != taken[1]).any()
    late = taken[0] < 20
    assert late.mean() == pytest.approx(0.3 * 0.95, abs=0.03)  # one in 20 of them draws all
    assert set(taken[0][late].tolist()) == set(range(1, 20))
    some = steps.in_round(7, 0).total(counts[:3], [5, 99, 1998])
    assert some.tolist() == taken[0][[5, 99, 1998]].tolist()


@pytest.mark.slow
def test_both_executors_have_the_same_stragglers(tmp_path: Path) -> None:
    made = []
    for executor in ("loop", "vmap"):
        training = {"epochs": 4, "batch_size": 8, "stragglers": 0.5, "executor": executor}
        made.append(params_of(run(solo(), tmp_path / executor, training=training, strategy="fednova")))
    torch.testing.assert_close(*made, rtol=1e-4, atol=1e-5)
