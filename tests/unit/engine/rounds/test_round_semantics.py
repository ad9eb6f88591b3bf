"""Results of whole rounds that depend on how parties are sampled, scheduled and pruned."""

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET
from torch import nn

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.data import from_arrays
from hpc_fl.engine.rounds.asynchronous.durations import Durations
from hpc_fl.engine.rounds.asynchronous.virtual_time import VirtualAsynchronous
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError


class Constant(nn.Module):
    """Predicts one number, so that one SGD step at rate 0.5 moves it to the mean of the targets."""

    def __init__(self):
        super().__init__()
        self.value = nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return self.value.expand(len(x), 1)


def session_of(folder, x, y, groups, model, transport=None, resume=False, **tree):
    tree = {
        "parties": int(groups.max()) + 1, "partition": "natural", "telemetry": QUIET,
        "checkpoint": {"every": None}, "evaluate": {"every": 1000, "parties": False}, **tree,
    }  # fmt: skip
    dataset = from_arrays("made", x, y, x[::3], y[::3], groups=groups)
    return Session(
        make_config(tree), transport or solo(), model=model, dataset=dataset, run_dir=folder, resume=resume
    )


def constant_session(folder, sizes, targets, lr=0.5, training=None, **tree):
    groups = np.repeat(np.arange(len(sizes)), sizes)
    x = np.zeros((len(groups), 1), np.float32)
    y = np.float32(targets)[groups]
    training = {"steps": 1, "batch_size": 8, "executor": "loop", "optimizer": {"lr": lr}, **(training or {})}
    training.setdefault("loss", "mse")
    return session_of(folder, x, y, groups, Constant, training=training, **tree)


@pytest.mark.parametrize(
    ("cohort", "strategy", "rounds"),
    [
        ({"name": "weighted", "size": 20}, "fedavg", 30),
        ({"name": "weighted", "size": 250}, "fedavg", 3),
        ({"name": "weighted", "size": 500}, "fedavg", 1),
        ({"name": "weighted", "size": 20}, {"name": "fedavg", "weighting": "equal"}, 30),
        ({"name": "weighted", "size": 20}, "fednova", 30),
        ({"name": "power_of_choice", "size": 20, "candidates": 20}, "fedavg", 30),
    ],
)
def test_size_weighted_sampling_estimates_the_mean_over_samples(tmp_path, cohort, strategy, rounds):
    sizes = [2] * 400 + [8] * 100
    targets = [0.0] * 400 + [1.0] * 100
    federation = constant_session(
        tmp_path, sizes, targets, cohort=cohort, strategy=strategy, training={"executor": "vmap"}
    ).federation
    values = [(federation.step(), float(federation.params))[1] for _ in range(rounds)]
    assert np.mean(values) == pytest.approx(0.5, abs=0.05)


@pytest.mark.slow
def test_size_weighted_sampling_is_unbiased_when_fragments_are_streamed(tmp_path):
    sizes = [2] * 80 + [8] * 20
    targets = [0.0] * 80 + [1.0] * 20
    strategy = {"name": "diloco", "delay": 1, "lr": 0.3, "momentum": 0.0, "weighting": "samples"}
    federation = constant_session(
        tmp_path, sizes, targets, cohort={"name": "weighted", "size": 15}, strategy=strategy, rounds=30,
        training={"steps": 2},
    ).federation  # fmt: skip
    values = [(federation.step(), float(federation.params))[1] for _ in range(30)]
    assert np.mean(values[10:]) == pytest.approx(0.5, abs=0.1)


@pytest.mark.parametrize(
    "mode",
    [
        {},
        {"simulate": {}},
        {"exchange": {"overlap": True}},
        {"simulate": {}, "cohort": {"within": 0.5, "late": "next"}},
    ],
)
def test_empty_poisson_rounds_are_skipped_without_failing_the_run(tmp_path, mode):
    cohort = {"name": "poisson", "rate": 0.1, **mode.get("cohort", {})}
    result = constant_session(tmp_path, [2] * 3, [1.0] * 3, rounds=40, **(mode | {"cohort": cohort})).run()
    drawn = "".join("x" if record["cohort"] else "." for record in read_jsonl(tmp_path / "metrics.jsonl"))
    assert "...." in drawn
    assert result.outcome.rounds_done == 40
    assert result.model.value.item() > 0.5


