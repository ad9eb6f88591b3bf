"""Step-ahead error feedback in ``train``: its formula, its effect, and the runs that must not have it."""

from pathlib import Path

import numpy as np
import pytest
import torch
from laws.interfaces import linear
from laws.training_laws import QUIET, config, params_of, run
from support.plans import algorithm_of

import hpc_fl
from benchmarks.compression.tasks import Case, final_score
from hpc_fl.collectives import reduction
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import OneBit, TopK, decode
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.plan.components import make_strategy
from hpc_fl.strategies import DiLoCo, FedAdam, FedAvg, FedAvgM
from hpc_fl.strategies.step_ahead import write_shift

X, Y = torch.randn(40, 12, generator=torch.Generator().manual_seed(0)).split([11, 1], 1)
OWNERS = np.repeat([0, 1], [30, 10])
ROUNDS = 6
LR = 0.2


def in_plain_torch(share):
    """Return the weights of FedAvg with top-1 on two ranks, whose parties take one step a round."""
    model = torch.zeros(11)
    residuals = torch.zeros(2, 11)
    for _ in range(ROUNDS):
        arrived = torch.zeros(11)
        for party, residual in enumerate(residuals):
            x = X[party == OWNERS]
            y = Y[party == OWNERS, 0]
            weight = len(x) / len(X)
            start = model + share * residual / max(weight, 1 / 2)
            residual.sub_(weight * LR * 2 * x.T @ (x @ start - y) / len(x))
            largest = residual.abs().argmax()
            arrived[largest] += residual[largest]
            residual[largest] = 0
        model += arrived
    return model


class Inspector(Callback):
    def on_trained(self, trained, params, weights):
        """Stand for code that takes ``params + trained.update`` for a party's model."""


class Observer(Inspector):
    allows_step_ahead = True


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("switch", "callbacks", "share"),
    [(None, [], 0.15), (False, [], 0), (None, [Inspector()], 0), (None, [Observer()], 0.15)],
)
def test_parties_start_ahead_unless_it_is_off_or_a_rank_inspects_them(switch, callbacks, share, tmp_path):
    asked = hpc_fl.make_config({
        "parties": 2, "rounds": ROUNDS, "partition": "natural", "telemetry": QUIET,
        "exchange": {"codec": {"name": "topk", "k": 1}, "delay_compensation": switch},
        "training": {"epochs": 1, "batch_size": 40, "optimizer": {"lr": LR}, "executor": "loop"},
    })  # fmt: skip
    data = hpc_fl.from_arrays("task", X.numpy(), Y.numpy(), X.numpy(), Y.numpy(), groups=OWNERS)

    def rank(transport):
        given = {"dataset": data, "run_dir": tmp_path, "callbacks": callbacks * transport.rank}
        return hpc_fl.train(asked, model=lambda: linear(11), transport=transport, **given).model.weight[0]

    torch.testing.assert_close(run_ranks(2, rank)[0], in_plain_torch(share))


def one_bit_in_plain_torch(x, y):
    """Return the weights of FedAvg with rotated 1-bit on two equal ranks, each of which owns one block."""
    model = torch.zeros(512)
    residuals = torch.zeros(2, 2, 256)
    of_sums = torch.zeros(2, 256)

    def send(residual, round_):
        decode(OneBit.rotated().at(round_, 0).encode(residual), sent := torch.empty(256))
        residual -= sent
        return sent

    for round_ in range(ROUNDS):
        for party, (own_x, own_y) in enumerate(zip(x.chunk(2), y.chunk(2), strict=True)):
            start = model + 0.15 * 2 * residuals[party].flatten()
            update = (-0.01 * own_x.T @ (own_x @ start - own_y[:, 0]) / len(own_x)).view(2, 256)
            residuals[party, 1 - party] += update[1 - party]
            of_sums[party] += update[party]
            of_sums[1 - party] += send(residuals[party, 1 - party], round_)
        model += torch.cat([send(one, round_) for one in of_sums])
    return model


