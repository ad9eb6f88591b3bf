"""A run refuses a leak unless ``accept`` lists it, and no lead lists one for a site."""

import json
import re
import shlex
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import hpc_fl
from hpc_fl.checkpoint.migrations import FORMAT
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.config.accept import NOISE_WITHOUT_GUARANTEE, TWO_SITES, UNDECLARED_MESSAGES
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError, HpcFlError, PrivacyError
from hpc_fl.sites.policy import Policy
from tests.unit.privacy.site_runs import flat, recorded_messages, train_sites, write_tables
from tests.unit.sites.policy import policy_runs
from tests.unit.sites.policy.policy_runs import QUIET, at_rank, at_site, refused, run_study, study

CLIP = {"name": "clip", "norm": 1.0}
NOISE = {"name": "noise", "multiplier": 1.0}
DP = {"training": {"dp": {"multiplier": 1.0}, "executor": "loop"}}
PARTY_NOISE = {
    "exchange": {"transforms": [CLIP, NOISE]},
    "strategy": {"name": "fedavg", "weighting": "equal"},
}
SMALL = {"rounds": 2, "parties": 2, "model": "logistic", "telemetry": QUIET}
STATISTICS = {"column statistics", "column names", "party metadata", "class counts"}


def samples(classes=2):
    x = np.random.default_rng(0).normal(size=(40, 4)).astype(np.float32)
    y = np.arange(40) % classes
    return hpc_fl.from_arrays("own", x, y, x[:8], y[:8] % 2)


def advised(error):
    """Return the setting that a refusal advises, as a shell would pass it."""
    return shlex.split(re.findall(r"'accept=\S+'", str(error))[-1])


def date_back(home):
    """Make every run folder below ``home`` one of format 14, which had no ``accept``."""
    for versions in Path(home).rglob("versions.json"):
        versions.write_text(json.dumps(json.loads(versions.read_text()) | {"format": 14}))
        config = RunDir(versions.parent).config
        text = config.read_text().replace(f"format: {FORMAT}\n", "format: 14\n")
        config.write_text(re.sub(r"^accept:.*\n(\s*- .*\n)*", "", text, flags=re.MULTILINE))


@pytest.mark.parametrize(
    ("value", "message"),
    [("[noise_without_garantee]", "did you mean 'noise_without_guarantee'"), ("all", "expected a list")],
)
def test_an_unknown_entry_is_an_error(value, message):
    with pytest.raises(ConfigError, match=f"accept: .*{message}"):
        hpc_fl.load_config(overrides=[f"accept={value}"])


@pytest.mark.parametrize(
    ("settings", "classes", "cause"),
    [
        (DP, 3, "number of classes"),
        (DP | {"partition": "dirichlet"}, 2, "partition dirichlet"),
        ({"training": {**DP["training"], "balance_classes": True}}, 2, "class counts"),
        ({"exchange": PARTY_NOISE["exchange"], "partition": "vertical"}, 2, "vertical run"),
        (PARTY_NOISE | {"exchange": {"transforms": ["adaptive_clip", CLIP, NOISE]}}, 2, "adaptive_clip"),
    ],
)
def test_noise_without_an_epsilon_is_refused_until_the_advice_is_followed(tmp_path, settings, classes, cause):
    tree = SMALL | settings | {"accept": [UNDECLARED_MESSAGES]}
    with pytest.raises(ConfigError, match=f"no epsilon holds.*{cause}") as refusal:
        hpc_fl.train(hpc_fl.make_config(tree), dataset=samples(classes), run_dir=tmp_path)
    assert not RunDir(tmp_path).holds_run()

    config = hpc_fl.make_config(tree, advised(refusal.value))
    assert config.accept == (NOISE_WITHOUT_GUARANTEE, UNDECLARED_MESSAGES)
    hpc_fl.train(config, dataset=samples(classes), run_dir=tmp_path)
    assert cause in read_jsonl(tmp_path / "metrics.jsonl")[-1]["no_guarantee"]


def test_a_budget_is_not_waived(tmp_path):
    tree = SMALL | DP | {"accept": [NOISE_WITHOUT_GUARANTEE], "privacy": {"epsilon": 50}}
    with pytest.raises(ConfigError, match=r"remove privacy\.epsilon"):
        hpc_fl.train(hpc_fl.make_config(tree), dataset=samples(3), run_dir=tmp_path)


