"""Evaluation costs a share of the training, small runs stay exact, and the initial model is scored."""

from collections import Counter
from functools import partial

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET, config, run
from torch import nn

import hpc_fl
from hpc_fl.checkpoint.store import read_manifest
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.advice.notices import EvaluationWatch
from hpc_fl.engine.round_clock import RoundClock
from hpc_fl.engine.session import Session

GOSSIP = {"exchange": {"topology": "ring"}}
TOKENS = torch.from_numpy(np.random.default_rng(0).integers(0, 4, (10_200, 512)))
TOKENS[:, 0] = torch.arange(len(TOKENS))  # Each sequence begins with its number, and 200 are the test set.


class Counting(nn.Module):
    def __init__(self, seen):
        super().__init__()
        self.table = nn.Embedding(4, 4)
        self.note = seen.update

    def forward(self, tokens):
        self.note([(self.training, number) for number in tokens[:, 0].long().tolist()])
        return self.table(tokens.long() % 4)


def data(form):
    if form == "arrays":
        x = TOKENS.float().numpy()
        y = TOKENS.numpy() % 4
        return hpc_fl.from_arrays("tokens", x[200:], y[200:], x[:200], y[:200])
    samples = torch.utils.data.TensorDataset(TOKENS, TOKENS % 4)
    train, test = (torch.utils.data.Subset(samples, rows) for rows in (range(200, 10_200), range(200)))
    return hpc_fl.from_torch(train, test, on_demand=True)


def train(transport, folder, form="arrays", *, resume=False, **changes):
    """Return the records, and how often each sequence was evaluated and trained on in the rounds."""
    training = {"steps": 10, "batch_size": 16, "executor": "loop"}
    cohort = {"name": "uniform", "size": 2}
    settings = {"rounds": 2, "parties": 20, "partition": "shuffle", "cohort": cohort, "training": training}
    settings = hpc_fl.make_config(settings | {"telemetry": QUIET} | changes)
    seen = Counter()
    model = partial(Counting, seen)
    session = Session(settings, transport, model=model, dataset=data(form), run_dir=folder, resume=resume)
    seen.clear()
    session.run()
    evaluated, trained = (
        Counter({n: k for (mode, n), k in seen.items() if mode is on}) for on in (False, True)
    )
    return read_jsonl(folder / "metrics.jsonl"), evaluated, trained


@pytest.mark.parametrize(
    ("form", "changes", "marked"),
    [
        ("arrays", {}, ["party_accuracy"]),
        ("on demand", {"parties": 100}, ["party_accuracy"]),
        ("arrays", {"evaluate": {"holdout": 0.2}}, ["party_accuracy"]),
        ("arrays", GOSSIP, ["party_accuracy", "model_accuracy", "model_loss"]),
        ("on demand", GOSSIP, ["party_accuracy", "model_accuracy", "model_loss"]),
    ],
)
def test_evaluation_costs_at_most_half_of_the_training(form, changes, marked, tmp_path):
    records, evaluated, trained = train(solo(), tmp_path, form, **changes)
    if "evaluate" in changes:  # The global model gets all held-out samples, as it gets the whole test set.
        validation = Counter({number: 2 for number in evaluated if number >= 200})
        assert len(validation) == 2000
        evaluated -= validation
    assert evaluated.total() <= 0.5 * 3 * trained.total()  # A training pass costs three forward passes.
    assert all(evaluated[number] >= 2 for number in range(200)), "the test set is scored whole"
    assert {times for number, times in evaluated.items() if number >= 200} == {2}, "the sample is fixed"
    assert [record["sampled"] for record in records] == [marked] * 2
    assert "fixed sample" in (tmp_path / "events.jsonl").read_text()


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("changes", "on_own_samples", "on_test_set"),
    [({}, 0.1, 200), (GOSSIP, 0.1, 200 + 4 * 100), ({"evaluate": {"holdout": 0.2}}, 0.5, 200)],
    ids=["training samples", "gossip", "held-out samples"],
)
def test_training_samples_take_a_twentieth_and_test_samples_a_quarter(
    changes, on_own_samples, on_test_set, tmp_path
):
    work = {"training": {"steps": 10, "batch_size": 64, "executor": "loop"}, "cohort": "all"}
    _, evaluated, trained = train(solo(), tmp_path, "on demand", rounds=1, parties=4, **work, **changes)
    assert trained.total() == 4 * 10 * 64  # Training a sample costs at least two forward passes.
    assert sum(evaluated[number] for number in range(200)) == on_test_set
    validation = 2000 if "evaluate" in changes else 0  # The global model gets all held-out samples.
    assert evaluated.total() - on_test_set - validation == on_own_samples * trained.total()


@pytest.mark.parametrize("changes", [{}, GOSSIP])
def test_the_sample_does_not_depend_on_the_ranks_and_the_records_keep_their_keys(changes, tmp_path):
    alone = train(solo(), tmp_path / "alone", **changes)[0][-1]
    together = run_ranks(3, partial(train, folder=tmp_path / "three", **changes))[0][0][-1]
    whole, evaluated, _ = train(solo(), tmp_path / "all", rounds=1, evaluate={"samples": "all"}, **changes)
    for name in alone["sampled"]:
        assert together[name] == pytest.approx(alone[name], abs=1e-4)
    assert alone.keys() - {"sampled"} == whole[-1].keys() - {"initial_scores"}
    assert len(evaluated) == len(TOKENS)


