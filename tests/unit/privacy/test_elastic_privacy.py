"""Recoveries of an elastic run neither renew a privacy budget nor open a secure sum twice."""

import errno
import json
import os
from collections import Counter, defaultdict
from unittest import mock

import pytest
import torch
from elastic_sites import MASKED, Fault, Sites
from site_runs import SECURE, flat
from support.dying_ranks import Death, train_with_deaths

import hpc_fl
from hpc_fl.checkpoint.agreement import on_every
from hpc_fl.comm.gate import declare, with_gate
from hpc_fl.comm.gate.kinds.updates import PRIVACY_ACCOUNT
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.engine.features.privacy import account_store
from hpc_fl.engine.features.privacy.account_store import AccountStore
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import CheckpointError
from hpc_fl.privacy.account import Account, decode_calls
from hpc_fl.privacy.mechanism import GaussianMechanism
from hpc_fl.privacy.opened import OpenedSums, RepeatedSumError
from hpc_fl.privacy.record import Event, PrivacyRecord
from hpc_fl.privacy.secure_sum import SecureSum
from hpc_fl.sites.policy import Policy

slow = pytest.mark.slow
EVENT = Event("sample", 1.0)
DP_SGD = {"training": {"executor": "loop", "steps": 2, "batch_size": 16, "dp": {"norm": 1.0}}}


def with_noise(where, **exchange):
    transforms = [{"name": "clip", "norm": 1.0}, {"name": "noise", "multiplier": 2.0, "where": where}]
    strategy = {"name": "fedavg", "weighting": "equal"}
    return {"exchange": {"transforms": transforms, **exchange}, "strategy": strategy}


def charged(sites, site):
    """Return the number of calls of each group in a site's stored account."""
    content = json.loads((sites.folder(site) / "privacy.json").read_text())["content"]
    counts = Counter()
    for (group, _), count in decode_calls(content["account"]["calls"]).items():
        counts[group] += count
    return counts


@pytest.fixture
def made(monkeypatch):
    """The calls of the mechanism that all ranks and generations have really made, by group."""
    counts = Counter()
    add = PrivacyRecord.add

    def adding(record, event, group=None, count=1):
        add(record, event, group, count)
        counts[group] += count

    monkeypatch.setattr(PrivacyRecord, "add", adding)
    return counts


@slow
def test_dp_sgd_charges_a_round_that_was_cut_short_and_keeps_the_budget(tmp_path, made):
    sites = Sites(tmp_path, DP_SGD | {"rounds": 6, "privacy": {"epsilon": 4.0}})
    sites.run("abc", {"a": Fault(1, kind="updates")}, {2: "a"})
    records = sites.records("b")
    counts = charged(sites, "a")
    assert all(counts[party] >= made[party] > 0 for party in range(3))
    # The noise was calibrated for six rounds, of which the interrupted one is one. Site a has missed two.
    assert counts[1] == records[-1]["releases"] == counts[0] + 2
    assert records[-1]["releases"] == records[-1]["round"] + 1
    epsilons = [one["epsilon"] for one in records]
    assert epsilons == sorted(epsilons)
    assert epsilons[-1] <= 4.0
    assert len({RunDir(sites.folder(site)).kept_config().training.dp.multiplier for site in "abc"}) == 1


@slow
def test_a_join_charges_nothing_and_an_interrupted_round_spends_the_budget(tmp_path):
    ledger = tmp_path / "ledger.json"
    settings = with_noise("local") | {"rounds": 50, "privacy": {"epsilon": 6.0}}
    options = {"b": {"policy": Policy(max_epsilon=1000.0, ledger=ledger)}}
    sites = Sites(tmp_path, settings, options=options).run("abc", {"a": Fault(3, kind="updates")}, {1: "d"})
    records = sites.records("d")
    assert [one["releases"] for one in records[:4]] == [1, 2, 3, 5]
    assert "budget spent" in sites.result("b").outcome.reason
    assert records[-1]["epsilon"] <= 6.0
    assert charged(sites, "c")[None] == len(records) + 1
    sessions = json.loads(ledger.read_text())["sessions"].values()
    # The site's ledger reserves one round ahead, and keeps that only for the round that was cut short.
    assert sum(decode_calls(one["calls"]).total() for one in sessions) == len(records) + 1


@slow
def test_a_round_whose_commit_was_cut_short_is_charged_once(tmp_path):
    sites = Sites(tmp_path, with_noise("central") | {"rounds": 3}).run("abc", {"a": Fault(1, kind="commits")})
    assert [(one["round"], one["releases"]) for one in sites.records("c")] == [(1, 1), (2, 2), (3, 3)]
    assert charged(sites, "c")[None] == 3