def test_sites_fit_no_preprocessing_under_noise(tmp_path):
    write_tables(tmp_path)
    data = {"name": "files", "local": True, "target": "y", "prepare": "auto"}
    with recorded_messages() as (kinds, _):
        results = train_sites(tmp_path, "ab", DP | {"data": data, "exchange": {}})
    assert all("fitted to the tables" in str(result) for result in results)
    assert not STATISTICS & {kind for kind, _ in kinds}
    assert not [*tmp_path.rglob("preparation.json")]


def test_no_site_sends_a_number_of_classes_that_one_has_inferred(tmp_path):
    config = hpc_fl.make_config(SMALL | DP | {"data": {"name": "files", "local": True}})

    def rank(transport):
        with pytest.raises(ConfigError, match="number of classes"):
            Session(config, transport, dataset=samples(2 + transport.rank), run_dir=tmp_path / "run")

    with recorded_messages() as (kinds, _):
        run_ranks(2, rank)
    assert not STATISTICS & {kind for kind, _ in kinds}


class WritesLate(nn.Linear):
    """Stores a sample in a frozen parameter once ``writes`` is set."""

    def __init__(self):
        super().__init__(4, 2)
        self.seen = nn.Parameter(torch.zeros(4), requires_grad=False)
        self.writes = False

    def forward(self, x):
        if self.writes:
            self.seen.data.copy_(x[0])
        return super().forward(x)


def test_a_cause_that_shows_in_a_later_round_releases_no_model(tmp_path):
    model = WritesLate()

    class StartsWriting(Callback):
        def before_round(self, round_):
            model.writes = round_ > 0

    config = hpc_fl.make_config(SMALL | PARTY_NOISE | {"checkpoint": {"every": 1}})
    with pytest.raises(HpcFlError, match=f"no epsilon would hold.*{NOISE_WITHOUT_GUARANTEE}"):
        hpc_fl.train(
            config, model=lambda: model, dataset=samples(), run_dir=tmp_path, callbacks=[StartsWriting()]
        )
    assert not RunDir(tmp_path).model.exists()
    assert [path.name for path in (tmp_path / "checkpoints").glob("round-*")] == ["round-00000001"]


def test_a_resume_may_change_the_list_and_keeps_its_guarantee_until_it_does(tmp_path):
    write_tables(tmp_path)
    ranges = {name: [-5, 5] for name in "uvw"}
    data = {"name": "files", "local": True, "target": "y", "ranges": ranges, "categories": {"y": ["0", "1"]}}
    settings = DP | {"data": data, "exchange": {}}
    flat(train_sites(tmp_path, "a", settings)[0])
    settings |= {"rounds": 2, "stop": {"patience": 3}}
    assert all("stop ends" in str(result) for result in train_sites(tmp_path, "a", settings, resume=True))
    assert "stop ends" not in (tmp_path / "run/lead/privacy.json").read_text()
    flat(train_sites(tmp_path, "a", settings | {"accept": [NOISE_WITHOUT_GUARANTEE]}, resume=True)[0])


def test_an_earlier_run_resumes_and_a_new_one_from_its_file_inherits_nothing(tmp_path):
    old = RunDir(tmp_path / "old")
    accepting = hpc_fl.make_config(SMALL | DP | {"accept": [NOISE_WITHOUT_GUARANTEE]})
    hpc_fl.train(accepting, dataset=samples(3), run_dir=old.path)
    date_back(old.path)
    for rounds in (3, 4):
        with pytest.raises(ConfigError, match=NOISE_WITHOUT_GUARANTEE):
            hpc_fl.train(hpc_fl.load_config(old.config), dataset=samples(3), run_dir=tmp_path / "new")
        first_command = hpc_fl.make_config(SMALL | DP | {"rounds": rounds})
        result = hpc_fl.train(first_command, dataset=samples(3), run_dir=old.path, resume=True)
        assert result.outcome.rounds_done == rounds


