"""What a run gets when it sets only its topology and its codec, and what earlier runs and states keep."""

import shutil

import pytest
import torch
from laws import gossip_optimizer_laws
from laws.gossip_optimizer_laws import Way, optimizer_of

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.compression import OneBit, TopK
from hpc_fl.config import make_config
from hpc_fl.core.telemetry import Ledger
from hpc_fl.engine.features.gossip.choice import choose_gossip, make_decentralised
from hpc_fl.engine.resumed_config import config_for_resume
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import CheckpointError
from hpc_fl.gossip.topology import Schedule, exponential, one_peer_exponential, ring
from hpc_fl.gossip.training import Choice, TrainingMixers


def configured_mixers(config, codec, n, schedule):
    _, choice = choose_gossip(config, make_decentralised(config), codec, n, schedule)
    return choice.models


def own_accuracy(folder, **exchange):
    settings = {
        "parties": 7, "rounds": 12, "model": "logistic", "exchange": exchange, "evaluate": {"every": 12},
        "partition": {"name": "dirichlet", "alpha": 0.1, "min_samples": 10}, "checkpoint": {"every": None},
        "training": {"executor": "vmap", "steps": 8, "batch_size": 16},
        "telemetry": {"progress": False, "report": False, "tensorboard": False},
    }  # fmt: skip
    return hpc_fl.train(make_config(settings), run_dir=folder).outcome.scores.model_accuracy["mean"]


@pytest.mark.parametrize(
    ("topology", "codec", "loss"),
    [
        ("exponential", "onebit", 0.015),
        ("ring", {"name": "topk", "ratio": 0.05}, 0.03),
        ("one_peer_exponential", "onebit", 0.06),
    ],
)
def test_own_models_on_non_iid_data_keep_up_with_dense_gossip(topology, codec, loss, tmp_path):
    dense = own_accuracy(tmp_path / "dense", topology=topology)
    assert own_accuracy(tmp_path / "default", topology=topology, codec=codec) > dense - loss


@pytest.mark.parametrize(
    ("given", "block"),
    [({}, 64), ({"block": None}, None), ({"block": 8}, 8), ({"segments": True}, None)],
)
def test_one_bit_has_a_scale_per_block_unless_the_scales_are_set(given, block):
    exchange = {"codec": {"name": "onebit", **given}, "topology": "ring"}
    assert make_config({"exchange": exchange}).exchange.codec.block == block


@pytest.mark.parametrize(
    ("changes", "gossip", "method"),
    [
        ({}, {}, "lookahead"),
        ({"strategy": "gradient_tracking"}, {}, "lookahead"),
        ({"strategy": "d2"}, {}, "choco"),
        ({"strategy": "quasi_global"}, {}, "choco"),
        ({"training": {"keep_optimizer": True, "steps": 1, "optimizer": "AdamW"}}, {}, "choco"),
        ({}, {"step": 0.3}, "choco"),
        ({}, {"method": "squeeze"}, "squeeze"),
    ],
)
def test_explicit_settings_and_strategies_that_need_the_mean_keep_their_method(changes, gossip, method):
    config = make_config({"exchange": {"topology": "ring", "codec": "topk", "gossip": gossip}, **changes})
    assert configured_mixers(config, TopK(ratio=0.01), 10_001, Schedule(ring(8))).method == method


@pytest.mark.parametrize(
    ("exchange", "ratio"),
    [
        ({"topology": "ring", "codec": "topk"}, 0.05),
        ({"topology": "ring", "codec": {"name": "topk", "ratio": 0.01}}, 0.01),
        ({"topology": "ring", "codec": {"name": "topk", "k": 3}}, None),
        ({"codec": "topk"}, 0.01),
    ],
)
def test_top_k_sends_5_per_cent_under_gossip_unless_told_otherwise(exchange, ratio):
    assert make_config({"exchange": exchange}).exchange.codec.ratio == ratio