def test_late_parties_keep_the_weight_of_their_clustered_draw(tmp_path):
    cohort = {"name": "clustered", "size": 3, "first": 2, "late": "next"}
    session = constant_session(
        tmp_path,
        [2, 3, 4, 5, 6, 7],
        [1.0] * 6,
        rounds=25,
        lr=0.2,
        cohort=cohort,
        simulate={"law": "exponential"},
    )
    assert session.run().model.value.item() == pytest.approx(1.0, abs=0.05)


@pytest.mark.parametrize(
    ("strategy", "rounds", "timing"),
    [
        ({"name": "fedbuff", "buffer": 5}, 50, {"simulate": {}, "cohort": {"name": "uniform", "size": 5}}),
        ("fedasync", 250, {"simulate": {}, "cohort": {"name": "uniform", "size": 5}}),
        pytest.param({"name": "fedbuff", "buffer": 5}, 100, {}, marks=pytest.mark.slow),
    ],
)
def test_batchnorm_statistics_follow_the_parties_in_flight(tmp_path, strategy, rounds, timing):
    rng = np.random.default_rng(0)
    y = np.arange(4000) % 2
    x = np.float32(6.5 + (4 * y[:, None] - 2) + 0.5 * rng.normal(size=(4000, 2)))
    training = {"steps": 2, "batch_size": 8, "executor": "loop", "optimizer": {"lr": 0.3}}
    result = session_of(
        tmp_path, x, y, np.arange(4000) // 8, lambda: nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2)),
        rounds=rounds, strategy=strategy, training=training, **timing,
    ).run()  # fmt: skip
    assert result.model[0].running_mean.tolist() == pytest.approx([6.5, 6.5], abs=0.15)
    assert result.accuracy > 0.98


def test_every_arrival_enters_a_buffer_that_is_larger_than_the_federation():
    scheduler = VirtualAsynchronous(range(3), Durations((1.0, 2.0, 7.0), 0), concurrency=3, buffer=8, seed=0)
    arrivals = np.zeros(3)
    for round_ in range(20):
        found = scheduler.arrivals(round_)
        counts = {party: 1 + len(found.repeats.get(party, ())) for party in found.parties}
        assert sum(counts.values()) == 8
        arrivals[list(counts)] += list(counts.values())
    assert arrivals == pytest.approx(found.seconds / np.array([1.0, 2.0, 7.0]), abs=1)


def test_a_large_buffer_gives_the_fedbuff_update_of_all_its_arrivals(tmp_path):
    periods = (1.0, 1.7, 6.1)
    targets = (1.0, -2.0, 5.0)
    buffer = 5
    lr = 0.1
    versions = [0.0]
    updates = []
    started = dict.fromkeys(range(3), 0)
    events = sorted((period * turn, party) for party, period in enumerate(periods) for turn in range(1, 40))
    for _, party in events[: 6 * buffer]:
        staleness = len(versions) - 1 - started[party]
        updates.append(2 * lr * (targets[party] - versions[started[party]]) / (1 + staleness) ** 0.5)
        if len(updates) == buffer:
            versions.append(versions[-1] + np.mean(updates))
            updates = []
        started[party] = len(versions) - 1
    tree = {
        "strategy": {"name": "fedbuff", "buffer": buffer, "lr": 1.0, "staleness": "polynomial"},
        "simulate": {"periods": periods},
    }

    def run(transport):
        constant_session(tmp_path, [2] * 3, targets, lr, transport=transport, rounds=3, **tree).run()
        resumed = constant_session(
            tmp_path, [2] * 3, targets, lr, transport=transport, resume=True, rounds=6, **tree
        )
        return resumed.run().model.value.item()

    assert run_ranks(2, run) == pytest.approx([versions[-1]] * 2, rel=1e-5)


