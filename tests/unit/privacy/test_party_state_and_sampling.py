"""A cohort of fixed size amplifies the guarantee only if no party carries state between rounds."""

import pytest
import torch
from laws.training_laws import config
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.rounds.registry import StateRegistry
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError
from hpc_fl.privacy.accounting import Release

MULTIPLIER = 2.0
NOISE = [{"name": "clip", "norm": 1}, {"name": "noise", "multiplier": MULTIPLIER, "where": "central"}]
DILOCO = {"strategy": {"name": "diloco", "weighting": "equal"}}
RESIDUALS = {"transforms": NOISE, "secure": {}, "codec": "randomk", "error_feedback": {"enabled": True}}


def sampled(**changes):
    keys = {
        "rounds": 2,
        "cohort": {"name": "uniform", "size": 3},
        "strategy": {"name": "fedavg", "weighting": "equal"},
        "training": {"steps": 1, "batch_size": 2, "executor": "loop", "optimizer": {"name": "Adam"}},
        "exchange": {"transforms": NOISE},
    }
    return config(**keys | changes)


def assert_unamplified(folder, rounds):
    record = read_jsonl(folder / "metrics.jsonl")[-1]
    assert record["epsilon"] == pytest.approx(Release(MULTIPLIER).epsilon(rounds, 1e-5))
    assert record["epsilon_relation"] == "add_or_remove"


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


@pytest.mark.parametrize("changes", [DILOCO, {"exchange": RESIDUALS}], ids=["diloco", "residuals"])
def test_optimisers_and_residuals_count_as_state(changes, tmp_path):
    hpc_fl.train(sampled(**changes), transport=solo(), run_dir=tmp_path)
    assert_unamplified(tmp_path, 2)


def test_the_budget_of_iterable_data_is_unamplified_from_the_first_round(tmp_path):
    rows = [(torch.randn(5), number % 2) for number in range(5)]
    data = hpc_fl.from_torch({party: Stream(rows) for party in range(6)}, rows, classes=2)
    asked = sampled(rounds=9, privacy={"epsilon": 1.01 * Release(MULTIPLIER).epsilon(1, 1e-5)})
    given = {"model": lambda: nn.Linear(5, 2), "dataset": data}
    run_ranks(2, lambda transport: hpc_fl.train(asked, **given, transport=transport, run_dir=tmp_path))
    assert_unamplified(tmp_path, 1)


class Counting(nn.Linear):
    def __init__(self):
        super().__init__(5, 2)
        self.steps = 0

    def forward(self, x):
        self.steps += self.training
        return super().forward(x) * (1 + self.steps // 100)


class Logging(nn.Linear):
    def forward(self, x):
        self.last_mean = x.mean().item()
        return super().forward(x)


def train_own_model(model, folder, **changes):
    x = torch.randn(30, 5, generator=torch.Generator().manual_seed(0))
    y = torch.arange(30) % 2
    data = hpc_fl.from_arrays("rows", x, y, x, y, classes=2)
    asked = sampled(partition="shuffle", **changes)
    hpc_fl.train(asked, model=model, dataset=data, transport=solo(), run_dir=folder)


def test_a_counter_in_an_attribute_cannot_overdraw_the_budget(tmp_path):
    # Only an amplified round would fit into this budget.
    budget = {"epsilon": 0.9 * Release(MULTIPLIER).epsilon(1, 1e-5)}
    with pytest.raises(ConfigError, match=r"privacy\.epsilon"):
        train_own_model(Counting, tmp_path, privacy=budget, cohort={"name": "uniform", "size": 1}, parties=30)


def test_an_attribute_that_no_step_reads_keeps_the_amplification(tmp_path, monkeypatch):
    monkeypatch.setattr("hpc_fl.privacy.account.epsilon_of", lambda *_: 0.1)  # The amplified bound is slow.
    train_own_model(lambda: Logging(5, 2), tmp_path)
    assert read_jsonl(tmp_path / "metrics.jsonl")[-1]["epsilon_relation"] == "replace_one"


@pytest.mark.parametrize("ranks", [1, 2])
def test_attributes_are_reset_in_every_round_while_the_accountant_assumes_no_state(
    ranks, tmp_path, monkeypatch
):
    monkeypatch.setattr("hpc_fl.privacy.account.epsilon_of", lambda *_: 0.1)
    found = []

    class Noting(nn.Linear):
        def forward(self, x):
            if self.training and len(x) == 7:  # Only a real step has this size, so no trial sees the state.
                found.append(hasattr(self, "is_noted"))
                self.is_noted = True
            return super().forward(x)

    x = torch.randn(30, 5, generator=torch.Generator().manual_seed(0))
    data = hpc_fl.from_arrays("rows", x, torch.arange(30) % 2, x, torch.arange(30) % 2, classes=2)
    training = {"steps": 1, "batch_size": 7, "executor": "loop"}
    cohort = {"name": "uniform", "size": 1}
    asked = sampled(rounds=4, partition="shuffle", parties=2, cohort=cohort, training=training)
    arguments = {"model": lambda: Noting(5, 2), "dataset": data, "run_dir": tmp_path}
    run_ranks(ranks, lambda transport: hpc_fl.train(asked, transport=transport, **arguments))
    assert read_jsonl(tmp_path / "metrics.jsonl")[-1]["epsilon_relation"] == "replace_one"
    assert found == [False] * 4


class Centring(nn.Linear):
    last_mean = 0.0

    def forward(self, x):
        outputs = super().forward(x - self.last_mean)
        if self.training:
            self.last_mean = x.mean().item()
        return outputs


class CountingSteps(nn.Linear):
    steps = 0

    def forward(self, x):
        self.steps += self.training and torch.is_grad_enabled()
        return super().forward(x) * (1 + self.steps)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("model", "ranks", "accept"),
    [(Centring, 2, []), (CountingSteps, 1, []), (CountingSteps, 1, ["shared_attributes"])],
    ids=["a party on each rank", "only with gradients", "accepted"],
)
def test_a_carried_number_ends_the_amplification(model, ranks, accept, tmp_path, monkeypatch):
    monkeypatch.setattr("hpc_fl.privacy.account.epsilon_of", lambda *_: 0.1)
    x = torch.randn(30, 5, generator=torch.Generator().manual_seed(0))
    y = torch.arange(30) % 2
    data = hpc_fl.from_arrays("rows", x, y, x, y, classes=2)
    asked = sampled(partition="shuffle", parties=2, cohort={"name": "uniform", "size": 1}, accept=accept)

    def train(transport):
        hpc_fl.train(asked, model=lambda: model(5, 2), dataset=data, transport=transport, run_dir=tmp_path)

    run_ranks(ranks, train)
    assert read_jsonl(tmp_path / "metrics.jsonl")[-1]["epsilon_relation"] == "add_or_remove"


