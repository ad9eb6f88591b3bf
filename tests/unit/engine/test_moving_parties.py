"""Each cohort is divided among the ranks where that changes only the rounding, and nowhere else."""

from functools import partial

import numpy as np
import pytest
import torch
import yaml
from laws.training_laws import QUIET
from torch import nn
from torch.utils.data import IterableDataset, TensorDataset

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.config.placement import why_parties_stay
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.engine.advice.header import describe_run
from hpc_fl.engine.plan.data import moving
from hpc_fl.engine.plan.resolve import with_arguments
from hpc_fl.engine.session.session import Session
from hpc_fl.errors import ConfigError
from hpc_fl.strategies import FedAvg

SIZES = [5, 23, 8, 13, 4, 17, 6, 11, 9, 19, 7]
OWNERS = np.repeat(np.arange(len(SIZES)), SIZES)
X = torch.randn(len(OWNERS), 6, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
ALL = TensorDataset(X, Y)
BY_PARTY = {party: TensorDataset(*ALL[party == OWNERS]) for party in range(len(SIZES))}
SETTINGS = {
    "rounds": 4, "parties": len(SIZES), "partition": "natural", "cohort": {"name": "uniform", "size": 5},
    "evaluate": {"every": 4}, "telemetry": QUIET,
}  # fmt: skip
DIVIDED = "each cohort is divided"


class Endless(IterableDataset):
    def __iter__(self):
        return iter(list(ALL))


class Jittered(TensorDataset):
    def __init__(self, dataset):
        super().__init__(*dataset.tensors)
        self.generator = np.random.default_rng(0)

    def __getitem__(self, row):
        x, y = super().__getitem__(row)
        return x + self.generator.random(), y


class Caching(TensorDataset):
    def __init__(self, cache, dataset):
        super().__init__(*dataset.tensors)
        self.cache = cache.copy()

    def __getitem__(self, row):
        self.cache[row] = super().__getitem__(row)
        return self.cache[row]


class Watching(hpc_fl.Callback):
    def __init__(self):
        self.parties = []

    def on_trained(self, trained, params, weights):
        self.parties += trained.party_ids


class Remembering(FedAvg):
    def report(self, trained, server, parties):
        parties[trained.party_ids[0]] = {"loss": trained.loss.clone()}
        return super().report(trained, server, parties)


def shrink(model, batches, _):
    model.weight.data *= 1 - len(batches) / 100


def normalised(**options):
    return nn.Sequential(nn.BatchNorm1d(6, **options), nn.Linear(6, 5), nn.Linear(5, 3))


def pooled(**options):
    return hpc_fl.from_torch(ALL, ALL, groups=OWNERS, **options)


def named(make=lambda dataset: dataset, **options):
    return hpc_fl.from_torch({party: make(one) for party, one in BY_PARTY.items()}, ALL, **options)


LINEAR = partial(nn.Linear, 6, 3)
FUNCTIONS = partial(named, lambda dataset: lambda: dataset)


def configured(move=None, training=None, comm=None, **changes):
    training = {"executor": "loop", "batch_size": 4} | (training or {})
    comm = {"move_parties": move} | (comm or {})
    return hpc_fl.make_config(SETTINGS | changes | {"training": training, "comm": comm})


def train(folder, ranks=3, model=LINEAR, data=pooled, callbacks=(), local=None, **changes):
    """Return the header's rule and the final state. Only rank 0 has the callbacks."""
    config = with_arguments(configured(**changes), local, None)

    def work(transport):
        given = {"model": model, "dataset": data(), "callbacks": () if transport.rank else callbacks}
        session = Session(config, transport, run_dir=folder, resume=True, local=local, **given)
        result = session.run()
        session.close()
        return describe_run(session.context)["placement"], result.model.state_dict()

    return run_ranks(ranks, work)[-1]


def attack(name):
    return {"attack": {"name": name, "parties": 2}}


@pytest.mark.parametrize(
    "case",
    [
        {"strategy": "fedadam", "training": {"executor": "vmap"}, "ranks": 4},
        {"strategy": "fednova", "training": {"stragglers": 0.5}, "data": named},
        {"strategy": "fedsgd", "data": partial(named, on_demand=True), "comm": {"servers": 1}},
        {"strategy": "fedprox", "data": partial(pooled, on_demand=True), "simulate": attack("label_flip")},
        {"model": normalised, "simulate": attack("nan"), "rounds": 7, "ranks": 2},
        {"model": normalised, "cohort": {"name": "poisson", "rate": 0.15}, "rounds": 9},
        {"cohort": {"name": "power_of_choice", "size": 4, "candidates": 7}, "evaluate": {"holdout": 0.3}},
        {"cohort": {"name": "clustered", "size": 5}, "exchange": {"transforms": ["adaptive_clip"]}},
        {"exchange": {"aggregator": "median"}, "simulate": attack("a_little")},
        {"exchange": {"aggregator": "centred_clipping"}, "simulate": attack("gaussian")},
        {"model": normalised, "parallel": {"stages": 2, "balance": "layers", "microbatches": 1}, "ranks": 2},
        {"cohort": "all", "training": {"steps": 2}, "move": True},
        {"data": FUNCTIONS, "local": shrink, "move": True},
    ],
)
def test_moving_changes_a_dense_result_only_by_rounding(case, tmp_path, monkeypatch):
    monkeypatch.setattr(moving, "VISITING_BYTES", 32 * max(SIZES))
    rule, moved = train(tmp_path / "moved", **case)
    assert rule.startswith(DIVIDED)
    torch.testing.assert_close(moved, train(tmp_path / "home", **case | {"move": False})[1])


def test_a_cohort_from_one_home_rank_is_spread_over_all(tmp_path):
    at_home = Watching()
    divided = Watching()
    train(tmp_path / "home", callbacks=[at_home], cohort="all", rounds=1)
    cohort = {"name": "fixed", "rounds": [at_home.parties[:3]]}
    train(tmp_path / "moved", callbacks=[divided], cohort=cohort, rounds=1, move=True)
    assert len(divided.parties) == 1


@pytest.mark.parametrize(("codec", "model"), [("onebit", normalised), ({"name": "topk", "k": 5}, LINEAR)])
def test_a_resume_is_bitwise_exact(codec, model, tmp_path):
    run = partial(train, model=model, exchange={"codec": codec})
    run(tmp_path / "resumed", rounds=2)
    rule, resumed = run(tmp_path / "resumed")
    assert rule.startswith(DIVIDED)
    torch.testing.assert_close(resumed, run(tmp_path / "whole")[1], rtol=0, atol=0)
    assert run(tmp_path / "resumed", ranks=2, rounds=5)[0].startswith(DIVIDED)


def test_a_run_of_an_earlier_release_stays_at_home(tmp_path):
    train(tmp_path, rounds=1)
    stored = yaml.safe_load((tmp_path / "config.yaml").read_text()) | {"format": 7}
    del stored["comm"]["move_parties"]
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(stored))
    (tmp_path / "config.lock.yaml").unlink()
    for rounds in (2, 3):
        assert train(tmp_path, rounds=rounds)[0] == "home ranks (comm.move_parties is false)"


