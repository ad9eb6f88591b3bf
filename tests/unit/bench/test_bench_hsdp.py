"""``benchmarks.hsdp``: its targets, its input errors, and a few steps on the virtual cluster."""

import math
from importlib.util import find_spec

import pytest
import torch

from benchmarks import hsdp
from benchmarks.hsdp.llama import DEFAULT, PLAIN, unigram_loss
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.errors import ConfigError, DataError

pytestmark = [
    pytest.mark.skipif(
        not (find_spec("transformers") and hasattr(torch.optim, "Muon")), reason="needs transformers and Muon"
    ),
    pytest.mark.not_in_ci,
]


@pytest.fixture
def text(tmp_path):
    (tmp_path / "text.txt").write_text("abcdefgh" * 500)
    return str(tmp_path / "text.txt")


def test_the_unigram_loss_of_equally_frequent_characters_is_their_entropy(text):
    assert unigram_loss(text) == pytest.approx(math.log(8), rel=1e-3)


@pytest.mark.parametrize(
    ("plain", "ours", "other_rates", "missed"),
    [
        (1.0, (1.009, 1.009), math.nan, []),
        (1.0, (1.0, 1.015), 1.1, ["the default: seed 1"]),
        (1.0, (1.009, 1.013), 1.1, ["the default: seed 1", "the default: mean"]),
        (1.0, (1.0, 1.0), 0.99, ["HSDP at 0.002"]),
        (2.0, (2.0, 2.0), 2.1, ["HSDP"]),
    ],
)
def test_a_worse_loss_an_untuned_rate_and_a_short_run_each_miss_a_target(
    text, monkeypatch, plain, ours, other_rates, missed
):
    def loss(run):
        if run["exchange"] == DEFAULT:
            return ours[run["seed"]]
        return plain if run["lr"] == 0.001 else other_rates

    monkeypatch.setitem(hsdp._RATES, "adamw", 0.001)
    monkeypatch.setattr(hsdp, "run_worker", lambda _, runs, **__: [loss(run) for run in runs])
    [records] = hsdp.run({"case": "loss", "optimizer": "adamw", "seeds": "0,1", "lr": "200", "text": text})
    assert [one.case.removeprefix("adamw, ") for one in records if not one.holds] == missed


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"seeds": ""}, ConfigError, "seeds: got none"),
        ({"width": "12"}, ConfigError, "expected a multiple of 8"),
        ({"optimizer": "sgd"}, ConfigError, "expected any of adamw, muon"),
        ({"text": "/dev/null"}, DataError, "has 0 bytes"),
    ],
)
def test_bad_options_fail_before_any_training(options, error, message):
    with pytest.raises(error, match=message):
        next(hsdp.run({"case": "loss", **options}))


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.usefixtures("mpi", "forked")
@pytest.mark.every_case
def test_the_default_meets_the_byte_target_on_a_hosts_interface(text, need):
    reason = netns.unavailable_reason("none")
    need(not reason, reason)
    options = {"optimizer": "muon", "width": "160", "times": "3", "rate": "none", "text": text}
    [records] = hsdp.run({"case": "link", **options})
    ours, against_bf16, alone = (one for one in records if one.unit == "B")
    assert (ours.yardstick, ours.holds) == (PLAIN, True)
    assert ours.yardstick_seconds == pytest.approx(4 * ours.n, rel=0.1)
    assert against_bf16.yardstick_seconds == pytest.approx(2 * ours.n, rel=0.1)
    assert alone.ratio < 0.01 < 1 / 8 < ours.ratio
