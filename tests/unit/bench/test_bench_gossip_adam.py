"""The benchmark of gossip with AdamW: its training loop and its verdicts."""

import math
from dataclasses import replace

import pytest
from laws.horovod_ranks import on_ranks

from benchmarks.gossip import adam

pytestmark = pytest.mark.not_in_ci

COMPENSATED = "ring, compensated"


def test_own_models_and_consensus_each_fail_beyond_two_per_cent():
    baseline = [[1.0, 1.0], [3.0, 3.0]]
    records = adam.records(COMPENSATED, [[1.05, 1.0], [3.05, 3.06]], baseline, 4)
    assert [(one.case.rpartition(": ")[2], one.holds) for one in records] == [
        ("own models", False),
        ("after consensus", True),
    ]


def test_each_method_lowers_the_held_out_loss(tmp_path):
    (tmp_path / "text").write_text("abcde" * 401)
    workload = adam.SmallDecoder(replace(adam.SmallDecoder.default, steps=5), [str(tmp_path / "text")])
    for method in adam.METHODS.values():
        [losses] = on_ranks(1, lambda method=method: adam.train(workload, method.arguments, 0))
        assert max(losses) < 0.8 * math.log(5)
