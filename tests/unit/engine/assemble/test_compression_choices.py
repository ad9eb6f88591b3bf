"""What ``onebit`` and ``topk`` mean in each interface. Released programs rely on every row."""

from pathlib import Path

import pytest
from laws.training_laws import config

from hpc_fl import Callback
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import OneBit, TopK
from hpc_fl.compression.defaults import GOSSIP, HOROVOD, SECTION, TRAIN, UNROTATED, describe_signs
from hpc_fl.compression.registry import named_codec
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.ddp.codecs import resolve_codec
from hpc_fl.engine.session import Session
from hpc_fl.horovod.compressors import Compression
from hpc_fl.optimizers.parties.settings import codec_of

pytestmark = pytest.mark.every_case

ROTATED = OneBit.rotated()
PLAIN = OneBit(block=64)
SPARSE = TopK(ratio=0.01)
CLIP = [{"name": "clip", "norm": 1.0}]


def choices(rounds):
    """Return the codec that the built rounds encode with, and whether they start ahead."""
    exchange = rounds.streams.fragments[0].exchange if hasattr(rounds, "streams") else rounds.exchange
    coders = next(
        vars(exchange)[key] for key in ("reductions", "encoders", "mixers") if key in vars(exchange)
    )
    return next(iter(coders.values())).codec, getattr(rounds, "ahead_by", None) is not None


@pytest.mark.parametrize(
    ("exchange", "keys", "codec", "starts_ahead"),
    [
        ({}, {}, ROTATED, True),
        ({}, {"strategy": "diloco"}, ROTATED, True),
        ({}, {"strategy": "fedprox"}, ROTATED, False),
        ({}, {"strategy": {"name": "diloco", "fragments": 2}, "training": {"steps": 2}}, ROTATED, False),
        ({}, {"cohort": {"name": "all", "first": 3}}, ROTATED, False),
        ({}, {"training": {"prune": {"name": "magnitude", "keep": 0.5, "rounds": 2}}}, PLAIN, False),
        ({"overlap": True}, {}, ROTATED, False),
        ({"transforms": CLIP}, {}, ROTATED, False),
        ({"collective": "allgather"}, {}, ROTATED, False),
        ({"error_feedback": False}, {}, ROTATED, False),
        ({"delay_compensation": False}, {}, ROTATED, False),
        ({"aggregator": "median"}, {}, PLAIN, False),
        ({"topology": "ring"}, {}, PLAIN, False),
        ({"codec": {"name": "onebit", "block": 64}}, {}, PLAIN, False),
        ({"codec": "topk"}, {}, SPARSE, True),
        ({"codec": {"name": "topk", "ratio": 0.25}}, {}, TopK(ratio=0.25), False),
        ({"codec": "topk", "topology": "ring"}, {}, TopK(ratio=0.05), False),
    ],
)
def test_the_choices_of_train(exchange, keys, codec, starts_ahead, tmp_path):
    training = {"executor": "loop"} | keys.get("training", {})
    asked = config(exchange={"codec": "onebit"} | exchange, rounds=2, **keys | {"training": training})

    def rank(transport):
        session = Session(asked, transport, run_dir=tmp_path)
        session.run()
        return choices(session.federation.rounds)

    assert run_ranks(2, rank) == [(codec, starts_ahead)] * 2


class Watcher(Callback):
    def on_trained(self, trained, params, weights):
        """Stand for code that reads a party's model."""


@pytest.mark.parametrize(
    ("exchange", "callbacks", "expected"),
    [
        ({}, [], "onebit (rotated, 1/30; step-ahead)"),
        ({}, [Watcher()], "onebit (rotated, 1/30; no step-ahead, because a callback has on_trained)"),
        (
            {"transforms": CLIP},
            [],
            "onebit (rotated, 1/30; no step-ahead, because of exchange.transforms=clip)",
        ),
        ({"topology": "ring"}, [], "onebit (blocks of 64, 1/21; no step-ahead, because of gossip mode)"),
        ({"codec": "topk"}, [], "topk (1% of the elements; step-ahead)"),
        ({"codec": "bf16"}, [], "bf16"),
    ],
)
def test_the_header_says_what_the_run_got(exchange, callbacks, expected, tmp_path):
    asked = config(exchange={"codec": "onebit"} | exchange, rounds=1)
    run_ranks(2, lambda one: Session(asked, one, run_dir=tmp_path, callbacks=callbacks * one.rank).run())
    assert read_jsonl(tmp_path / "events.jsonl")[0]["facts"]["codec"] == expected


@pytest.mark.parametrize(("block", "codec"), [("auto", ROTATED), (64, PLAIN), (None, OneBit())])
def test_the_share_in_the_header_is_that_of_a_large_payload(block, codec):
    assert describe_signs({"block": block}).endswith(f"1/{4 * 2**20 / codec.nbytes(2**20):.0f}")


def test_the_table_of_the_manual_has_the_defaults():
    page = (Path(__file__).parents[4] / "docs/reference/compatibility.md").read_text()
    table = page.split("## What each interface gets")[1].split("\n## ")[0]
    cells = [line.split(" | ")[2:4] for line in table.splitlines() if line.startswith("| ")][1:]
    assert cells == [
        [describe_signs(row.options("onebit", {})), f"{row.options('topk', {})['ratio']:.0%}"]
        for row in (TRAIN, UNROTATED, GOSSIP, UNROTATED, UNROTATED, SECTION, HOROVOD)
    ]


def test_the_choices_of_the_scripts():
    assert [named_codec(name) for name in ("onebit", "topk")] == [PLAIN, SPARSE]
    assert [codec_of(one, gossips=False) for one in ("onebit", OneBit(), "topk")] == [PLAIN, PLAIN, SPARSE]
    assert [codec_of(name, gossips=True) for name in ("onebit", "topk")] == [PLAIN, TopK(ratio=0.05)]
    assert [resolve_codec(name, 1000) for name in ("onebit", "topk")] == [OneBit(), SPARSE]
    assert [Compression.onebit().codec, Compression.topk().codec] == [OneBit(block=256), SPARSE]