def test_under_gossip_the_notice_counts_the_parties_behind_each_score(tmp_path):
    work = {"training": {"steps": 1, "batch_size": 60, "executor": "loop"}, "cohort": "all"}
    _, evaluated, _ = train(solo(), tmp_path, "on demand", rounds=1, parties=20, **work, **GOSSIP)
    assert sum(number >= 200 for number in evaluated) == 15 * 8
    notice = "15 parties, each on at most 8 of its own samples, and each party on at most 15 samples of the"
    assert notice in (tmp_path / "events.jsonl").read_text()


LONG = {
    "rounds": 12,
    "parties": 4,
    "cohort": "all",
    "training": {"steps": 2, "batch_size": 16, "executor": "loop"},
}
PERSONAL = {"training": LONG["training"] | {"personal": ["1.*"]}}


def train_mlp(transport, folder, *, resume=False, **changes):
    """Return the result and the records of a run with 4 parties of 20 samples, and 24 test samples."""
    x = np.random.default_rng(0).normal(size=(104, 5)).astype(np.float32)
    y = (x[:, 0] > 0).astype(np.int64)
    arrays = hpc_fl.from_arrays("random", x[24:], y[24:], x[:24], y[:24])
    settings = hpc_fl.make_config(LONG | {"partition": "shuffle", "telemetry": QUIET} | changes)
    model = lambda: nn.Sequential(nn.Linear(5, 5), nn.Linear(5, 2))  # noqa: E731
    result = Session(settings, transport, model=model, dataset=arrays, run_dir=folder, resume=resume).run()
    return result, read_jsonl(folder / "metrics.jsonl")


@pytest.fixture
def costly(monkeypatch):
    """Let a tiny model count as one whose scores must be sampled."""
    monkeypatch.setattr("hpc_fl.engine.assemble.training.score_sample._is_cheap", lambda *_: False)


@pytest.mark.every_case
@pytest.mark.parametrize("changes", [{}, GOSSIP, PERSONAL], ids=["global", "gossip", "personal"])
@pytest.mark.usefixtures("costly")
def test_the_last_round_of_a_long_run_has_the_scores_of_all_samples(changes, tmp_path):
    result, records = run_ranks(2, partial(train_mlp, folder=tmp_path / "default", **changes))[0]
    exact, exact_records = run_ranks(
        2, partial(train_mlp, folder=tmp_path / "all", evaluate={"samples": "all"}, **changes)
    )[0]
    assert ["sampled" in record for record in records] == [True] * 11 + [False]
    for name in records[0]["sampled"]:
        assert records[-1][name] == exact_records[-1][name]
    assert result.outcome.scores == exact.outcome.scores
    assert all(map(torch.equal, result.model.parameters(), exact.model.parameters()))
    assert records[-1]["bytes_sent"].get("measuring") == exact_records[-1]["bytes_sent"].get("measuring")


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("changes", "sampled"),
    [
        ({"rounds": 2}, ["party_accuracy", "model_accuracy", "model_loss"]),
        ({"rounds": 7}, ["party_accuracy"]),
        ({"evaluate": {"samples": 8}}, ["party_accuracy", "model_accuracy", "model_loss"]),
        (
            {
                "rounds": 99,
                "evaluate": {"every": 1},
                "stop": {"patience": 11, "loss": 0},
                "training": LONG["training"] | {"optimizer": {"lr": 1e-30}},
            },
            None,
        ),
    ],
    ids=["short", "only the test set", "a given number", "early stop"],
)
@pytest.mark.usefixtures("costly")
def test_the_last_round_keeps_the_samples_that_cost_too_much_or_were_asked_for(changes, sampled, tmp_path):
    _, records = train_mlp(solo(), tmp_path, **GOSSIP, **changes)
    assert records[-1].get("sampled") == sampled
    assert len(records) < 99


@pytest.mark.usefixtures("costly")
def test_an_extended_run_judges_its_former_last_round_by_the_sample(tmp_path):
    def judgement(folder):
        meta = read_manifest(max((folder / "checkpoints").glob("round-*"))).meta
        return meta["best"], meta["goal"]

    settings = GOSSIP | {"evaluate": {"monitor": "own_loss"}, "stop": {"patience": 50}}
    _, straight = train_mlp(solo(), tmp_path / "straight", rounds=13, **settings)
    first, records = train_mlp(solo(), tmp_path / "extended", **settings)
    assert (
        records[-1]["own_loss"]
        != straight[11]["own_loss"]
        == judgement(tmp_path / "extended")[1]["last"]["own_loss"]
    )
    again, _ = train_mlp(solo(), tmp_path / "extended", resume=True, **settings)
    assert again.outcome.scores == first.outcome.scores
    train_mlp(solo(), tmp_path / "extended", resume=True, rounds=13, **settings)
    assert judgement(tmp_path / "extended") == judgement(tmp_path / "straight")


