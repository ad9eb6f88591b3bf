"""Party-level differential privacy, seen from the final model and the records of whole runs."""

import shutil
from math import sqrt

import numpy as np
import pytest
import torch
from laws.training_laws import config, params_of, run
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.session import Session
from hpc_fl.privacy.accounting import Release
from hpc_fl.privacy.mechanism import GaussianMechanism
from hpc_fl.privacy.sampling import SecretCohort

IDLE = 20_000
NORM = 0.25
MULTIPLIER = 2.0
PARTIES = 6
SPREAD = {"central": 1.0, "local": sqrt(6), "distributed": sqrt(6 / 4)}


class Zeros(nn.Module):
    """All parameters start at zero, and only noise moves ``idle``."""

    def __init__(self):
        super().__init__()
        self.idle = nn.Parameter(torch.zeros(IDLE))
        self.weight = nn.Parameter(torch.zeros(5, 3))

    def forward(self, x):
        return x @ self.weight + 0 * self.idle.sum()


def noisy(where, clip="clip", multiplier=MULTIPLIER, norm=NORM, **changes):
    transforms = [{"name": clip, "norm": norm}, {"name": "noise", "multiplier": multiplier, "where": where}]
    secure = {"secure": {}} if where == "distributed" else {}
    return {
        "rounds": 1,
        "partition": "shuffle",
        "strategy": {"name": "fedavg", "weighting": "equal"},
        "training": {"steps": 1, "executor": "loop"},
        "exchange": {"transforms": transforms, **secure, **changes.pop("exchange", {})},
        **changes,
    }


def train(folder, changes, ranks=2):
    asked = config(**changes)
    results = run_ranks(ranks, lambda t: hpc_fl.train(asked, model=Zeros, transport=t, run_dir=folder))
    assert all(torch.equal(result.model.idle, results[0].model.idle) for result in results)
    return results[0].model, read_jsonl(folder / "metrics.jsonl")


@pytest.mark.parametrize("absent", [1, 4])
@pytest.mark.parametrize(
    ("where", "exchange"),
    [
        ("central", {}),
        ("central", {"secure": {}}),
        ("local", {}),
        ("local", {"secure": {}}),
        ("distributed", {}),
    ],
)
def test_the_noise_level_does_not_show_who_was_absent(where, exchange, absent, tmp_path):
    attack = {"attack": {"name": "nan", "parties": absent}}
    model, (record,) = train(tmp_path, noisy(where, exchange=exchange, simulate=attack))
    assert model.idle.std().item() == pytest.approx(SPREAD[where] * MULTIPLIER * NORM / PARTIES, rel=0.03)
    assert record["left_out"] == [*range(absent)]
    assert record["counted"] == [*range(absent, PARTIES)]
    assert record["weight"] == PARTIES - absent
    assert "clipped" not in record


@pytest.mark.parametrize("where", SPREAD)
def test_parties_that_miss_the_deadline_leave_their_noise(where, tmp_path):
    model, (record,) = train(tmp_path, noisy(where, cohort={"name": "all", "within": 1e-9}))
    assert record["counted"] == []
    assert model.idle.std().item() == pytest.approx(SPREAD[where] * MULTIPLIER * NORM / PARTIES, rel=0.03)


@pytest.mark.parametrize("where", SPREAD)
def test_the_last_bits_of_the_model_hold_no_signal(where, tmp_path, monkeypatch):
    """With the noise switched off, even the signal is a whole number of grid steps."""
    steps = []

    def silent(self, size, *_):
        steps.append(self.step)
        return torch.zeros(size, dtype=torch.int64)

    monkeypatch.setattr(GaussianMechanism, "noise", silent)
    model, _ = train(tmp_path, noisy(where, parties=4, norm=64.0))
    total = model.weight.detach().double() * 4 / steps[0]
    assert total.abs().min() > 0
    assert torch.equal(total, total.round())


@pytest.mark.parametrize(
    ("where", "changes"),
    [
        ("central", {}),
        ("central", {"exchange": {"dense": {"algorithm": "ring"}}}),
        ("central", {"comm": {"servers": 1}}),
        ("central", {"exchange": {"secure": {}}}),
        ("distributed", {}),
        ("local", {}),
    ],
)
def test_without_much_noise_the_result_is_the_mean_of_clipped_updates(where, changes, tmp_path):
    private = noisy(where, multiplier=1e-7, norm=0.01, rounds=2, **changes)
    plain = private | {"exchange": {"transforms": private["exchange"]["transforms"][:1]}, "comm": {}}
    (found, records), (expected, plain_records) = train(tmp_path / "a", private), train(tmp_path / "b", plain)
    torch.testing.assert_close(found.weight, expected.weight, rtol=1e-4, atol=1e-7)
    assert records[-1]["train_loss"] == pytest.approx(plain_records[-1]["train_loss"], rel=1e-4)


