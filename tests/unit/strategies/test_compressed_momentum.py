"""Server momentum under error feedback: delay compensation, the oscillation guard, and the warnings."""

from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from laws.interfaces import INTERFACES, linear, unequal_features
from laws.training_laws import config, params_of, run
from support.plans import algorithm_of

import hpc_fl
from benchmarks.compression import compare, compare_with_unrotated
from benchmarks.compression.tasks import TASKS, Case, score_and_alarm
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.engine.advice.notices import accuracy_warnings
from hpc_fl.strategies.momentum import momentum_step


@pytest.mark.parametrize("nesterov", [False, True])
def test_the_extrapolation_keeps_the_step_of_a_steady_update(nesterov):
    steps = []
    for lookahead in (0.0, 2.0):
        params = torch.zeros(1)
        momentum = torch.tensor([10.0])
        momentum_step(
            params, torch.ones(1), momentum, lr=0.7, beta=0.9, lookahead=lookahead, nesterov=nesterov
        )
        steps.append(params.item())
    assert steps == pytest.approx([7.0, 7.0])


@pytest.mark.every_case
@pytest.mark.parametrize(("codec", "needs_guard"), [("onebit", False), ("unrotated", True)])
def test_fedavgm_with_one_bit_ends_near_its_dense_loss_on_unequal_features(codec, needs_guard):
    (dense, _), (compressed, alarm) = (
        score_and_alarm(Case("regression", 120, "fedavgm", "SGD", one), 0, Path())
        for one in ("identity", codec)
    )
    assert compressed < 1.5 * dense
    assert alarm == needs_guard


@pytest.mark.slow
def test_top_k_that_swings_at_a_constant_size_warns_and_learns(caplog):
    task = unequal_features(lr=0.1, momentum=0.9, rounds=120, steps=5, batch=32, ranks=4)
    assert task.error(INTERFACES["FedAvg"](task, "topk")) <= 0.06
    assert "residuals are now damped" in caplog.text


@pytest.mark.parametrize("exchange", [{}, {"collective": "allgather"}, {"warmup": 2}])
def test_a_run_resumes_exactly_before_and_after_the_guard_has_acted(exchange, tmp_path, capsys):
    task = TASKS["regression"]

    def weights(folder, *ends):
        for rounds in ends:
            settings = (
                Case("regression", rounds, "fedavgm", "SGD", "unrotated").config(0).model_dump(mode="json")
            )
            settings["exchange"] |= exchange
            options = {"model": task.model, "dataset": task.data(Path()), "run_dir": folder, "resume": True}
            asked = hpc_fl.make_config(settings | {"parties": 2})
            result = run_ranks(2, lambda ranks: hpc_fl.train(asked, transport=ranks, **options))[0]  # noqa: B023
        return result.model.weight

    whole = weights(tmp_path / "whole", 40)
    assert "residuals are now damped" in capsys.readouterr().err
    assert torch.equal(weights(tmp_path / "resumed", 7, 38, 40), whole)


@pytest.mark.parametrize(
    ("strategy", "codec", "changes"),
    [
        ("fedadam", "topk", True),
        ({"name": "diloco", "fragments": 2}, "onebit", True),
        ("fedavg", {"name": "onebit", "block": 64}, False),
        ("fedavg", "onebit", True),
        ("fedavgm", "bf16", False),
    ],
)
def test_the_compensation_changes_only_momentum_under_a_coarse_codec(strategy, codec, changes, tmp_path):
    def trained(name, **exchange):
        settings = {"strategy": strategy, "exchange": {"codec": codec, **exchange}, "training": {"steps": 4}}
        return run_ranks(2, lambda ranks: params_of(run(ranks, tmp_path / name, **settings)))[0]

    assert torch.equal(trained("default"), trained("off", delay_compensation=False)) != changes


def test_one_rank_encodes_nothing_and_so_corrects_nothing(tmp_path):
    dense = run(solo(), tmp_path / "dense", strategy="fedavgm")
    idle = run(solo(), tmp_path / "idle", strategy="fedavgm", exchange={"codec": "onebit"})
    torch.testing.assert_close(params_of(idle), params_of(dense))


def test_the_benchmark_compresses_in_two_levels_on_several_nodes_beside_a_dense_run():
    cases = (Case("fashion", 1, "fedavg", "SGD", codec, 4, 2) for codec in ("identity", "onebit"))
    assert [case.config(0).exchange.levels for case in cases] == [1, 2]