@pytest.mark.usefixtures("costly")
def test_the_last_round_keeps_its_sample_if_any_rank_is_short_of_time(tmp_path, monkeypatch):
    has_time_for = RoundClock.has_time_for

    def at_the_limit(clock, rounds):
        if clock._transport.rank == 1:
            clock._limit._own_end = 0
        return has_time_for(clock, rounds)

    monkeypatch.setattr(RoundClock, "has_time_for", at_the_limit)
    _, records = run_ranks(2, partial(train_mlp, folder=tmp_path, **GOSSIP))[0]
    assert (records[-1]["round"], "model_loss" in records[-1]["sampled"]) == (12, True)


def test_a_given_number_of_samples_holds_for_every_party(tmp_path):
    _, evaluated, _ = train(solo(), tmp_path, rounds=1, evaluate={"samples": 3})
    assert len(evaluated) == 200 + 20 * 3


def test_a_small_run_stays_exact(tmp_path):
    run(solo(), tmp_path, training={"steps": 1, "batch_size": 2}, **GOSSIP)
    assert not any("sampled" in record for record in read_jsonl(tmp_path / "metrics.jsonl"))


def test_the_parties_test_sets_are_scored_whole_in_one_pass(tmp_path):
    samples = [(row, row % 4) for row in TOKENS[:60]]
    seen = Counter()
    sites = hpc_fl.from_torch(
        {"a": samples[:20], "b": samples[20:40]}, {"a": samples[40:47], "b": samples[47:]}
    )
    settings = hpc_fl.make_config({"rounds": 1, "telemetry": QUIET, "evaluate": {"samples": 2}})
    session = Session(settings, solo(), model=partial(Counting, seen), dataset=sites, run_dir=tmp_path)
    seen.clear()
    result = session.run()
    assert {key: times for key, times in seen.items() if not key[0]} == {(False, n): 1 for n in range(40, 60)}
    right = (result.model(TOKENS[40:60]).argmax(-1) == TOKENS[40:60] % 4).numpy()
    assert result.outcome.scores.by_party == pytest.approx({"a": right[:7].mean(), "b": right[7:].mean()})


def test_a_slow_test_set_gets_one_notice_with_an_interval():
    def notices(train_seconds, evaluate_seconds):
        watch = EvaluationWatch(config(rounds=9))
        seconds = {"train": train_seconds, "evaluate": evaluate_seconds}
        records = ({"round": number, "loss": 1.0, "seconds": seconds} for number in range(1, 10))
        return [notice.text for record in records for notice in watch.notices(record)]

    (text,) = notices(10.0, 30.0)
    assert "evaluate.every=12" in text
    assert notices(30.0, 10.0) == notices(0.01, 0.03) == []


@pytest.mark.every_case
@pytest.mark.parametrize("changes", [{}, GOSSIP, {"strategy": "ensemble"}])
@pytest.mark.parametrize("ranks", [1, 3])
def test_the_model_is_scored_before_the_first_round(ranks, changes, tmp_path):
    torch.manual_seed(0)
    x = torch.randn(61, 3)
    y = torch.randint(2, (61,))
    weight = torch.randn(2, 3)
    arrays = hpc_fl.from_arrays("random", x[20:].numpy(), y[20:].numpy(), x[:20].numpy(), y[:20].numpy())

    def model():
        layer = nn.Linear(3, 2, bias=False)
        layer.weight.data.copy_(weight)
        return layer

    def rank(transport, rounds):
        settings = config(rounds=rounds, parties=3, partition="shuffle", **changes)
        metrics = {"count": lambda _, targets: len(targets)}
        arguments = {"model": model, "dataset": arrays, "metrics": metrics, "resume": True}
        return Session(settings, transport, run_dir=tmp_path, **arguments).run()

    first, resumed = (run_ranks(ranks, partial(rank, rounds=rounds))[-1] for rounds in (1, 2))
    assert first.initial_scores.loss == pytest.approx(nn.functional.cross_entropy(x[:20] @ weight.T, y[:20]))
    assert first.initial_scores.metrics == {"count": 20}
    assert resumed.initial_scores == first.initial_scores
    recorded = [record.get("initial_scores") for record in read_jsonl(tmp_path / "metrics.jsonl")]
    assert recorded == [first.initial_scores.record(), None]


def test_the_initial_scores_leave_the_weights_equal_on_all_ranks(tmp_path):
    x = np.arange(40)[:, None]
    y = np.arange(40) % 2
    arrays = hpc_fl.from_arrays("tokens", x[:20], y[:20], x[20:], y[20:])

    def rank(transport):
        model = lambda: nn.Sequential(nn.Embedding(40, 2, max_norm=0.1), nn.Flatten())  # noqa: E731
        settings = config(parties=2, partition="shuffle")
        return Session(settings, transport, model=model, dataset=arrays, run_dir=tmp_path).federation.params

    assert torch.equal(*run_ranks(2, rank))