@slow
def test_a_full_disk_renews_no_budget(tmp_path, made, monkeypatch):
    write = account_store.replace_durably
    attempts = Counter()

    def filling(path, data):
        attempts[path.parent] += 1
        if "ward-b" in str(path) and attempts[path.parent] in (6, 7):  # The first one follows round 2.
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write(path, data)

    monkeypatch.setattr(account_store, "replace_durably", filling)
    monkeypatch.setattr("hpc_fl.elastic.failures._RETRY_SECONDS", 0.0)
    sites = Sites(tmp_path, with_noise("central") | {"rounds": 3}).run("ab")
    assert sites.generations == 3
    assert charged(sites, "b")[None] == made[None] == sites.records("b")[-1]["releases"] == 4


@slow
def test_the_sites_that_remain_add_all_of_the_distributed_noise(tmp_path, monkeypatch):
    shares = []
    noise = GaussianMechanism.noise

    def drawing(mechanism, size, share=1.0):
        shares.append(share)
        return noise(mechanism, size, share)

    monkeypatch.setattr(GaussianMechanism, "noise", drawing)
    settings = with_noise("distributed", secure={"threshold": 1.0}) | {"rounds": 2}
    sites = Sites(tmp_path, settings).run(faults={"d": Fault(1)})
    assert shares == pytest.approx([1 / 4] * 4 + [1 / 3] * 3)
    assert [one["world_size"] for one in sites.records("a")] == [4, 3]


def test_the_other_sites_learn_that_a_disk_is_full_but_not_its_path():
    def write(rank):
        if rank:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), "/ward-b/privacy.json")

    def message(transport):
        with pytest.raises(CheckpointError) as raised:
            on_every(declare(with_gate(transport), PRIVACY_ACCOUNT), lambda: write(transport.rank))
        return str(raised.value)

    other, _ = run_ranks(2, message)
    assert os.strerror(errno.ENOSPC) in other
    assert "ward-b" not in other


def test_a_suspended_worker_cannot_put_an_old_account_back(tmp_path):
    folder = RunDir(tmp_path)
    calls = Counter({(0, EVENT): 1})
    old, new = (AccountStore(folder, solo(), True, name) for name in ("worker0@a", "worker1@b"))
    new.write(Account(calls + calls, releases=3, version=7), calls)
    old.write(Account(calls, releases=1, version=2), Counter())
    assert new.read(None, 0).account.calls == Counter({(0, EVENT): 3})


def test_unreserved_calls_of_a_lost_site_are_charged_when_it_returns(tmp_path):
    store = AccountStore(RunDir(tmp_path), solo(), True, "worker2@c")
    account = Account(releases=1)
    store.write(account, Counter())
    store.write_unreserved(account, Counter({(2, EVENT): 5}))
    others = account_store.snapshot_of(Account(Counter({(2, EVENT): 1}), releases=9, version=30))
    assert store.read(others, 9).account.calls == Counter({(2, EVENT): 6})


def test_charges_follow_the_names_of_parties_whose_ids_change():
    account = Account(
        Counter({(0, EVENT): 1, (1, EVENT): 2, (2, EVENT): 3, (None, EVENT): 4}), names=[*"acb"]
    )
    account.renumber(["a", "b"])
    account = Account.from_json(json.loads(json.dumps(account.to_json())))
    account.renumber([*"abc"])
    assert account.calls == Counter({(0, EVENT): 1, (1, EVENT): 3, (2, EVENT): 2, (None, EVENT): 4})


def openings(home, settings, fault):
    """Run with a fault at site d. Return the sites, and the groups in which each sum of a round was opened.

    A sum counts as opened once a site is about to send its shares. The files of the sites are not consulted.
    """
    sites = Sites(home, settings)
    groups = defaultdict(set)
    open_ = SecureSum._open

    def opening(secure, publics, member):
        round_ = max(sites.commits[sites.local.site], default=-1) + 1
        groups[round_, secure._transport.kind.name].add(sites.local.member.generation.transport.size)
        return open_(secure, publics, member)

    with mock.patch.object(SecureSum, "_open", opening):
        return sites.run(faults={"d": fault}), groups


def assert_never_opened_twice(groups):
    assert (2, "updates") in groups
    assert all(len(sizes) == 1 for (round_, _), sizes in groups.items() if round_), groups


THREE_ROUNDS = MASKED | {"rounds": 3}