def test_one_bit_starts_ahead_by_what_a_rank_has_not_sent_to_the_other_owners(tmp_path):
    x, y = torch.randn(40, 513, generator=torch.Generator().manual_seed(0)).split([512, 1], 1)
    asked = hpc_fl.make_config({
        "parties": 2, "rounds": ROUNDS, "partition": "natural", "telemetry": QUIET,
        "exchange": {"codec": "onebit"},
        "training": {"epochs": 1, "batch_size": 40, "optimizer": {"lr": 0.01}, "executor": "loop"},
    })  # fmt: skip
    data = hpc_fl.from_arrays("task", *[x.numpy(), y.numpy()] * 2, groups=np.repeat([0, 1], 20))
    given = {"model": lambda: linear(512), "dataset": data, "run_dir": tmp_path}
    found = run_ranks(2, lambda ranks: hpc_fl.train(asked, transport=ranks, **given).model.weight[0])[0]
    torch.testing.assert_close(found, one_bit_in_plain_torch(x, y))


@pytest.mark.parametrize("codec", [TopK(ratio=0.1), OneBit.rotated()], ids=["topk", "onebit"])
@pytest.mark.parametrize("n", [7, 3001])
def test_all_ranks_of_a_node_start_ahead_by_the_nodes_whole_residual(codec, n):
    def rank(transport):
        summing = reduction(transport, codec, mean=False, levels=2)
        before, _ = summing.unsent(torch.ones(n), 0.0)
        summing.allreduce(torch.randn(n, generator=torch.Generator().manual_seed(transport.rank)))
        return before, *summing.unsent(torch.ones(n), 2.0**transport.rank), summing.state()["residual"]

    befores, found, shares, slices = zip(*run_ranks(6, rank, hosts="ababab"), strict=True)
    assert not any(one.any() for one in befores)
    assert shares == (21, 42) * 3
    assert all(torch.equal(one, sum(slices[rank % 2 :: 2])) for rank, one in enumerate(found))
    assert found[1].any()


@pytest.mark.parametrize(
    ("strategy", "factor"),
    [
        (FedAvg(), 0.15),
        (DiLoCo(), 1.05),
        (FedAdam(), 0.15),
        (FedAvgM(momentum=0.99), 1.5),
        (FedAdam(lr=1), 1.5),
    ],
)
def test_the_shift_follows_the_servers_gain_up_to_a_stable_bound(strategy, factor):
    unsent = 0.01 * X[0].sign()
    second_moment = 0.009**2 - 0.01 * (4 * unsent) ** 2  # Its root is 0.009 once the residual has arrived.
    write_shift(out := torch.empty(11), unsent, 0.25, strategy, {"v": second_moment})
    torch.testing.assert_close(out, 4 * factor * unsent)


@pytest.mark.parametrize(
    "changes",
    [
        {"training": {"dp": {"norm": 1.0, "multiplier": 1.0}}},
        {"exchange": {"codec": "topk", "transforms": [{"name": "clip", "norm": 1.0}]}},
        {"training": {"local": "support.local_functions:train"}},
        {"exchange": {"codec": "topk", "overlap": True}},
        {"exchange": {"codec": {"name": "onebit", "block": 64}}},
        {"strategy": "fedprox"},
        {"strategy": "hpc_fl.strategies:FedAvgM"},
    ],
    ids=["DP-SGD", "clipping", "own training", "overlap", "unrotated", "FedProx", "own strategy"],
)
def test_private_runs_own_code_and_unmeasured_methods_start_from_the_global_model(changes):
    assert algorithm_of(config(exchange={"codec": "topk"}), 2).starts_ahead
    assert not algorithm_of(config(**{"exchange": {"codec": "topk"}} | changes), 2).starts_ahead


