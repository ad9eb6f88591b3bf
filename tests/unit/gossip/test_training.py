"""The rules of compressed gossip: their names, their warnings, and their use by every interface."""

from contextlib import closing

import numpy as np
import pytest
import torch
from torch import nn

import hpc_fl
from benchmarks.gossip.strategies import records_of
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.compression import QSGD, Identity, OneBit, TopK
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.gossip.topology import Schedule, directed_ring, exponential, one_peer_exponential, ring
from hpc_fl.gossip.training import RULES, GossipRun, choose, warnings_of
from hpc_fl.optimizers import DecentralisedOptimizer
from hpc_fl.strategies import D2, DPSGD, GradientTracking, NoLoCo, QuasiGlobal

SIGNS = OneBit(block=64)
SPARSE = TopK(ratio=0.05)
RUNS = {
    "leaky_signs": ("noloco", "one_peer_exponential", "onebit"),
    "leaky_sparse": ("dpsgd", "one_peer_exponential", "topk"),
    "lookahead_outer_momentum": ("noloco", "ring", "onebit"),
    "choco_full_step": ("quasi_global", "ring", "onebit"),
    "choco_exact_mean": ("d2", "ring", "topk"),
    "choco_momentum": ("quasi_global", "ring", "topk"),
    "choco_linear": ("dpsgd", "ring", {"name": "randomk", "ratio": 0.2}),
    "choco_small_payload": ("dpsgd", "directed_ring", {"name": "topk", "ratio": 0.01}),
    "lookahead_periodic": ("dpsgd", "one_peer_exponential", "onebit"),
    "lookahead_cautious": ("dpsgd", "directed_ring", "onebit"),
    "lookahead_momentum": ("noloco", "exponential", "onebit"),
    "lookahead_low_degree": ("dpsgd", "ring", "topk"),
    "lookahead_full_gain": ("gradient_tracking", "ring", "onebit"),
}


def train(folder, strategy, topology, codec, **gossip):
    x = np.random.default_rng(0).normal(size=(70, 200)).astype("f4")
    settings = {
        "parties": 6, "rounds": 7, "partition": "shuffle", "strategy": strategy, "evaluate": {"every": 7},
        "exchange": {"topology": topology, "codec": codec, "gossip": gossip}, "checkpoint": {"every": None},
        "training": {"steps": 1, "executor": "loop", "optimizer": {"lr": 0.01}},
        "telemetry": {"progress": False, "report": False, "tensorboard": False},
    }  # fmt: skip
    data = hpc_fl.from_arrays("sums", x[:60], x[:60].sum(1), x[60:], x[60:].sum(1))
    result = hpc_fl.train(
        hpc_fl.make_config(settings), model=lambda: nn.Linear(200, 1), dataset=data, run_dir=folder
    )
    return result.model.weight, read_jsonl(folder / "metrics.jsonl")[-1]


@pytest.mark.parametrize("rule", RULES)
def test_the_recorded_method_repeats_a_run_bitwise(rule, tmp_path):
    weights, record = train(tmp_path / "default", *RUNS[rule])
    assert record["gossip_rule"] == rule
    fixed_step = {"step": 1.0} if record["gossip_step"] == 1 else {}
    for method in {record["gossip_method"], rule}:
        assert torch.equal(train(tmp_path / method, *RUNS[rule], method=method, **fixed_step)[0], weights)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "graph"), [("noloco", "one_peer_exponential"), ("noloco", "ring"), ("quasi_global", "base")]
)
def test_strategies_with_momentum_converge_with_compression(strategy, graph):
    (signs,), (sparse,) = records_of([1], 4, 100, [strategy], [graph])
    assert signs.ratio < 1.5
    assert sparse.ratio < 1.5 or "warns" in sparse.case


@pytest.mark.parametrize(
    ("strategy", "graph", "codec", "text"),
    [
        (D2(), ring, SIGNS, "Use gradient tracking"),
        (D2(), ring, Identity(), ""),
        (NoLoCo(), directed_ring, Identity(), "Use an undirected topology"),
        (NoLoCo(), exponential, SIGNS, ""),
        (NoLoCo(), one_peer_exponential, SIGNS, ""),
        (NoLoCo(), one_peer_exponential, SPARSE, "Use fourbit"),
        (NoLoCo(), one_peer_exponential, QSGD(4, rounding="nearest"), ""),
        (QuasiGlobal(), ring, QSGD(4, rounding="nearest"), ""),
        (DPSGD(), directed_ring, QSGD(4, rounding="nearest"), ""),
        (NoLoCo(), ring, SPARSE, ""),
        (NoLoCo(momentum=0.7), exponential, Identity(), "Use a momentum of 0.5"),
        (NoLoCo(momentum=0.9), ring, SIGNS, "Use a momentum of 0.5"),
        (NoLoCo(momentum=0.9), ring, Identity(), ""),
        (GradientTracking(), directed_ring, Identity(), "Use an undirected topology"),
        (GradientTracking(), exponential, Identity(), ""),
        (QuasiGlobal(), ring, SPARSE, "drive the models apart"),
        (DPSGD(), one_peer_exponential, SPARSE, ""),
        (DPSGD(), ring, TopK(ratio=0.001), "hardly mix"),
        (DPSGD(), ring, SPARSE, ""),
    ],
)
def test_only_risky_runs_warn(strategy, graph, codec, text):
    run = GossipRun(codec, 10_001, Schedule(graph(16)), strategy)
    found = " ".join(warnings_of(run, choose(run)))
    assert text in found if text else not found


