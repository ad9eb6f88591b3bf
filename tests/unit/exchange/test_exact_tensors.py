"""``exchange.exact``: the tensors that bypass the codec, and nothing else."""

from pathlib import Path

import pytest
import torch
from laws.training_laws import config
from support.plans import algorithm_of
from torch import nn

import hpc_fl
from benchmarks.compression.tasks import Case, final_score
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import ConfigError

CLIP = {"name": "clip", "norm": 0.01}
CODECS = ["onebit", "topk", "qtopk", "randomk", "lowrank", "ternary", "signsgd", "qsgd", "bf16", "fourbit"]


def model():
    return nn.Sequential(nn.Linear(5, 61), nn.Tanh(), nn.Linear(61, 3))


def grouped(groups):
    return {"steps": 1, "executor": "loop", "optimizer": {"lr": 0.1}, "optimizer_groups": groups}


def trained(folder, exchange, hosts="aaa", resume=False, **keys):
    asked = config(**{"exchange": exchange, "rounds": 1, "training": grouped({})} | keys)
    given = {"model": model, "run_dir": folder, "resume": resume}
    results = run_ranks(len(hosts), lambda one: hpc_fl.train(asked, transport=one, **given), hosts=hosts)
    return results[0].model.state_dict()


@pytest.mark.parametrize(
    ("exchange", "keys"),
    [
        *(({"codec": codec}, {}) for codec in CODECS),
        ({"levels": 2}, {"hosts": "aabb"}),
        ({"collective": "allgather"}, {"hosts": "a"}),
        ({"transforms": [CLIP]}, {}),
        ({}, {"strategy": "scaffold"}),
        ({}, {"comm": {"servers": 1}}),
        ({}, {"parallel": {"party_ranks": 2}, "hosts": "aaaa"}),
    ],
    ids=str,
)
def test_only_the_named_tensors_get_their_dense_update(exchange, keys, tmp_path):
    dense = trained(tmp_path / "dense", {"transforms": exchange.get("transforms", [])}, **keys)
    found = trained(tmp_path / "coded", {"codec": "onebit", "exact": ["*.bias", "2.*"]} | exchange, **keys)
    same = {name for name in dense if torch.allclose(found[name], dense[name], rtol=0, atol=1e-7)}
    assert same == {"0.bias", "2.weight", "2.bias"}
    records = [read_jsonl(tmp_path / name / "metrics.jsonl")[0] for name in ("dense", "coded")]
    assert records[1]["bytes_dense"] == pytest.approx(records[0]["bytes_dense"], rel=0.03)


@pytest.mark.parametrize("codec", CODECS, ids=str)
def test_a_run_that_sends_every_tensor_exactly_is_dense(codec, tmp_path):
    found = trained(tmp_path / "coded", {"codec": codec, "exact": ["*"]}, rounds=3)
    torch.testing.assert_close(found, trained(tmp_path / "dense", {}, rounds=3))


ADAM = {"steps": 2, "executor": "loop", "optimizer": {"name": "AdamW", "lr": 0.01}}
STREAMED = {"name": "diloco", "fragments": 2, "delay": 1}


@pytest.mark.parametrize("codec", ["onebit", "qtopk", "lowrank"])
@pytest.mark.parametrize("strategy", ["fedavgm", "diloco", STREAMED, "fedadam"], ids=str)
def test_server_momentum_stays_dense_if_every_tensor_is_exact(strategy, codec, tmp_path):
    keys = {"strategy": strategy, "training": ADAM, "rounds": 4}
    found = trained(tmp_path / "coded", {"codec": codec, "exact": ["*"]}, **keys)
    torch.testing.assert_close(found, trained(tmp_path / "dense", {}, **keys), rtol=0, atol=1e-4)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("strategy", "keys"),
    [
        ("fedavgm", {}),
        ("diloco", {}),
        ({"name": "diloco", "fragments": 2}, {}),
        ("diloco", {"parallel": {"party_ranks": 2}, "hosts": "aaaa"}),
    ],
    ids=str,
)
def test_the_server_extrapolates_only_the_encoded_tensors(strategy, keys, tmp_path):
    # The first fragment is 0.weight. The second one then trains alike in both runs.
    exchange = {"codec": "onebit", "exact": ["*.weight"]}
    keys = {"strategy": strategy, "training": ADAM} | keys
    found = trained(tmp_path / "compensated", exchange, **keys)
    plain = trained(tmp_path / "plain", exchange | {"delay_compensation": False}, **keys)
    same = {name for name in plain if torch.equal(found[name], plain[name])}
    assert same == {"0.weight", "2.weight"}


