"""FedAvg between parties of one rank: its results against ``train``, its saved state and its errors."""

import io

import numpy as np
import pytest
import torch
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import OneBit
from hpc_fl.errors import CheckpointError, CodecError, ConfigError
from hpc_fl.optimizers import DiLoCo, FedAvg
from hpc_fl.strategies import FedProx

SIZES = (11, 23, 17)
RANDOM = np.random.default_rng(0)
DATA = [
    (RANDOM.normal(one, size=(n, 5)).astype("f4"), RANDOM.integers(2, size=n)) for one, n in enumerate(SIZES)
]
torch.manual_seed(0)
INITIAL = nn.Sequential(nn.Linear(5, 31), nn.BatchNorm1d(31), nn.Tanh(), nn.Linear(31, 2)).state_dict()


def make():
    model = nn.Sequential(nn.Linear(5, 31), nn.BatchNorm1d(31), nn.Tanh(), nn.Linear(31, 2))
    model.load_state_dict(INITIAL)
    return model


def values(model):
    return torch.cat([one.flatten() for one in model.state_dict().values() if one.is_floating_point()])


def work(model, party, optimizer=None, steps=2):
    optimizer = optimizer or torch.optim.SGD(model.parameters(), 0.1)
    x, y = map(torch.as_tensor, DATA[party])
    for _ in range(steps):
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()


def federated(rounds=3, *, finish=False, **options):
    def on_rank(transport):
        model = make()
        weight = 1 if "topology" in options else SIZES[transport.rank]
        federation = FedAvg(model, transport, weight=weight, **options)
        for _ in range(rounds):
            work(model, transport.rank)
            federation.round()
        if finish:
            federation.finish()
        federation.close()
        return values(model)

    return run_ranks(len(SIZES), on_rank)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"strategy": "fedavgm"},
        {"strategy": "fedadam"},
        {"topology": "star"},
        {"topology": "directed_ring", "strategy": "sgp"},
    ],
    ids=str,
)
def test_the_model_is_that_of_train_with_its_running_statistics(options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sites = {f"site {number}": (*part, *part) for number, part in enumerate(DATA)}
    config = {
        "rounds": 3,
        "strategy": options.get("strategy", "fedavg"),
        "exchange": {"topology": options.get("topology")},
        "training": {"epochs": 2, "batch_size": 32, "optimizer": {"name": "SGD", "lr": 0.1, "momentum": 0}},
    }
    result = hpc_fl.train(hpc_fl.make_config(config), model=make, dataset=sites)
    for found in federated(finish="topology" in options, **options):
        torch.testing.assert_close(found, values(result.model), rtol=1e-3, atol=2e-4)


def test_a_named_codec_gets_the_settings_of_train():
    def settings(codec, **options):
        return FedAvg(
            make(), run_ranks(1, lambda transport: transport)[0], codec=codec, **options
        )._rounds.codec

    for name, topology in (("onebit", "complete"), ("topk", None), ("topk", "complete")):
        section = hpc_fl.make_config({"exchange": {"codec": name, "topology": topology}}).exchange.codec
        found = settings(name, topology=topology)
        assert all(
            getattr(found, key) == section.options()[key] for key in {"ratio", "block"} & {*vars(found)}
        )
    assert settings(OneBit()) == settings("onebit") == OneBit(block=64)


@pytest.mark.parametrize(
    "options",
    [
        {"codec": "onebit", "strategy": "fedavgm"},
        {"codec": "topk", "strategy": "fedadam"},
        {"codec": "lowrank"},
        {"codec": "onebit", "topology": "ring"},
        {"codec": "topk", "topology": "one_peer_exponential"},
        {"topology": "directed_ring", "strategy": "sgp"},
    ],
    ids=str,
)
@pytest.mark.parametrize("steps", [2, 30])
def test_a_state_from_the_middle_of_a_round_resumes_exactly(options, steps):
    def on_rank(transport):
        def begin(**more):
            optimizer = torch.optim.Adam(model.parameters(), 0.01)
            return optimizer, FedAvg(model, transport, **options, **more)

        def go_on():
            for _ in range(2):
                federation.round()
                work(model, transport.rank, optimizer, steps)
            federation.finish()
            return values(model), federation.rounds

        model = make()
        file = io.BytesIO()
        optimizer, federation = begin()
        work(model, transport.rank, optimizer, steps)
        for _ in range(2):
            federation.round()
            work(model, transport.rank, optimizer, steps)
        torch.save([one.state_dict() for one in (model, optimizer, federation)], file)
        expected = go_on()
        saved = torch.load(io.BytesIO(file.getvalue()))
        model.load_state_dict(saved[0])
        optimizer, federation = begin(state=saved[2])
        optimizer.load_state_dict(saved[1])
        torch.testing.assert_close(go_on(), expected, rtol=0, atol=0)
        return expected

    first, *others = run_ranks(3, on_rank)
    assert first[1] == 4
    assert all(torch.equal(one[0], first[0]) for one in others)


def moved_by(moves, weights=(1, 3, 4), **options):
    """Return each party's change of a bias and a running mean, after a round with these moves."""

    def on_rank(transport):
        model = make()
        federation = FedAvg(model, transport, weight=weights[transport.rank], **options)
        model[1].bias.data += moves[transport.rank][0]
        model[1].running_mean += moves[transport.rank][1]
        federation.round()
        return pytest.approx((model[1].bias[0].item(), model[1].running_mean[0].item()))

    return run_ranks(3, on_rank)


def test_a_party_without_weight_or_with_a_nan_is_excluded(caplog):
    assert moved_by([(1, 1), (5, 9), (7, 7)], (1, 3, 0)) == [(4, 7)] * 3
    assert not caplog.records
    for bad in ((torch.nan, 7), (7, torch.inf)):
        assert moved_by([(1, 1), (5, 9), bad]) == [(4, 7)] * 3
        assert moved_by([(3, 6), (6, 3), bad], (2, 2, 2), topology="complete") == [(3, 3)] * 3
    assert moved_by([(torch.nan, 1), (1, torch.nan), (torch.nan, 2)]) == [(0, 0)] * 3
    assert "the update of party 2 is not finite" in caplog.text


def test_frozen_parameters_are_not_sent_and_an_unfrozen_one_gets_the_weighted_mean():
    def on_rank(transport):
        model = nn.Sequential(nn.Linear(100, 100), nn.Linear(100, 1))
        for parameter in model.parameters():
            nn.init.zeros_(parameter)
        model[0].requires_grad_(False)
        federation = FedAvg(model, transport, weight=1 + 2 * transport.rank)
        federation.round()
        assert federation.ledger.total < 1000
        assert sum(one.numel() for _, one in federation.state_dict()[federation.key][1:]) < 200
        model[0].bias.requires_grad_().data += 4 * transport.rank
        federation.round()
        return model[0].bias[0].item()

    assert run_ranks(2, on_rank) == [3, 3]


def test_gossip_is_cautious_under_short_rounds_with_momentum_also_after_a_layer_is_frozen():
    def on_rank(transport, steps):
        model = make()
        methods = []
        federation = FedAvg(model, transport, topology="ring", codec="onebit")
        optimizer = torch.optim.Adam(model.parameters())
        for _ in range(2):
            work(model, transport.rank, optimizer, steps)
            federation.round()
            methods.append(federation._rounds._streams._gossip._choice.models.method)
            model[0].requires_grad_(False)
        return methods

    assert run_ranks(3, lambda one: on_rank(one, 10)) == [["choco"] * 2] * 3
    assert run_ranks(3, lambda one: on_rank(one, 30)) == [["lookahead"] * 2] * 3


def test_a_party_with_fewer_rounds_waits_in_finish_and_its_last_steps_count():
    def on_rank(transport):
        model = make()
        federation = FedAvg(model, transport)
        for _ in range(1 + 2 * transport.rank):
            model[1].bias.data += 2
            federation.round()
        model[1].bias.data += 4
        federation.finish()
        return model[1].bias[0].item()

    assert run_ranks(2, on_rank) == [2 + 3 + 2 + 4] * 2


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        (lambda rank: {"weight": rank, "topology": "ring"}, ConfigError, "gossip has none"),
        (lambda rank: {"weight": -rank}, ConfigError, "finite number from 0"),
        (lambda rank: {"weight": [1, "many"][rank]}, ConfigError, "finite number from 0"),
        (lambda rank: {"strategy": ["fedavg", "fedadam"][rank]}, ConfigError, "FedAvg: .*different options"),
        (lambda _: {"strategy": FedProx()}, ConfigError, "need hpc_fl.train"),
        (lambda _: {"strategy": "fedadam", "topology": "ring"}, ConfigError, "expected one of dpsgd"),
        (lambda _: {"topology": "rings"}, ConfigError, "one of ring"),
        (lambda _: {"codec": "1bit"}, CodecError, "onebit"),
        (lambda _: {"state": {}}, CheckpointError, "does not fit"),
    ],
)
def test_bad_input_raises_on_every_rank(options, error, message):
    def on_rank(transport):
        with pytest.raises(error, match=message):
            FedAvg(make(), transport, **options(transport.rank))

    run_ranks(2, on_rank)


