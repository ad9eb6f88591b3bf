"""``exchange.levels`` in ``train``, and the warning of a codec that saves little between nodes."""

import pytest
import torch
from laws.link_bytes import count_leaving

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.config import Config
from hpc_fl.errors import ConfigError

TOPK = {"codec": {"name": "topk", "ratio": 0.1}}


def train(folder, hosts, exchange, rounds=3, resume=False, **keys):
    telemetry = {"progress": False, "report": False}
    tree = {"parties": 6, "rounds": rounds, "training": {"steps": 1}, "telemetry": telemetry} | keys
    config = Config.model_validate(tree | {"exchange": exchange})

    def work(transport):
        result = hpc_fl.train(config, transport=transport, run_dir=folder, resume=resume)
        return torch.cat([one.detach().flatten() for one in result.model.parameters()])

    return run_ranks(len(hosts), work, hosts=hosts)[0]


def test_a_run_depends_on_its_nodes_only_with_two_levels(tmp_path):
    together, apart = (train(tmp_path / hosts, hosts, TOPK) for hosts in ("aaaa", "aabb"))
    assert torch.equal(together, apart)
    assert not torch.equal(together, train(tmp_path / "two", "aabb", TOPK | {"levels": 2}))


@pytest.mark.parametrize("exchange", [TOPK | {"warmup": 1}, {"codec": {"name": "onebit"}}], ids=str)
def test_two_levels_resume_exactly_and_on_other_nodes(exchange, tmp_path):
    exchange = exchange | {"levels": 2}
    train(tmp_path / "resumed", "aabb", exchange, 2)
    resumed = train(tmp_path / "resumed", "aabb", exchange, resume=True)
    assert torch.equal(resumed, train(tmp_path / "whole", "aabb", exchange))
    assert not torch.equal(resumed, train(tmp_path / "resumed", "aaabbb", exchange, 4, resume=True))


@pytest.mark.parametrize("exchange", [TOPK, {"codec": "onebit"}], ids=["topk", "onebit"])
def test_two_levels_start_ahead(exchange, tmp_path):
    exchange = exchange | {"levels": 2}
    behind = train(tmp_path / "behind", "aabb", exchange | {"delay_compensation": False})
    assert not torch.equal(behind, train(tmp_path / "ahead", "aabb", exchange))


@pytest.mark.parametrize(
    ("exchange", "keys", "message"),
    [
        ({}, {}, "exchange.collective: dense"),
        ({"codec": {"name": "signsgd"}}, {}, "exchange.collective: vote"),
        (TOPK | {"aggregator": "median"}, {}, "exchange.collective: allgather"),
        (TOPK | {"secure": {}}, {}, "each other's updates"),
        (
            TOPK
            | {
                "transforms": [
                    {"name": "clip", "norm": 1},
                    {"name": "noise", "multiplier": 1, "where": "central"},
                ]
            },
            {},
            "where: central",
        ),
        (TOPK, {"comm": {"servers": 1}}, "comm.servers"),
        (TOPK, {"strategy": "scaffold"}, "their own rank's message"),
        (TOPK, {"parties": 3}, "host no party"),
    ],
)
def test_runs_that_need_each_ranks_own_message_reject_two_levels(exchange, keys, message, tmp_path, caplog):
    with pytest.raises(
        (ValueError, ConfigError, SystemExit)
    ) as caught:  # Several ranks log the error and exit.
        train(tmp_path, "aabb", exchange | {"levels": 2}, **keys)
    assert message in str(caught.value) + caplog.text


def start(folder, hosts, settings, caplog):
    """Train for a round, and return the warnings about the link."""
    quiet = [
        "rounds=1",
        "parties=6",
        "training.steps=1",
        "training.executor=loop",
        "telemetry.progress=false",
        "telemetry.report=false",
    ]
    config = hpc_fl.load_config(overrides=[*quiet, *settings])
    caplog.clear()
    run_ranks(
        len(hosts), lambda transport: hpc_fl.train(config, transport=transport, run_dir=folder), hosts=hosts
    )
    return [text for text in caplog.messages if "a node's link" in text]


def topk(ratio):
    return f"exchange.codec={{name: topk, ratio: {ratio}}}"


@pytest.mark.parametrize(
    ("hosts", "settings", "remedy"),
    [
        ("aaabbb", [topk(0.2)], "exchange.levels=2"),
        ("aabb", [topk(0.05), "exchange.collective=allgather", "parties=24"], "exchange.collective=auto"),
        ("aabb", [topk(0.3), "strategy=scaffold"], "exchange.codec=fourbit"),
        ("aabb", [topk(0.4), "parties=3"], "exchange.codec=fourbit"),
        ("abb", [topk(0.5)], "exchange.codec=fourbit"),
        ("aabb", [topk(0.9), "exchange.levels=2"], "exchange.codec=fourbit"),
        ("ab", [topk(0.6), "exchange.topology=ring"], "exchange.codec=fourbit"),
        (
            "aabbcc",
            ["exchange.codec={name: qsgd, width: 8}", "exchange.collective=allgather"],
            "exchange.collective=auto",
        ),
        ("aabb", ["exchange.codec=bf16", "strategy=scaffold"], "exchange.codec=fourbit"),
    ],
    ids=str,
)
def test_a_small_saving_warns_once_with_a_remedy_that_works(
    hosts, settings, remedy, tmp_path, caplog, monkeypatch
):
    leaving = count_leaving(monkeypatch, hosts)
    (warning,) = start(tmp_path / "warned", hosts, settings, caplog)
    assert f"starts with {remedy} sends" in warning
    before = sum(leaving)
    assert not start(tmp_path / "followed", hosts, [*settings, *remedy.split()], caplog)
    assert sum(leaving) - before < 0.6 * before


@pytest.mark.parametrize(
    ("hosts", "settings"),
    [
        ("aaaa", [topk(0.9)]),
        ("aabb", []),
        ("aabb", ["exchange.codec=bf16"]),
        ("aabb", ["exchange.codec=lowrank"]),
        ("aabb", ["exchange.codec={name: threshold, eps: 0.01}"]),
        ("aabb", [topk(0.3), "exchange.aggregator=median"]),
        ("aabb", [topk(0.3), "exchange.topology=complete"]),
    ],
    ids=str,
)
def test_one_node_and_a_real_saving_get_no_warning(hosts, settings, tmp_path, caplog):
    assert not start(tmp_path, hosts, settings, caplog)
