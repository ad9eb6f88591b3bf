"""The budget holds across sessions, crashes and lost files, and epsilon comes from the recorded calls."""

import json
import shutil
from collections import Counter

import pytest
from laws.training_laws import config, run
from support.folders import as_killed_before_first_checkpoint

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.callbacks.balancing import LoadBalancing
from hpc_fl.engine.features.privacy.account_store import AccountStore
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.session import Session
from hpc_fl.errors import CheckpointError, ConfigError, PrivacyError
from hpc_fl.privacy.account import Account
from hpc_fl.privacy.accounting import Release
from hpc_fl.privacy.mechanism import GaussianMechanism
from hpc_fl.privacy.record import Event, PrivacyRecord

CLIP = {"name": "clip", "norm": 1.0}
NOISE = {"name": "noise", "multiplier": 5.0, "where": "central"}
CENTRAL = {
    "parties": 3,
    "partition": "shuffle",
    "strategy": {"name": "fedavg", "weighting": "equal"},
    "training": {"steps": 1, "executor": "loop"},
    "exchange": {"transforms": [CLIP, NOISE]},
    "privacy": {"epsilon": 2.0},
}
ALLOWED = 5
DP_SGD = {"epochs": 1, "batch_size": 25, "executor": "loop", "dp": {"multiplier": 10.0}}


def cost(rounds):
    return pytest.approx(Release(5.0).epsilon(rounds, 1e-5))


def last(folder):
    return read_jsonl(folder / "metrics.jsonl")[-1]


def summary(folder):
    return read_jsonl(folder / "events.jsonl")[-1]["summary"]["privacy"]


def crash_in_round(number, folder, monkeypatch, **changes):
    """Fail after the noise of that round has been drawn."""
    draws = []
    noise = GaussianMechanism.noise

    def failing(self, *args):
        draws.append(noise(self, *args))
        if len(draws) == number:
            raise MemoryError
        return draws[-1]

    with monkeypatch.context() as patch, pytest.raises(MemoryError):  # noqa: PT012
        patch.setattr(GaussianMechanism, "noise", failing)
        run(solo(), folder, **CENTRAL, rounds=9, **changes)


def test_the_budget_ends_the_run_and_the_relation_is_stated(tmp_path):
    run(solo(), tmp_path, **CENTRAL, rounds=9)
    record = last(tmp_path)
    assert Release(5.0).epsilon(ALLOWED + 1, 1e-5) > 2
    assert (record["round"], record["releases"], record["epsilon"]) == (ALLOWED, ALLOWED, cost(ALLOWED))
    assert (record["epsilon_of"], record["epsilon_relation"]) == ("party", "add_or_remove")
    assert "one party added or removed" in summary(tmp_path)


@pytest.mark.parametrize("damage", ["missing", "empty", "zero"])
@pytest.mark.parametrize("files", [["releases.txt"], ["privacy.json"], ["releases.txt", "privacy.json"]])
def test_lost_files_do_not_renew_the_budget(files, damage, tmp_path):
    run(solo(), tmp_path, **CENTRAL, rounds=2)
    for path in (tmp_path / name for name in files):
        text = path.read_text()
        path.unlink()
        if damage != "missing":
            path.write_text("" if damage == "empty" else text.replace("2", "0"))
    run(solo(), tmp_path, resume=True, **CENTRAL, rounds=9)
    # Without either file, a third round may have begun.
    assert last(tmp_path)["round"] == ALLOWED - (len(files) == 2)
    assert last(tmp_path)["epsilon"] == cost(ALLOWED)


@pytest.mark.parametrize("lost", [[], ["privacy.json"], ["privacy.json", "releases.txt"]])
def test_rounds_after_the_checkpoint_stay_charged_after_a_crash(lost, tmp_path, monkeypatch):
    crash_in_round(4, tmp_path, monkeypatch, checkpoint={"every": 2})
    for name in lost:
        (tmp_path / name).unlink()
    run(solo(), tmp_path, resume=True, **CENTRAL, rounds=9)
    assert (last(tmp_path)["round"], last(tmp_path)["epsilon"]) == (3, cost(ALLOWED))