@pytest.mark.parametrize(
    "changes",
    [
        {"strategy": "scaffold"},
        {"strategy": "diloco", "training": {"steps": 2}},
        {"training": {"keep_optimizer": True}},
        {"training": {"steps": 2, "steps_by": "speed"}},
        {"training": {"dp": {"norm": 1.0, "multiplier": 1.0}}},
        {
            "exchange": {"transforms": [{"name": "clip", "norm": 1.0}, {"name": "noise", "multiplier": 1.0}]},
            "strategy": {"name": "fedavg", "weighting": "equal"},
        },
        {"exchange": {"secure": {}}},
        {"exchange": {"codec": "topk", "collective": "allgather"}},
        {"exchange": {"topology": "ring"}},
        {"cohort": {"name": "uniform", "size": 5, "first": 3}},
        {"elastic": {"enabled": True}},
        {"parallel": {"party_ranks": 2}},
        {"comm": {"balance": True}},
        {"data": {"name": "files", "train": "site.csv", "local": True}},
    ],
)
def test_no_consent_moves_parties_under_an_option_that_is_not_listed(changes):
    assert why_parties_stay(configured()) is None
    assert why_parties_stay(configured(move=True, **changes))


@pytest.mark.parametrize(
    ("case", "reason"),
    [
        ({"callbacks": [Watching()]}, "Watching.on_trained"),
        ({"data": partial(named, Jittered)}, "own random generator"),
        ({"data": partial(named, partial(Caching, {}))}, "a cache"),
        ({"data": partial(named, partial(Caching, [None] * max(SIZES)))}, "a cache"),
        ({"local": shrink}, "training.local"),
        ({"data": FUNCTIONS}, "a party's function"),
        ({"data": partial(named, lambda _: Endless()), "training": {"steps": 1}}, "iterable"),
        ({"strategy": f"{__name__}:Remembering"}, "strategy=custom"),
        ({"model": partial(normalised, momentum=None)}, "0.num_batches_tracked"),
    ],
)
def test_the_header_says_what_keeps_parties_at_home(case, reason, tmp_path):
    rule = train(tmp_path, ranks=2, rounds=1, **case)[0]
    assert rule.startswith("home ranks")
    assert reason in rule


@pytest.mark.parametrize(
    ("case", "reason"),
    [
        ({"strategy": "scaffold"}, "strategy=scaffold"),
        ({"strategy": f"{__name__}:Remembering"}, "the strategy keeps state"),
        ({"local": lambda _, __, context: context.state.update(seen=1)}, "context.state"),
        (
            {
                "data": partial(
                    named, lambda _: lambda: TensorDataset(np.random.default_rng().random() * X, Y)
                )
            },
            "the ranks have different samples",
        ),
    ],
)
def test_consent_that_would_give_a_wrong_result_is_an_error(case, reason, tmp_path):
    with pytest.raises(ConfigError, match=f"comm.move_parties: got true, but {reason}"):
        train(tmp_path, ranks=2, move=True, **case)


@pytest.mark.parametrize("executor", ["loop", "vmap"])
def test_a_rank_reads_only_a_few_parties_beyond_its_share(executor, tmp_path, monkeypatch):
    read = []
    of = PartyStore.of

    def counting(store, parties):
        read.append(0 if store.whole else store.extents(parties)[1].sum())
        return of(store, parties)

    monkeypatch.setattr(PartyStore, "of", counting)
    monkeypatch.setattr(moving, "VISITING_BYTES", 32 * max(SIZES))
    train(tmp_path / "small", ranks=2, training={"executor": executor})
    assert 0 < max(read) <= (max(SIZES) if executor == "loop" else sum(SIZES[:3]))  # for vmap's trial
    monkeypatch.setattr(moving, "VISITING_BYTES", 32 * max(SIZES) - 1)
    assert "the parties are large" in train(tmp_path / "large", ranks=2, rounds=1)[0]
