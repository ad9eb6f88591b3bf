"""``exchange.levels`` in ``train``."""

import pytest
import torch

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