def test_a_run_whose_account_is_lost_everywhere_does_not_resume(tmp_path):
    run(solo(), tmp_path, **CENTRAL, rounds=2)
    as_killed_before_first_checkpoint(tmp_path)
    (tmp_path / "privacy.json").unlink()
    with pytest.raises(CheckpointError, match="budget that this run has spent is unknown"):
        run(solo(), tmp_path, resume=True, **CENTRAL, rounds=9)


def as_older_release(folder):
    """Remove what the releases before privacy.json did not write."""
    as_killed_before_first_checkpoint(folder)
    (folder / "privacy.json").unlink()
    versions = json.loads((folder / "versions.json").read_text())
    del versions["format"]
    (folder / "versions.json").write_text(json.dumps(versions))


def test_rounds_of_an_older_release_are_charged_without_their_public_sampling(tmp_path, caplog):
    data = config().data.model_dump() | {"online": 1}
    changes = CENTRAL | {"data": data, "cohort": {"name": "poisson", "rate": 0.1}}
    run(solo(), tmp_path, **changes, rounds=3)
    as_older_release(tmp_path)
    run(solo(), tmp_path, resume=True, **changes, rounds=1)
    assert "3 earlier rounds are charged" in caplog.text
    assert Release(5.0).epsilon(3, 1e-5) < last(tmp_path)["epsilon"] < Release(5.0).epsilon(4, 1e-5)


@pytest.mark.parametrize(
    "changes",
    [
        {"training": DP_SGD | {"optimizer": {"name": "LBFGS", "max_iter": 2}}, "privacy": {"epsilon": 4}},
        {"strategy": {"name": "fedbuff", "buffer": 2}, "pace": {"name": "asynchronous", "push": 2}},
        {"exchange": {"overlap": True}},
    ],
    ids=["lbfgs", "push", "overlap"],
)
@pytest.mark.slow
def test_no_sample_is_used_beyond_the_budget(changes, tmp_path, monkeypatch):
    calls = []
    add = PrivacyRecord.add

    def counting(self, event, group=None, count=1):
        add(self, event, group, count)
        calls.extend([group] * count)

    monkeypatch.setattr(PrivacyRecord, "add", counting)
    changes = {"parties": 3, "partition": "shuffle", "training": DP_SGD, "privacy": {"epsilon": 2}} | changes
    for resume in (False, True):
        run_ranks(2, lambda t, resume=resume: run(t, tmp_path, resume=resume, **changes, rounds=40))
    assert "privacy budget spent" in last(tmp_path)["reached"]
    spent = Release(5.0).epsilon(max(map(calls.count, range(3))), 1e-5)
    assert 0 < last(tmp_path)["epsilon"] <= spent <= changes["privacy"]["epsilon"]
    assert summary(tmp_path).startswith(f"epsilon {spent:.3g} of a sample")


def test_a_call_outside_the_forecast_is_written_ahead_and_limited_by_the_budget(tmp_path):
    record = Session(config(**CENTRAL), solo(), run_dir=tmp_path).context.record
    event = Event("party", 5.0)
    record.add(event, count=ALLOWED - 1)
    assert record.guard.affordable({event: 1}, None)
    assert not record.guard.affordable({event: 2}, None)
    with pytest.raises(PrivacyError, match="would exceed the budget"):
        record.add(event, count=2)
    run(solo(), tmp_path, resume=True, **CENTRAL, rounds=9)
    assert (last(tmp_path)["round"], last(tmp_path)["epsilon"]) == (1, cost(ALLOWED))