def test_distributed_noise_does_not_show_the_size_of_a_poisson_cohort(tmp_path, monkeypatch):
    for size in (20, 40):
        monkeypatch.setattr(SecretCohort, "__call__", lambda *_, size=size: tuple(range(size)))
        changes = noisy("distributed", parties=40, cohort={"name": "poisson", "rate": 0.75})
        model, _ = train(tmp_path / str(size), changes)
        assert model.idle.std().item() == pytest.approx(sqrt(30 / 18) * MULTIPLIER * NORM / 30, rel=0.03)


POISSON = {"name": "poisson", "rate": 0.5}
UNIFORM = {"name": "uniform", "size": 3}
KEPT = {"steps": 1, "executor": "loop", "keep_optimizer": True, "optimizer": {"name": "Adam"}}


@pytest.mark.parametrize(
    ("where", "changes", "release"),
    [
        ("central", {"cohort": POISSON}, Release(MULTIPLIER, rate=0.5)),
        ("central", {"cohort": POISSON | {"within": 600}}, Release(MULTIPLIER)),
        ("local", {"cohort": POISSON}, Release(MULTIPLIER)),
        ("local", {"cohort": UNIFORM}, Release(MULTIPLIER)),
        ("central", {"cohort": UNIFORM, "training": KEPT}, Release(MULTIPLIER)),
        ("central", {"cohort": {"name": "fixed", "rounds": [[0, 1]]}}, Release(MULTIPLIER)),
        pytest.param(
            "central", {"cohort": UNIFORM}, Release(MULTIPLIER, drawn=(3, 6)), marks=pytest.mark.slow
        ),
    ],
)
def test_sampling_amplifies_only_where_it_stays_secret(where, changes, release, tmp_path):
    run(solo(), tmp_path, **noisy(where, rounds=2, **changes))
    record = read_jsonl(tmp_path / "metrics.jsonl")[-1]
    assert record["epsilon"] == pytest.approx(release.epsilon(2, 1e-5))
    assert record["epsilon_relation"] == release.relation


def test_a_cohort_that_is_not_the_secret_draw_gets_no_amplification(tmp_path):
    session = Session(config(**noisy("central", parties=60, cohort=POISSON)), solo(), run_dir=tmp_path)
    session.federation.rounds.renew(SecretCohort(b"a key that everybody knows", 60, 0.5))
    session.run()
    assert read_jsonl(tmp_path / "metrics.jsonl")[0]["epsilon"] == Release(MULTIPLIER).epsilon(1, 1e-5)


def test_online_data_keep_their_cohorts_secret(tmp_path):
    data = config().data.model_dump() | {"online": 1}
    changes = noisy("central", parties=60, rounds=2, cohort=POISSON, data=data)
    for name in "ab":
        run(solo(), tmp_path / name, **changes)
    first, second = (read_jsonl(tmp_path / name / "metrics.jsonl")[-1] for name in "ab")
    assert first["cohort"] != second["cohort"]
    assert first["epsilon"] == pytest.approx(Release(MULTIPLIER, rate=0.5).epsilon(2, 1e-5))


def clip_norm(session):
    (norm,) = (one for name, one in session.federation.snapshot().tensors.items() if "transforms" in name)
    return norm.item()


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"exchange": {"topology": "ring"}},
        {"exchange": {"secure": {}}},
        {"strategy": {"name": "fedbuff", "buffer": 2}, "simulate": {}},
    ],
    ids=["mean", "gossip", "secure", "fedbuff"],
)
def test_adaptive_clip_adapts_and_resumes_exactly(changes, tmp_path):
    exchange = {"transforms": [{"name": "adaptive_clip", "norm": 1e-3}], **changes.get("exchange", {})}
    changes = changes | {"exchange": exchange, "training": {"steps": 1, "executor": "loop"}}
    whole = run(solo(), tmp_path / "whole", **changes, rounds=3)
    assert clip_norm(whole) == pytest.approx(1e-3 * np.exp(0.3))
    run(solo(), tmp_path / "cut", **changes, rounds=2)
    resumed = run(solo(), tmp_path / "cut", resume=True, **changes, rounds=3)
    assert clip_norm(resumed) == clip_norm(whole)
    assert torch.equal(params_of(resumed), params_of(whole))