@slow
@pytest.mark.parametrize(
    ("fault", "parties"),
    [(Fault(1, kind="keys of secure sums"), 3), (Fault(1, kind="score sums"), 4)],
    ids=["before the opening", "in the evaluation"],
)
def test_a_masked_round_is_computed_again_or_replayed(tmp_path, fault, parties):
    sites, groups = openings(tmp_path, THREE_ROUNDS, fault)
    assert_never_opened_twice(groups)
    records = sites.records("a")
    assert [one["world_size"] for one in records] == [4, 3, 3]
    assert (records[1]["weight"] == records[0]["weight"]) == (parties == 4)
    assert (records[1].get("loss") is None) == (parties == 4)  # An interrupted evaluation is given up.
    assert torch.equal(flat(sites.result("a")), flat(sites.result("c")))


def while_opening(home, settings):
    """Kill site d when the others have sent their shares of the updates of round 2, but have no sum."""
    fault = Fault(10**6)
    open_ = SecureSum._open

    def opening(secure, publics, member):
        masks = open_(secure, publics, member)
        if secure._transport.rank == 3 and secure._transport.kind.name == "updates":
            fault.armed = fault.armed or secure.before_opening.__self__._key == (2, "updates")
        return masks

    with mock.patch.object(SecureSum, "_open", opening):
        return openings(home, settings, fault)


@slow
def test_a_lost_sum_without_noise_stops_the_run_until_the_site_is_back(tmp_path):
    sites, groups = while_opening(tmp_path, THREE_ROUNDS)
    assert_never_opened_twice(groups)
    assert isinstance(sites.error(), RepeatedSumError)
    assert sites.error().missing == ("d",)
    sites.run(resume=True)
    assert min(sites.commits["a"]) == 1
    assert [one["world_size"] for one in sites.records("a")] == [4, 4, 4]


@slow
def test_a_lost_sum_with_noise_is_charged_and_skipped(tmp_path):
    sites, groups = while_opening(tmp_path, with_noise("distributed", secure={}) | {"rounds": 3})
    assert_never_opened_twice(groups)
    models = [sites.commits["a"][round_][0]["shared"]["params"] for round_ in (1, 2, 3)]
    assert torch.equal(models[0], models[1])
    assert not torch.equal(models[1], models[2])
    assert sites.records("a")[-1]["releases"] == 4
    # The unchanged model has been scored with site d, so scoring it without would show that site's scores.
    first, skipped, _ = sites.records("a")
    assert skipped["loss"] == first["loss"]


@slow
def test_the_preprocessing_is_not_summed_again_without_a_site_that_was_lost_in_the_set_up(tmp_path):
    sites = Sites(tmp_path, MASKED | {"data": SECURE["data"]}).run(
        faults={"d": Fault(0, 1, "column statistics", armed=True)}
    )
    assert isinstance(sites.error(), RepeatedSumError)
    assert not any(kind == "column statistics" and at > 1 for at, kind in sites.kinds["a"])


def test_a_sum_with_a_secret_cohort_is_replayed_even_if_the_same_parties_are_drawn(tmp_path):
    def claims(transport):
        gated = with_gate(transport)
        gated.gate.secure, gated.gate.folder = True, tmp_path / str(transport.rank)
        opened = OpenedSums(gated, "abc")
        opened.claim("updates", [transport.rank], {}).record()
        return [
            opened.claim("updates", [transport.rank], {}, optional=True, once=once).repeated
            for once in (False, True)
        ]

    with mock.patch("hpc_fl.privacy.opened_log.cache_path", lambda name: tmp_path / name):
        assert run_ranks(3, claims) == [[False, True]] * 3


@slow
def test_rounds_that_are_repeated_from_the_disk_are_charged_again(tmp_path, made):
    training = {
        "executor": "loop",
        "steps": 1,
        "keep_optimizer": True,
        "dp": {"norm": 1.0, "multiplier": 2.0},
    }
    tree = {
        "rounds": 4,
        "parties": 4,
        "model": "logistic",
        "training": training | {"optimizer": {"name": "SGD", "momentum": 0.9}},
        "checkpoint": {"every": 2},
        "telemetry": SECURE["telemetry"],
    }
    run = train_with_deaths(4, hpc_fl.make_config(tree), tmp_path, {0: Death(3, 2), 1: Death(3, 2)})
    assert [(one["source"], one["lost_rounds"]) for one in run.recoveries] == [("disk", 1)]
    account = Account.from_json(json.loads((tmp_path / "privacy.json").read_text())["content"]["account"])
    assert account.releases >= 5
    assert [count for _, count in account.calls.items()] == [account.releases] * 4
    assert max(made.values()) <= account.releases