@pytest.mark.parametrize("timing", [{}, {"simulate": {}, "cohort": {"name": "uniform", "size": 2}}])
@pytest.mark.parametrize("buffer", [3, 7])
def test_the_buffer_may_exceed_the_parties_in_flight(tmp_path, timing, buffer):
    def run(transport):
        tree = {
            "strategy": {"name": "fedbuff", "buffer": buffer, "weighting": "equal"},
            "rounds": 30,
            **timing,
        }
        return constant_session(tmp_path, [2] * 3, [1.0] * 3, 0.1, transport=transport, **tree).run()

    assert run_ranks(2, run)[0].model.value.item() == pytest.approx(1.0, abs=0.05)
    assert {record["weight"] for record in read_jsonl(tmp_path / "metrics.jsonl")} == {buffer}


def test_repeated_arrivals_with_delay_compensation_are_rejected(tmp_path):
    strategy = {"name": "fedbuff", "buffer": 4, "compensate": 0.1}
    with pytest.raises(ConfigError, match="use a buffer of at most 3"):
        constant_session(tmp_path, [2] * 3, [1.0] * 3, strategy=strategy, simulate={})


def test_real_time_ssp_resumes_with_each_partys_update_count(tmp_path):
    tree = {"pace": {"name": "ssp", "bound": 0}}
    constant_session(tmp_path, [2] * 3, [1.0] * 3, rounds=4, **tree).run()
    constant_session(tmp_path, [2] * 3, [1.0] * 3, rounds=9, resume=True, **tree).run()
    order = [record["cohort"][0] for record in read_jsonl(tmp_path / "metrics.jsonl")]
    assert [sorted(order[start : start + 3]) for start in (0, 3, 6)] == [[0, 1, 2]] * 3


@pytest.mark.parametrize(
    ("training", "tree"),
    [
        ({}, {}),
        ({"optimizer": {"name": "AdamW", "lr": 0.01}, "keep_optimizer": True}, {}),
        ({"optimizer": {"name": "LBFGS", "max_iter": 2}}, {}),
        ({"executor": "hogwild"}, {}),
        ({}, {"strategy": "scaffold"}),
        ({}, {"strategy": "ditto"}),
        ({}, {"strategy": "easgd"}),
        ({}, {"exchange": {"overlap": True}}),
        ({}, {"strategy": "fedasync", "simulate": {}}),
    ],
)
def test_pruned_weights_stay_zero_in_every_local_step(tmp_path, training, tree):
    densities = []

    class Watched(nn.Linear):
        def forward(self, x):
            if self.training:
                densities.append((self.weight != 0).float().mean().item())
            return super().forward(x)

    rng = np.random.default_rng(0)
    x = rng.normal(size=(36, 6)).astype(np.float32)
    y = np.arange(36) % 4
    prune = {"name": "magnitude", "keep": 0.5, "rounds": 2}
    training = {"steps": 3, "batch_size": 4, "executor": "loop", "prune": prune, **training}
    session_of(
        tmp_path, x, y, np.arange(36) // 12, lambda: Watched(6, 4), rounds=5, training=training, **tree
    ).run()
    assert densities[0] == 1.0
    assert set(densities[-6:]) == {0.5}


def test_batched_training_keeps_the_pruning_mask_like_the_loop(tmp_path):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(36, 6)).astype(np.float32)
    y = np.arange(36) % 4
    training = {"steps": 3, "batch_size": 4, "prune": {"name": "lottery", "keep": 0.5, "rounds": 2}}
    loop, vmap = (
        session_of(
            tmp_path / name, x, y, np.arange(36) // 12, lambda: nn.Linear(6, 4), rounds=4,
            training={**training, "executor": name},
        ).run().model.weight
        for name in ("loop", "vmap")
    )  # fmt: skip
    torch.testing.assert_close(vmap, loop)