@pytest.mark.parametrize(
    ("graph", "ratio", "method", "advice"),
    [
        (ring, 0.01, "auto", "top-k 5%"),
        (exponential, 0.01, "auto", "top-k 5%"),
        (ring, 0.1, "lookahead", "the default method"),
        (ring, 0.01, "lookahead", "top-k 5% and the default method"),
        (one_peer_exponential, 0.05, "lookahead_periodic", "the default method"),
        (directed_ring, 0.05, "auto", "an undirected topology such as ring"),
    ],
)
def test_the_stall_warning_advises_only_the_changes_that_end_it(graph, ratio, method, advice):
    def warnings(graph, ratio, method):
        run = GossipRun(TopK(ratio=ratio), 10_001, Schedule(graph(16)), DPSGD())
        return list(warnings_of(run, choose(run, method)))

    (warning,) = warnings(graph, ratio, method)
    assert warning.endswith(f"start a new run with {advice}.")
    assert not warnings(
        ring if "ring" in advice else graph,
        0.05 if "5%" in advice else ratio,
        "auto" if "default method" in advice else method,
    )


def test_the_sparsest_leaky_payload_reaches_consensus():
    schedule = Schedule(one_peer_exponential(4))
    choice = choose(GossipRun(TopK(ratio=0.031), 2000, schedule, DPSGD()))
    assert choice.rule == "leaky_sparse"
    rows = torch.randn(4, 2000, generator=torch.Generator().manual_seed(0))
    with closing(choice.models(solo(), Ledger(), (range(4),))) as mixer:
        mixer.agree(torch.zeros(2000))
        for round_ in range(300):
            mixer.mix(rows, schedule.matrix(round_), round_)
    assert rows.std(0).mean() < 0.1


def choice_of_script(transport, momentum=0.0, state=None, codec=SPARSE, every=10):
    model = FlatModel(nn.Linear(500, 1))
    model.values.zero_()
    sgd = torch.optim.SGD(model.parameters, lr=0.1)
    with closing(
        DecentralisedOptimizer(model, sgd, transport, ring(3), codec=codec, every=every)
    ) as optimizer:
        sgd.param_groups[0]["momentum"] = momentum
        if state is not None:
            optimizer.load_state_dict(state)
        optimizer.step()
        return optimizer._neighbours._choice, optimizer.state_dict()


@pytest.mark.filterwarnings("ignore:gossip. this top-k")
def test_a_scripts_state_keeps_its_rule_also_from_before_the_rules_had_names():
    def on_rank(transport):
        choice, state = choice_of_script(transport)
        assert choice.models.rotates
        assert choice_of_script(transport, 0.9, state)[0] == choice
        unnamed = {name.replace(choice.rule, "mixing"): entry for name, entry in state.items()}
        resumed_choice, resumed_state = choice_of_script(transport, 0.9, unnamed)
        assert resumed_choice == choice
        torch.testing.assert_close(resumed_state, choice_of_script(transport, 0.9, state)[1], rtol=0, atol=0)

    run_ranks(3, on_rank)


def test_the_momentum_of_one_rank_decides_for_all():
    assert (
        run_ranks(3, lambda one: choice_of_script(one, 0.9 * (one.rank == 1))[0].rule)
        == ["choco_momentum"] * 3
    )


@pytest.mark.filterwarnings("ignore:.*hardly mix")
def test_gossip_after_every_step_drops_nothing_of_a_small_payload():
    choices = run_ranks(3, lambda one: choice_of_script(one, codec=TopK(ratio=0.01), every=1)[0])
    assert choices[0].rule == "choco_small_payload"


def test_a_script_warns_of_a_stall():
    with pytest.warns(RuntimeWarning, match="may never send small updates"):
        run_ranks(3, lambda one: choice_of_script(one, codec=TopK(ratio=0.01)))