@pytest.mark.parametrize(
    "exchange", [{"codec": "qtopk"}, {"codec": "topk", "warmup": 1}, {"codec": "onebit"}]
)
def test_a_sampled_run_resumes_exactly(exchange, tmp_path):
    settings = {"strategy": "fedadam", "exchange": exchange, "cohort": {"name": "uniform", "size": 2}}

    def rank(ranks):
        run(ranks, tmp_path / "resumed", rounds=3, **settings)
        resumed = run(ranks, tmp_path / "resumed", rounds=5, resume=True, **settings)
        assert torch.equal(
            params_of(resumed), params_of(run(ranks, tmp_path / "whole", rounds=5, **settings))
        )

    run_ranks(3, rank)


ADAM = {"steps": 2, "executor": "loop", "optimizer": {"name": "AdamW", "lr": 0.01}}


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("changes", "residuals"),
    [
        ({}, 1.5),
        ({"training": {"steps": 2}}, 1.05),
        ({"exchange": {"codec": "qtopk"}}, 1.05),
        ({"strategy": "fedavgm"}, 1.5),
        ({"strategy": {"name": "diloco", "lr": 1, "momentum": 0}}, 0.15),
    ],
)
def test_only_diloco_with_an_adaptive_optimiser_and_one_bit_starts_further_ahead(changes, residuals):
    asked = config(**{"strategy": "diloco", "training": ADAM, "exchange": {"codec": "onebit"}} | changes)
    write_shift(out := torch.empty(11), X[0], 1.0, make_strategy(asked), {}, algorithm_of(asked, 2).shift)
    torch.testing.assert_close(out, residuals * X[0])


class Lookaheads(hpc_fl.Callback):
    def __init__(self):
        self.seen = set()

    def after_server_step(self, params, round_):
        self.seen.add(round_.lookahead)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("changes", "callbacks", "is_bounded"),
    [({}, [], True), ({}, [Inspector()], False), ({"strategy": "fedavgm"}, [], False)],
)
def test_only_diloco_that_starts_ahead_keeps_to_its_stable_extrapolation(
    changes, callbacks, is_bounded, tmp_path
):
    asked = config(**{"strategy": "diloco", "training": ADAM, "exchange": {"codec": "onebit"}} | changes)
    given = {"run_dir": tmp_path, "callbacks": [lookaheads := Lookaheads(), *callbacks]}
    run_ranks(2, lambda one: hpc_fl.train(asked, transport=one, **given))
    stable = make_strategy(asked).longest_lookahead()
    assert stable < 2
    assert lookaheads.seen == {stable if is_bounded else 2}


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("changes", "callbacks", "warns"),
    [
        ({}, [], False),
        ({}, [Inspector()], True),
        ({"strategy": {"name": "diloco", "fragments": 2}}, [], True),
        ({"strategy": "hpc_fl.strategies:DiLoCo"}, [], True),
        ({"strategy": {"name": "diloco", "momentum": 0}}, [Inspector()], False),
        ({"training": {"steps": 2, "executor": "loop"}}, [Inspector()], False),
        ({"exchange": {"codec": {"name": "onebit", "block": 64}}}, [], False),
    ],
)
def test_diloco_with_adam_names_four_bits_if_it_cannot_start_ahead(
    changes, callbacks, warns, tmp_path, caplog
):
    asked = config(**{"strategy": "diloco", "training": ADAM, "exchange": {"codec": "onebit"}} | changes)
    run_ranks(
        2, lambda one: hpc_fl.train(asked, transport=one, run_dir=tmp_path, callbacks=callbacks * one.rank)
    )
    assert sum("step-ahead" in text and "=fourbit" in text for text in caplog.messages) == warns


def test_fedavgm_with_top_k_ends_near_its_dense_loss_without_damping(capsys):
    dense, compressed = (
        final_score(Case("regression", 120, "fedavgm", "SGD", codec), 0, Path())
        for codec in ("identity", "topk")
    )
    assert compressed < 4 * dense
    assert "damped" not in capsys.readouterr().err