def test_a_run_that_began_with_1_per_cent_keeps_it(tmp_path):
    settings = {"parties": 3, "rounds": 1, "model": "logistic", "training": {"steps": 1, "executor": "loop"}}
    exchange = {"topology": "ring", "codec": {"name": "topk", "ratio": 0.01}}
    quiet = {"telemetry": {"progress": False, "report": False, "tensorboard": False}}
    hpc_fl.train(make_config(settings | quiet | {"exchange": exchange}), run_dir=tmp_path)
    asked = make_config(settings | {"exchange": exchange | {"codec": "topk"}})
    assert config_for_resume(RunDir(tmp_path), asked).exchange.codec.ratio == 0.01
    assert "may never send small updates" in (tmp_path / "events.jsonl").read_text()


@pytest.mark.parametrize(("graph", "warns"), [("directed_ring", True), ("ring", False)])
def test_top_k_warns_on_the_graphs_on_which_it_still_stalls(tmp_path, graph, warns):
    own_accuracy(tmp_path, topology=graph, codec="topk")
    assert ("may never send small updates" in (tmp_path / "events.jsonl").read_text()) == warns


def test_top_k_trains_the_weights_of_features_with_small_scales():
    generator = torch.Generator().manual_seed(0)
    schedule = Schedule(exponential(5))
    curvature = 0.5 / (1 + torch.randperm(601, generator=generator))
    optimum = torch.randn(601, generator=generator)

    def loss(codec, **gossip):
        config = make_config({"exchange": {"topology": "exponential", "codec": "topk", "gossip": gossip}})
        mixer = configured_mixers(config, codec, 601, schedule)(solo(), Ledger(), (range(5),))
        rows = torch.zeros(5, 601)
        mixer.agree(rows[0])
        for round_ in range(150):
            noise = 0.05 * torch.randn(5, 601, generator=generator) * curvature.sqrt()
            mixer.mix(rows.lerp_(optimum, 1 - (1 - curvature) ** 10).add_(noise), schedule.matrix(0), round_)
        return float(((rows - optimum).square() * curvature).sum(1).mean())

    dense = loss(TopK(ratio=1.0))
    assert loss(TopK(ratio=0.05)) < 2 * dense < loss(TopK(ratio=0.05), method="lookahead")


def test_a_stored_run_resumes_with_its_earlier_defaults_from_settings_that_name_none(tmp_path, released_run):
    folder = RunDir(shutil.copytree(released_run("0d6498c9/choco_onebit"), tmp_path / "run"))
    stored = folder.kept_config()
    asked = stored.model_dump(mode="json")
    asked["exchange"] = {"topology": asked["exchange"]["topology"], "codec": "onebit"}
    resumed = config_for_resume(folder, make_config(asked)).exchange
    assert (resumed.gossip.method, resumed.codec.block) == ("choco", None)


@pytest.mark.parametrize("graph", [ring, one_peer_exponential])
def test_an_optimiser_continues_a_state_with_the_method_that_saved_it(graph, monkeypatch):
    way = Way(graph, lambda: {"codec": OneBit()})
    train = gossip_optimizer_laws.train

    def earlier(transport):
        optimizer = optimizer_of(transport, way)
        train(optimizer, transport, range(3))
        saved = optimizer.model.values.clone(), optimizer.state_dict()
        train(optimizer, transport, range(3, 6))
        return *saved, optimizer.model.values

    with monkeypatch.context() as patch:
        plain = TrainingMixers(OneBit(), period=1 if graph is ring else None)
        patch.setattr("hpc_fl.optimizers.neighbours.choose", lambda _: Choice(plain, plain))
        runs = run_ranks(3, earlier)

    def resumed(transport):
        values, state, expected = runs[transport.rank]
        optimizer = optimizer_of(transport, way)
        fresh = optimizer.state_dict()
        for name in (name for name in fresh if ".model." in name):
            with pytest.raises(CheckpointError, match="is missing"):
                optimizer.load_state_dict({key: one for key, one in fresh.items() if key != name})
        optimizer.model.load(values)
        optimizer.load_state_dict(state)
        train(optimizer, transport, range(3, 6))
        assert torch.equal(optimizer.model.values, expected)

    run_ranks(3, resumed)
