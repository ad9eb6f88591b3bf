"""Which runs rotate their 1-bit blocks, and which keep the plain ones."""

import pytest
import torch
from laws.training_laws import config, params_of, run

from hpc_fl import make_config
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import OneBit
from hpc_fl.compression.registry import CODECS, named_codec
from hpc_fl.errors import ConfigError

PLAIN = OneBit(block=64)


def codec_of(asked):
    return asked.exchange.codec.make(CODECS, (3, 4))


@pytest.mark.parametrize(
    ("exchange", "changes", "expected"),
    [
        ({}, {}, OneBit.rotated()),
        ({"collective": "allgather"}, {}, OneBit.rotated()),
        ({"codec": {"name": "onebit", "block": 64}}, {}, PLAIN),
        ({"codec": {"name": "onebit", "block": None}}, {}, OneBit()),
        ({"codec": {"name": "onebit", "segments": True}}, {}, OneBit(segments=(3, 4))),
        ({"topology": "ring"}, {}, PLAIN),
        ({"aggregator": "median"}, {}, PLAIN),
        ({}, {"training": {"prune": {"name": "magnitude", "keep": 0.5, "rounds": 2}}}, PLAIN),
    ],
)
def test_a_run_rotates_unless_it_sets_the_layout_prunes_or_takes_no_global_mean(exchange, changes, expected):
    asked = config(exchange={"codec": "onebit"} | exchange, **changes)
    assert codec_of(asked) == codec_of(make_config(asked.model_dump(mode="json"))) == expected


def test_a_dumped_configuration_still_takes_a_topology_or_a_block():
    tree = config(exchange={"codec": "onebit"}).model_dump(mode="json")
    exchange = tree["exchange"]
    assert codec_of(make_config(tree | {"exchange": exchange | {"topology": "ring"}})) == PLAIN
    exchange["codec"]["block"] = 32
    assert codec_of(make_config(tree)) == OneBit(block=32)


def test_scripts_and_chains_keep_the_plain_blocks():
    assert named_codec("onebit") == PLAIN
    with pytest.raises(ConfigError, match="a chain does not rotate"):
        config(exchange={"codec": {"name": "chain", "values": {"name": "onebit", "block": "auto"}}})


def test_a_run_that_began_with_plain_blocks_resumes_with_them_from_its_bare_name(tmp_path):
    plain = {"codec": {"name": "onebit", "block": 64}}

    def rank(ranks):
        run(ranks, tmp_path / "resumed", rounds=2, exchange=plain)
        resumed = run(ranks, tmp_path / "resumed", resume=True, exchange={"codec": "onebit"})
        assert torch.equal(params_of(resumed), params_of(run(ranks, tmp_path / "whole", exchange=plain)))

    run_ranks(2, rank)