def test_the_benchmark_accepts_a_warning_only_outside_the_main_strategies_with_one_bit():
    def holds(strategy, codec, lost):
        return compare(Case("fashion", 120, strategy, "Adam", codec), [80 - lost] * 3, [80.0] * 3).holds

    assert (holds("fedavgm", "onebit", 1), holds("fedavgm", "onebit", 2.5)) == (True, False)
    assert (holds("fedprox", "onebit", 2), holds("fedprox", "onebit", 4)) == (True, False)
    assert holds("fedavgm", "topk", 9)
    assert not holds("diloco", "topk", 9), "it starts ahead, and so does not warn"
    assert not holds("fedavgm", "qtopk", 2.5)
    regression = Case("regression", 120, "fedavg", "SGD", "onebit")
    verdicts = [
        compare(regression, [loss] * 3, [1.0] * 3, alarms).holds
        for loss, alarms in ((1.9, 0), (2.1, 0), (1, 1))
    ]
    assert verdicts == [True, False, False]


@pytest.mark.parametrize(
    ("found", "holds"), [([79, 81, 79.5], True), ([78, 79, 78.5], False), ([81] * 3, True)]
)
def test_the_benchmark_allows_one_bit_two_standard_errors_below_its_unrotated_form(found, holds):
    assert (
        compare_with_unrotated(Case("fashion", 120, "fedavg", "SGD", "onebit"), found, [80] * 3).holds
        is holds
    )


@pytest.mark.parametrize(
    ("strategy", "optimizer", "codec", "rounds", "advice"),
    [
        ("fedavg", "SGD", "topk", 30, "matches that), or train at least 60 rounds"),
        ("fedavg", "SGD", "topk", 60, None),
        ("fedavg", "SGD", {"name": "topk", "ratio": 0.1}, 3, None),
        ("fedavg", "AdamW", "topk", 120, "at least 480 rounds"),
        (
            "diloco",
            "Adam",
            "topk",
            1000,
            "Use exchange.codec=fourbit (or exchange.codec=onebit, if a short run matches that).",
        ),
        ("fedavgm", "Adam", "onebit", 30, None),
        ("feddyn", "SGD", "onebit", 120, "Use exchange.codec=fourbit."),
        ("fedadagrad", "SGD", "qtopk", 120, "codec=fourbit"),
        ("fedavgm", "Adam", "qtopk", 30, None),
        ("feddyn", "SGD", {"name": "qsgd", "width": 4, "rounding": "nearest"}, 120, None),
    ],
)
def test_only_the_kinds_of_run_that_lose_accuracy_warn(strategy, optimizer, codec, rounds, advice):
    training = {"optimizer": {"name": optimizer}}
    exchange = {"codec": codec}
    asked = config(strategy=strategy, training=training, exchange=exchange, rounds=rounds)
    not_ahead = replace(algorithm_of(asked, 4), why_not_ahead="a callback has on_trained")
    texts = accuracy_warnings(asked, not_ahead)
    assert [str(advice) in text for text in texts] == [True] * (advice is not None)
    assert not list(accuracy_warnings(asked, algorithm_of(asked, 1))), "one rank encodes nothing"


def test_the_warning_is_among_the_first_events(tmp_path):
    run_ranks(2, lambda ranks: run(ranks, tmp_path, exchange={"codec": "topk"}, rounds=1))
    assert "only every 100 rounds" in (tmp_path / "events.jsonl").read_text().partition("RoundFinished")[0]


@pytest.mark.parametrize("strategy", ["fedavgm", "diloco"])
def test_the_extrapolation_is_stable_after_many_local_steps_on_elements_without_delay(strategy, tmp_path):
    """Rank 1 loses nothing of a matrix with one row."""
    whole = TASKS["regression"].data(Path())
    losses = {}
    x, y = whole.train.rows(np.arange(4000))
    data = hpc_fl.from_arrays("one output", x, y[:, :1], x, y[:, :1])
    for codec in ("identity", "lowrank"):
        settings = Case("regression", 30, strategy, "SGD", "identity").config(0).model_dump(mode="json")
        settings["training"] |= {"steps": 20, "optimizer": {"lr": 0.1}}
        asked = hpc_fl.make_config(settings | {"parties": 2, "exchange": {"codec": codec}})
        start = partial(
            hpc_fl.train, asked, model=lambda: linear(256), dataset=data, run_dir=tmp_path / codec
        )
        losses[codec] = run_ranks(2, lambda ranks, start=start: start(transport=ranks).loss)[0]
    assert losses["lowrank"] < 2 * losses["identity"]