@pytest.mark.parametrize("sites", [["ab", "cd"], ["a", "b"], ["abc"]])
def test_two_sites_are_refused_before_any_masked_sum(tmp_path, sites):
    write_tables(tmp_path)
    with recorded_messages() as (kinds, _):
        results = train_sites(tmp_path, sites, {})
    assert all(isinstance(result, ConfigError) and TWO_SITES in str(result) for result in results)
    assert {protection for _, protection in kinds} == {None}

    secure = train_sites(tmp_path, sites, {"accept": [TWO_SITES]})
    plain = train_sites(tmp_path, sites, {"exchange": {}}, run="plain")
    torch.testing.assert_close(flat(secure[0]), flat(plain[0]), atol=1e-5, rtol=0)


def test_a_run_that_resumes_without_its_third_site_is_refused(tmp_path):
    write_tables(tmp_path)
    settings = {"cohort": {"within": 600}}
    flat(train_sites(tmp_path, ["ab", "c", "d"], settings)[0])
    results = train_sites(tmp_path, ["ab", "c"], settings | {"rounds": 2}, resume=True)
    assert all(isinstance(result, PrivacyError) and TWO_SITES in str(result) for result in results)


@pytest.mark.parametrize("accept", [[], [UNDECLARED_MESSAGES]])
def test_an_undeclared_message_is_sent_only_if_it_is_accepted(tmp_path, accept):
    config = hpc_fl.make_config(SMALL | {"data": {"name": "files", "local": True}, "accept": accept})

    def rank(transport):
        x = torch.randn(20, 4, generator=torch.Generator().manual_seed(transport.rank))
        y = torch.arange(20) % 2
        own = {f"site{transport.rank}": (x[:16], y[:16], x[16:], y[16:])}
        session = Session(config, transport, dataset=lambda: own, run_dir=tmp_path / str(transport.rank))
        total = torch.ones(1)
        try:
            session.context.world.allreduce(total)
        except PrivacyError as error:
            return advised(error)
        return total.item()

    assert run_ranks(2, rank) == [2 if accept else [f"accept=[{UNDECLARED_MESSAGES}]"]] * 2


def test_a_site_must_list_the_leads_entries_itself():
    lead = study(accept=[TWO_SITES, UNDECLARED_MESSAGES])
    for reviewed in (at_site(lead), at_site(lead, f"accept=[{TWO_SITES}]"), at_rank(lead, study())):
        assert set(refused(reviewed)) == {"accept"}
        assert not refused(at_site(lead, *advised(reviewed.conflicts[0])))
    assert not refused(at_rank(lead, lead))


def test_a_site_may_accept_more_than_the_run_needs():
    reviewed = at_site(study(), f"accept=[{TWO_SITES}]")
    assert not refused(reviewed)
    assert reviewed.config.accept == ()


@pytest.mark.parametrize(
    "policy", [Policy(forbid=[UNDECLARED_MESSAGES]), Policy(refuse_undeclared_messages=True)]
)
def test_a_policy_forbids_an_entry_that_the_site_lists(policy):
    lead = study(accept=[UNDECLARED_MESSAGES])
    assert refused(at_site(lead, f"accept=[{UNDECLARED_MESSAGES}]", policy=policy)) == ["accept"]
    assert not refused(at_site(study(), policy=policy))


@pytest.mark.parametrize("obstacle", [None, "policy", "only the lead's folder is old"])
def test_a_site_resumes_an_earlier_run_by_its_own_folder_and_policy(tmp_path, obstacle):
    policy_runs.write_tables(tmp_path, "a")
    data = {"exclude": ["patient"], "prepare": "auto"}
    accepting = study(data, accept=[NOISE_WITHOUT_GUARANTEE], **DP)
    run_study(tmp_path, accepting, f"accept=[{NOISE_WITHOUT_GUARANTEE}]", sites="a")
    date_back(tmp_path if obstacle in (None, "policy") else tmp_path / "lead")
    policy = Policy(forbid=[NOISE_WITHOUT_GUARANTEE]) if obstacle == "policy" else None
    lead = study(data, rounds=3, **DP)
    results = run_study(tmp_path, lead, sites="a", policy=policy, resume=True)
    if obstacle is None:
        assert [result.outcome.rounds_done for result in results] == [3, 3]
    else:
        assert all(NOISE_WITHOUT_GUARANTEE in str(result) for result in results)