@pytest.mark.parametrize("delay", [0, 1])
def test_adaptive_clip_resumes_exactly_with_fragments_in_flight(delay, tmp_path):
    changes = {
        "strategy": {"name": "diloco", "fragments": 2, "delay": delay},
        "training": {"steps": 4, "executor": "loop"},
        "exchange": {"transforms": [{"name": "adaptive_clip", "norm": 1e-3}]},
        "checkpoint": {"every": 2},
    }
    whole = run(solo(), tmp_path, **changes)
    shutil.rmtree(tmp_path / "checkpoints" / "round-00000004")
    assert torch.equal(params_of(run(solo(), tmp_path, resume=True, **changes)), params_of(whole))


@pytest.mark.parametrize("where", ["central", "distributed"])
def test_adaptive_clip_under_noise_uses_a_noisy_count_and_records_no_exact_one(where, tmp_path):
    changes = noisy(where, "adaptive_clip", multiplier=1e-3, norm=1e-4, parties=20, rounds=1)
    changes["exchange"]["transforms"][0]["quantile"] = 0.9
    changes["simulate"] = {"attack": {"name": "nan", "parties": 8}}
    norms = run_ranks(2, lambda transport: clip_norm(run(transport, tmp_path, **changes)))
    # Twelve parties vote -1/2, and the noise on that sum has a standard deviation of 1.
    votes = ((0.9 - np.log(norms[0] / 1e-4) / 0.2) - 0.5) * 20
    assert norms[0] == norms[1]
    assert 1e-7 < abs(votes + 6) < 6
    (record,) = read_jsonl(tmp_path / "metrics.jsonl")
    assert "clipped" not in record
    assert record["epsilon"] == Release(1e-3).epsilon(1, 1e-5)


def test_the_updates_pay_for_the_noisy_count(tmp_path):
    model, _ = train(tmp_path, noisy("central", "adaptive_clip"), ranks=1)
    assert model.idle.std().item() == pytest.approx(sqrt(4 / 3) * MULTIPLIER * NORM / PARTIES, rel=0.03)


def test_personal_layers_are_averaged_under_masks(tmp_path, monkeypatch):
    changes = {"parties": 3, "rounds": 2, "training": {"steps": 2, "executor": "loop", "personal": ["*bias"]}}
    in_the_clear = []
    allreduce = type(solo()).allreduce

    def spying(self, buffer, *args, **kwargs):
        in_the_clear.append(np.asarray(buffer).astype(np.float32).ravel().copy())
        return allreduce(self, buffer, *args, **kwargs)

    def trained(name, exchange):
        in_the_clear.clear()
        sessions = run_ranks(3, lambda t: run(t, tmp_path / name, **changes, exchange=exchange))
        (own,) = sessions[1].context.buffers.state().values()
        secret = next(iter(own.values()))[0].item()
        return sessions[0].federation.module.state_dict(), any(secret in sent for sent in in_the_clear)

    monkeypatch.setattr(type(solo()), "allreduce", spying)
    (plain, seen_without_masks), (secure, seen) = trained("plain", {}), trained("secure", {"secure": {}})
    assert seen_without_masks
    assert not seen
    torch.testing.assert_close(secure, plain, rtol=1e-4, atol=1e-6)


def test_warmup_rounds_of_secure_randomk_are_dense(tmp_path):
    exchange = {"secure": {}, "codec": {"name": "randomk", "ratio": 0.1}, "warmup": 1}
    dense = [params_of(run(solo(), tmp_path / f"dense{n}", rounds=n)) for n in (1, 2)]
    first, second = (params_of(run(solo(), tmp_path / f"{n}", rounds=n, exchange=exchange)) for n in (1, 2))
    torch.testing.assert_close(first, dense[0])
    assert 0 < (second != first).float().mean() < 0.15 < (dense[1] != dense[0]).float().mean()


DP_SGD = {"rounds": 1, "training": {"steps": 1, "dp": {"multiplier": 1.0}}}
TOO_FEW = {"simulate": {"attack": {"name": "nan", "parties": 4}}}


@pytest.mark.parametrize(
    ("changes", "form"),
    [
        (noisy("central"), "in the clear"),
        (noisy("central", exchange={"secure": {}}), "masked"),
        (noisy("central", exchange={"secure": {}}, **TOO_FEW), "with noise and masked"),
        (noisy("local"), "with noise and in the clear"),
        (DP_SGD, "with noise and in the clear"),
        (
            DP_SGD | {"exchange": {"secure": {"by": "ckks"}}, "comm": {"servers": 1}},
            "with noise and encrypted",
        ),
    ],
)
def test_the_audit_log_states_the_form_in_which_updates_left(changes, form, tmp_path):
    telemetry = config().telemetry.model_dump() | {"audit": True}
    run_ranks(2, lambda transport: run(transport, tmp_path, **changes, telemetry=telemetry))
    assert read_jsonl(tmp_path / "sent" / "0000.jsonl")[0]["updates"] == form