@pytest.mark.parametrize("collective", ["auto", "allgather"])
def test_a_huge_exact_update_adds_no_noise_to_its_neighbours(collective, tmp_path):
    exchange = {"codec": "onebit", "collective": collective}
    slow, fast = (
        trained(tmp_path / str(lr), exchange, training=grouped({"0.bias": {"lr": lr}})) for lr in (1, 99)
    )
    assert [name for name in slow if not torch.equal(slow[name], fast[name])] == ["0.bias"]


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("groups", "exchange", "expected"),
    [
        ({"0.*": {"lr": 0.5}}, {}, {"0.bias"}),
        ({"0.*": {"lr": 0.1}, "2.*": {"weight_decay": 0.1}}, {}, set()),
        ({"0.*": {"lr": 0.5}}, {"exact": []}, set()),
        ({"0.*": {"lr": 0.5}}, {"exact": ["2.bias"]}, {"2.bias"}),
        ({"0.*": {"lr": 0.5}}, {"codec": "identity"}, set()),
        ({"0.*": {"lr": 0.5}}, {"codec": "signsgd"}, set()),
        ({"0.*": {"lr": 0.5}}, {"codec": {"name": "chain", "values": "signsgd"}}, set()),
        ({"0.*": {"lr": 0.5}}, {"codec": "hpc_fl.compression:SignSGD"}, set()),
        ({"0.*": {"lr": 0.5}}, {"codec": "chain"}, {"0.bias"}),
    ],
)
def test_the_default_is_the_small_tensors_with_another_rate(groups, exchange, expected):
    asked = config(exchange={"codec": "qtopk"} | exchange, training=grouped(groups))
    assert algorithm_of(asked, 2, model()).exact == expected


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("exchange", "keys"),
    [
        ({"topology": "ring"}, {}),
        ({"aggregator": "median"}, {}),
        ({"codec": "randomk", "secure": {}}, {}),
        (
            {"transforms": [CLIP, {"name": "noise", "multiplier": 1.0, "where": "local"}]},
            {"strategy": {"name": "fedavg", "weighting": "equal"}},
        ),
        ({"error_feedback": {"momentum": 0.5}}, {}),
        ({"codec": "topk", "error_feedback": {"local": True}}, {}),
        ({"collective": "allgather"}, {"simulate": {"attack": {"name": "sign_flip", "parties": 1}}}),
        ({"codec": "qsgd"}, {"cohort": {"name": "ornstein_uhlenbeck", "size": 2}}),
    ],
    ids=str,
)
def test_a_run_that_cannot_support_the_key_refuses_it_and_has_no_default(exchange, keys):
    def exact(patterns):
        section = {"codec": "onebit", "exact": patterns} | exchange
        asked = config(exchange=section, training=grouped({"0.bias": {"lr": 0.5}}), **keys)
        return algorithm_of(asked, 2, model()).exact

    assert exact(None) == exact([]) == set()
    with pytest.raises(ConfigError, match=r"exchange\.exact"):
        exact(["0.bias"])


def test_a_pattern_that_matches_nothing_is_refused_with_the_names(tmp_path):
    with pytest.raises(ConfigError, match=r"'bias' matches no parameter.*0\.bias"):
        trained(tmp_path, {"codec": "onebit", "exact": ["bias"]}, hosts="a")


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["onebit", "qtopk"])
def test_a_physical_coefficient_is_learnt_as_in_a_dense_run(codec):
    dense, found = (
        final_score(Case("physical", 20, "fedavg", "Adam", one, 2), 0, Path()) for one in ("identity", codec)
    )
    assert found < 2 * dense