def test_a_state_of_another_method_is_rejected():
    def on_rank(transport):
        state = FedAvg(make(), transport, topology="ring").state_dict()
        with pytest.raises(CheckpointError, match="got the state of 2 parties, DPSGD, float32, ring"):
            FedAvg(make(), transport).load_state_dict(state)

    run_ranks(2, on_rank)


@pytest.mark.parametrize("codec", [None, "fourbit", "topk"])
@pytest.mark.parametrize("method", ["fedavg", "ring", "fedavgm", "diloco"])
def test_weights_that_are_loaded_as_the_guide_says_stay(method, codec):
    def connect(model, transport):
        if method == "diloco":
            return DiLoCo(model, transport, every=1, codec=codec)
        options = {"topology": "ring"} if method == "ring" else {"strategy": method}
        return FedAvg(model, transport, codec=codec, **options)

    def rounds(outer, model, party, rate):
        for _ in range(4):
            work(model, party, torch.optim.SGD(model.parameters(), rate))
            outer.step() if method == "diloco" else outer.round()

    def on_rank(transport):
        model = make()
        outer = connect(model, transport)
        rounds(outer, model, transport.rank, 0.3)

        outer.finish()
        outer.close()
        model.load_state_dict(INITIAL)
        outer = connect(model, transport)

        rounds(outer, model, transport.rank, 1e-7)
        outer.close()
        return nn.utils.parameters_to_vector(model.parameters())

    for weights in run_ranks(len(SIZES), on_rank):
        expected = nn.utils.parameters_to_vector(make().parameters())
        torch.testing.assert_close(weights, expected, rtol=0, atol=1e-4)