def test_an_update_that_bypassed_the_mechanism_withdraws_the_guarantee(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(PrivacyRecord, "add", lambda *_, **__: None)
        with pytest.raises(PrivacyError, match=r"had no noise.*noise_without_guarantee"):
            run(solo(), tmp_path, training=DP_SGD, rounds=1)
    assert not [*tmp_path.rglob("model.safetensors")]
    with pytest.raises(ConfigError, match="had no noise"):
        run(solo(), tmp_path, resume=True, training=DP_SGD, rounds=2)
    run(solo(), tmp_path, resume=True, training=DP_SGD, rounds=2, accept=["noise_without_guarantee"])
    assert "epsilon" not in last(tmp_path)
    assert "in round 1 had no noise" in last(tmp_path)["no_guarantee"]
    assert summary(tmp_path).startswith("no guarantee")


def test_without_a_bound_a_budget_is_an_error_and_no_epsilon_is_reported(tmp_path):
    changes = CENTRAL | {"exchange": {"transforms": [{"name": "adaptive_clip"}, CLIP, NOISE]}, "rounds": 1}
    with pytest.raises(ConfigError, match=r"no epsilon holds for it, because an adaptive_clip"):
        run(solo(), tmp_path / "budget", **changes)
    run(solo(), tmp_path / "run", **changes | {"privacy": {}, "accept": ["noise_without_guarantee"]})
    assert "epsilon" not in last(tmp_path / "run")
    assert "an adaptive_clip" in last(tmp_path / "run")["no_guarantee"]


def test_a_site_with_its_own_folder_restores_the_account_that_rank_0_has_lost(tmp_path):
    event = Event("party", 5.0)

    def rank(transport):
        folder = RunDir(tmp_path / str(transport.rank))
        folder.path.mkdir()
        store = AccountStore(folder, transport, keeper=True)
        store.write(Account(Counter({(None, event): 2}), releases=3), Counter({(None, event): 1}))
        if transport.rank == 0:
            shutil.rmtree(folder.path)
        return store.read(None, 0)

    for stored in run_ranks(2, rank):
        assert (stored.account.calls, stored.missing_rounds) == ({(None, event): 3}, 0)


def test_moving_parties_between_ranks_charges_nothing(tmp_path, monkeypatch):
    moves = iter([((0,), (1, 2))] * 2)
    monkeypatch.setattr(LoadBalancing, "after_checkpoint", lambda _: next(moves, None))
    asked = config(
        parties=3,
        partition="shuffle",
        rounds=3,
        training=DP_SGD,
        comm={"balance": True},
        checkpoint={"every": 1},
    )
    run_ranks(2, lambda transport: hpc_fl.train(asked, transport=transport, run_dir=tmp_path))
    assert "parties move" in (tmp_path / "events.jsonl").read_text()
    assert (last(tmp_path)["releases"], last(tmp_path)["epsilon"]) == (3, cost(3))


def test_a_setting_that_voids_the_bound_does_not_lift_the_budget_on_resume(tmp_path):
    table = tmp_path / "site.csv"
    table.write_text("a,y\n" + "".join(f"{row / 40},{row % 2}\n" for row in range(40)))
    data = {"name": "files", "local": True, "train": str(table), "target": "y"}
    quiet = {"progress": False, "tensorboard": False, "report": False}
    tree = {"data": data, "model": "logistic", "training": DP_SGD, "telemetry": quiet, "rounds": 9}

    def train(**changes):
        asked = hpc_fl.make_config(tree | {"privacy": {"epsilon": 1.0}} | changes)
        hpc_fl.train(asked, transport=solo(), run_dir=tmp_path / "run", resume=(tmp_path / "run").exists())
        return last(tmp_path / "run")

    spent = train()
    assert spent["round"] < 9
    with pytest.raises(ConfigError, match="has kept a budget of 1, but no epsilon would hold"):
        train(stop={"patience": 100})
    assert train() == spent
    assert summary(tmp_path / "run").startswith("epsilon")