def test_a_carried_tensor_is_refused_even_if_each_party_has_a_rank(tmp_path, caplog):
    class CentringColumns(nn.Linear):
        last_mean = 0.0

        def forward(self, x):
            outputs = super().forward(x - self.last_mean)
            self.last_mean = x.mean(0)
            return outputs

    x = torch.randn(30, 5, generator=torch.Generator().manual_seed(0))
    y = torch.arange(30) % 2
    data = hpc_fl.from_arrays("rows", x, y, x, y, classes=2)
    asked = sampled(partition="shuffle", parties=2, cohort={"name": "uniform", "size": 1})
    arguments = {"model": lambda: CentringColumns(5, 2), "dataset": data, "run_dir": tmp_path}
    with pytest.raises(SystemExit):
        run_ranks(2, lambda transport: hpc_fl.train(asked, transport=transport, **arguments))
    assert "the model keeps last_mean" in caplog.text


def test_state_that_one_rank_registers_later_withdraws_the_amplification(tmp_path):
    def train(transport):
        session = Session(sampled(), transport, run_dir=tmp_path)
        state = {5: {"visits": torch.ones(())}} if transport.rank else {}
        session.federation.rounds.registry.add_party_dict("new", state, optional=True)
        session.run()

    run_ranks(2, train)
    assert_unamplified(tmp_path, 2)


def test_poisson_cohorts_keep_their_amplification(tmp_path):
    hpc_fl.train(
        sampled(**DILOCO, cohort={"name": "poisson", "rate": 0.5}), transport=solo(), run_dir=tmp_path
    )
    epsilon = read_jsonl(tmp_path / "metrics.jsonl")[-1]["epsilon"]
    assert epsilon == pytest.approx(Release(MULTIPLIER, rate=0.5).epsilon(2, 1e-5))


def test_a_stored_run_that_claimed_amplification_is_charged_again(tmp_path, monkeypatch, caplog):
    with monkeypatch.context() as older:
        older.setattr(StateRegistry, "party_components", lambda _: [])
        older.setattr("hpc_fl.privacy.account.epsilon_of", lambda *_: 0.1)  # The amplified bound is slow.
        hpc_fl.train(sampled(**DILOCO), transport=solo(), run_dir=tmp_path)
    assert read_jsonl(tmp_path / "metrics.jsonl")[-1]["epsilon_relation"] == "replace_one"
    hpc_fl.train(sampled(**DILOCO, rounds=3), transport=solo(), run_dir=tmp_path, resume=True)
    assert "earlier rounds are charged again" in caplog.text
    assert_unamplified(tmp_path, 3)
