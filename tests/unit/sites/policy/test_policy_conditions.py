"""A policy's file, and the configurations that it refuses or tightens."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from policy_runs import DECLARED, at_rank, at_site, noise, refused, study

from hpc_fl.errors import ConfigError
from hpc_fl.privacy.accounting import epsilon_of
from hpc_fl.privacy.record import Event
from hpc_fl.sites.policy import Policy, load_policy
from hpc_fl.sites.policy.ledger import BudgetLedger

ROOT = Path(__file__).parents[4]
SECURE = {"exchange": {"secure": {}}}
BUDGET = {"max_epsilon": 3, "ledger": "unused.json"}
DP = {"dp": {"multiplier": 1.0}}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("min_site: 3", "min_site: unknown key.*did you mean 'min_sites'"),
        ("min_sites: 3\nmin_sites: 1", "once"),
        ("min_people: 0", "min_people: got 0"),
        ("functions:\n# - mine:network", "functions: it has no value"),
        ("functions: [network]", "functions"),
        ("max_delta: 1e-6", "no effect without max_epsilon"),
        ("# nothing", "empty"),
    ],
)
def test_a_wrong_policy_is_an_error(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "policy.yaml").write_text(text)
    with pytest.raises(ConfigError, match=rf"policy\.yaml.*{message}"):
        load_policy(tmp_path / "policy.yaml")


def test_paths_in_a_policy_start_at_its_folder(tmp_path: Path) -> None:
    (folder := tmp_path / "study [2]").mkdir()
    (folder / "a.csv").touch()
    (folder / "policy.yaml").write_text("files: ['*.csv']\nmax_epsilon: 2")
    policy = load_policy(folder / "policy.yaml")
    assert policy.ledger == folder / "policy.spent.json"
    assert refused(at_site(study(), policy=Policy(files=policy.files), data=str(folder / "a.csv"))) == []


def test_the_guide_starts_from_the_strict_policy_which_allows_the_usual_run() -> None:
    path = ROOT / "configs" / "policies" / "strict.yaml"
    page = (ROOT / "docs" / "privacy" / "policy.md").read_text()
    assert path.read_text().partition("\n")[2] in page
    assert all(f"| `{key}` |" in page for key in Policy.model_fields)
    assert refused(at_site(study({"prepare": "auto"}, **SECURE), policy=load_policy(path))) == []


@pytest.mark.parametrize(
    ("policy", "lead", "key"),
    [
        ({"require_secure_aggregation": True}, {}, "exchange.secure"),
        ({"require_full_cohort": True}, {"cohort": {"name": "poisson", "rate": 0.9}}, "cohort.name"),
        ({"require_full_cohort": True}, {"cohort": {"within": 60}}, "cohort.within"),
        ({"min_sites": 4}, {"cohort": {"name": "uniform", "size": 3}, **SECURE}, "cohort.size"),
        ({"min_sites": 4}, {"cohort": {"name": "fixed", "rounds": [[0, 1, 2]]}, **SECURE}, "cohort.rounds"),
        ({"min_sites": 2}, {"cohort": {"name": "poisson", "rate": 0.9}}, "cohort.name"),
        ({"min_sites": 2}, {"strategy": "fedasync"}, "strategy.name"),
        ({"min_category_count": 5}, {"data": {"name": "text"}}, "data.name"),
        ({"subject": "patient"}, {"data": {"columns": ["patient", "died"]}}, "data.columns"),
        (BUDGET, {"data": DECLARED}, "training.dp"),
        (BUDGET, {"data": DECLARED, **noise(9, "central")}, "exchange.transforms"),
        (BUDGET, {"data": DECLARED, **noise(9, "distributed", secure={})}, "exchange.transforms"),
        (BUDGET, {"training": DP}, "data.prepare"),
        (BUDGET, {"data": DECLARED, "training": DP | {"balance_classes": True}}, "training.balance_classes"),
    ],
)
def test_a_policy_refuses_a_configuration(policy: dict[str, Any], lead: dict[str, Any], key: str) -> None:
    assert refused(at_site(study(**lead))) == []
    assert refused(at_site(study(**lead), policy=Policy(**policy))) == [key]
    of_own_file = [] if key == "data.columns" else [key]  # Under a launcher, the rank has named the columns.
    assert refused(at_rank(study(**lead), study(**lead), Policy(**policy))) == of_own_file


def test_a_policy_needs_local_data() -> None:
    pooled = study({"name": "digits", "local": False})
    assert refused(at_rank(pooled, pooled, Policy(min_people=5))) == ["data.local"]


def test_a_policy_fixes_how_people_are_counted() -> None:
    policy = Policy(min_category_count=10, subject="patient")
    reviewed = at_site(study({"subject": "visit"}), "data.least=2", "telemetry.audit=false", policy=policy)
    data = reviewed.config.data.options()
    assert (data["least"], data["subject"], reviewed.config.telemetry.audit) == (10, "patient", None)
    assert len(reviewed.warnings) == 3
    assert at_site(study({"least": 20}), policy=policy).config.data.options()["least"] == 20


def test_the_ledger_adds_up_sessions_and_refuses_what_exceeds_the_budget(tmp_path: Path) -> None:
    event = Event("sample", 5.0)
    path = tmp_path / "spent.json"
    one, other = (BudgetLedger(path, epsilon_of({event: 10}, 1e-6), 1e-6) for _ in range(2))
    assert one.charge(Counter({(0, event): 6, (1, event): 2}))
    assert not other.charge(Counter({(7, event): 5}))
    assert other.spent() == epsilon_of({event: 6}, 1e-6)
    assert other.charge(Counter({(7, event): 4}))
    assert one.spent() == one.epsilon
    path.write_text(path.read_text()[:-9])
    with pytest.raises(ConfigError, match="damaged"):
        one.spent()
