"""Runs of a lead and its sites, as threads, in which one site has settings or a policy."""

import json
import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from policy_runs import DECLARED, QUIET, noise, run_study, study, write_tables

import hpc_fl
from hpc_fl.cli.reconnect import report_connection
from hpc_fl.comm.control import allgather_json, broadcast_bytes
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.agreement.agree import agree
from hpc_fl.engine.agreement.proposal import Application, Proposal
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.session import Result
from hpc_fl.errors import ConfigError, DataError, PrivacyError
from hpc_fl.privacy.accounting import epsilon_of
from hpc_fl.privacy.record import Event, PrivacyRecord
from hpc_fl.sites.policy import Policy
from hpc_fl.sites.policy.agreement import Agreement
from hpc_fl.sites.policy.budget import SiteBudget
from hpc_fl.sites.policy.ledger import BudgetLedger
from hpc_fl.sites.policy.limits import SiteLimits
from hpc_fl.sites.policy.review import SiteRules
from hpc_fl.sites.policy.settings import SiteSettings

SECURE = {"exchange": {"secure": {}}}
PREPARED = {"prepare": "auto", "subject": "patient"}
BEFORE_DATA = {"configuration", "consent", "synchronisation", "failure"}


def refusal(results: list[Result | ConfigError]) -> str:
    """Return the one error with which every rank has ended."""
    assert all(isinstance(one, ConfigError) for one in results)
    (text,) = set(map(str, results))
    return text


def rounds_done(results: list[Result | ConfigError]) -> int:
    assert all(isinstance(one, Result) for one in results), results
    (done,) = {one.outcome.rounds_done for one in results if isinstance(one, Result)}
    return done


def kinds_sent(folder: Path) -> set[str]:
    lines = [line for path in folder.rglob("sent/*.jsonl") for line in read_jsonl(path)]
    return {message["kind"] for line in lines for message in line["messages"]}


def test_all_ranks_end_with_the_key_that_a_site_refuses(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    text = refusal(run_study(tmp_path, study(), "exchange.secure={}", "seed=271828"))  # No table exists.
    assert "a refuses exchange.secure, seed" in text
    assert "271828" in caplog.text
    assert "271828" not in text
    assert {"consent"} <= kinds_sent(tmp_path / "a") <= BEFORE_DATA


@pytest.mark.slow
def test_a_site_prints_its_plan_and_keeps_its_settings_and_policy_on_resume(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    write_tables(tmp_path)
    lead = study(PREPARED | {"least": 1})
    policy = Policy(min_people=30, refuse_undeclared_messages=True)
    assert rounds_done(run_study(tmp_path, lead, "device=cpu", policy=policy)) == 2
    plan = capsys.readouterr().err
    assert all(
        text in plan for text in (f"{tmp_path}/a.csv (data.train)", "each round: UNMASKED", "min_people: 30")
    )
    assert any(one.levelno == logging.WARNING and "data.least" in one.message for one in caplog.records)
    stored = {name: hpc_fl.load_config(tmp_path / name / "run" / "config.yaml") for name in "ab"}
    assert (stored["a"].device, stored["b"].device, stored["a"].data.options()["least"]) == ("cpu", "auto", 5)
    longer = study(PREPARED | {"least": 1}, rounds=3)
    stricter = Policy(require_secure_aggregation=True)
    assert "a refuses exchange.secure" in refusal(run_study(tmp_path, longer, policy=stricter, resume=True))
    assert rounds_done(run_study(tmp_path, longer, "device=cpu", policy=policy, resume=True)) == 3


def test_the_stored_run_is_checked_and_not_only_the_request(tmp_path: Path) -> None:
    """With codec auto, a resumed run takes its whole exchange section from rank 0's folder."""
    RunDir(tmp_path / "lead" / "run").create(study(), {"given": [], "data": None})
    clip = [{"name": "clip", "norm": 1}]
    lead = study(exchange={"codec": "auto", "transforms": clip})
    text = refusal(run_study(tmp_path, lead, f"exchange.transforms={json.dumps(clip)}", resume=True))
    assert "a refuses exchange.transforms" in text


@pytest.mark.parametrize("path", ["/lead/..", "/lead/../../x", "/", "..", "/tmp"])
def test_a_site_writes_under_its_own_runs_whatever_folder_the_lead_names(tmp_path: Path, path: str) -> None:
    def rank(transport: Transport) -> Agreement | None:
        if transport.rank:
            settings = SiteSettings.parse("a", "a.csv", [f"runs={tmp_path}"])
            options: dict[str, Any] = {"run_dir": None, "resume": True, "given": (), "held": None}
            return agree(
                Application(settings.start_config(), transport, **options), SiteRules(None, settings)
            )
        tree = study().tree()
        broadcast_bytes(transport, Proposal(path, tree, tree).encode())
        allgather_json(transport, {})
        return None

    agreement = run_ranks(2, rank)[1]
    assert agreement is not None
    assert agreement.first.path == agreement.own_folder
    assert agreement.own_folder.resolve().parent == tmp_path.resolve()


@pytest.mark.parametrize(
    ("sent", "problem"),
    [
        (lambda: b"[" * 100_000, "nested too deeply"),
        (lambda: b'["run", "name: %s%s", "{}"]' % (b"[" * 64, b"]" * 64), "limit of 64 levels"),
        (lambda: json.dumps(["run", "{}", f"name: {[0] * 200_000}"]).encode(), "200,000 values"),
        (lambda: bytes(17 << 20), "the limit is 16,777,216"),
        (lambda: b'["run", "3", "{}"]', "malformed"),
        (lambda: b"\xff", "decode"),
    ],
)
def test_a_site_reads_the_leads_configuration_within_limits(sent: Callable[[], bytes], problem: str) -> None:
    def rank(transport: Transport) -> None:
        if not transport.rank:
            with suppress(OverflowError):
                broadcast_bytes(transport, sent(), limit=16 << 20)
            return
        settings = SiteSettings.parse("a", "a.csv")
        options: dict[str, Any] = {"run_dir": None, "resume": False, "given": (), "held": None}
        with pytest.raises(ConfigError, match=f"lead .* cannot be read: .*{problem}"):
            agree(Application(settings.start_config(), transport, **options), SiteRules(None, settings))

    run_ranks(2, rank)


def test_a_new_run_does_not_overwrite_an_earlier_one_at_a_site(tmp_path: Path) -> None:
    (tmp_path / "a" / "run" / "checkpoints").mkdir(parents=True)
    assert "a refuses --run-dir" in refusal(run_study(tmp_path, study()))


@pytest.mark.parametrize("data", [PREPARED, DECLARED, {"features": ["age"]}])
def test_a_site_with_too_few_people_sends_nothing_about_its_table(
    tmp_path: Path, data: dict[str, Any]
) -> None:
    write_tables(tmp_path, visits=4)  # 40 rows of 10 people
    policy = Policy(min_people=12, subject="patient")
    assert "a refuses min_people" in refusal(run_study(tmp_path, study(data), policy=policy))
    assert kinds_sent(tmp_path / "a") <= BEFORE_DATA


def test_a_lead_without_data_and_absent_sites_do_not_count_as_sites(tmp_path: Path) -> None:
    lead = study(cohort={"within": 600}, **SECURE)
    assert "min_sites: 3 sites with data" in refusal(run_study(tmp_path, lead, policy=Policy(min_sites=4)))


@pytest.mark.slow
def test_no_sum_is_opened_for_a_sampled_cohort_below_the_minimum(tmp_path: Path) -> None:
    write_tables(tmp_path, "abcd")
    cohort = {"name": "poisson", "rate": 0.85}
    lead = study(DECLARED, cohort=cohort, rounds=8, max_failed_rounds=None, **SECURE)
    assert rounds_done(run_study(tmp_path, lead, policy=Policy(min_sites=4), sites="abcd")) == 8
    records = read_jsonl(tmp_path / "lead" / "run" / "metrics.jsonl")
    assert 3 in {len(record["cohort"]) for record in records}
    assert {len(record["counted"]) for record in records} == {0, 4}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protection", "event"),
    [
        ({"training": {"dp": {"multiplier": 8.0}}}, Event("sample", 8.0, "replace_one")),
        (noise(8.0), Event("party", 4.0)),
    ],
    ids=["dp_sgd", "local_noise"],
)
def test_a_sites_budget_holds_across_resumes_and_new_runs(
    tmp_path: Path, protection: dict[str, Any], event: Event
) -> None:
    write_tables(tmp_path, "ab")
    ledger = BudgetLedger(tmp_path / "spent.json", epsilon_of({event: 5}, 1e-6) + 1e-3, 1e-6)
    policy = Policy(max_epsilon=ledger.epsilon, max_delta=1e-6, ledger=ledger.path)

    def run(rounds: int, name: str, *, resume: bool = False) -> list[Result | ConfigError]:
        lead = study(DECLARED, rounds=rounds, privacy={"delta": 0.1}, **protection)
        return run_study(tmp_path, lead, policy=policy, sites="ab", run=name, resume=resume)

    assert rounds_done(run(2, "first")) == 2
    assert rounds_done(run(3, "first", resume=True)) == 3
    assert ledger.spent() == pytest.approx(epsilon_of({event: 3}, 1e-6))
    second = run(50, "second")
    assert rounds_done(second) == 2
    assert isinstance(second[0], Result)
    assert "max_epsilon of the policy at a " in second[0].outcome.reason
    assert "a refuses max_epsilon" in refusal(run(1, "third"))
    assert ledger.spent() == pytest.approx(epsilon_of({event: 5}, 1e-6))


def test_a_crash_and_unforeseen_calls_are_charged_before_they_happen(tmp_path: Path) -> None:
    event = Event("sample", 5.0)
    record = PrivacyRecord()
    ledger = BudgetLedger(tmp_path / "spent.json", epsilon_of({event: 4}, 1e-5), 1e-5)
    record.forecast("steps", {event: 3}, 0)
    assert SiteBudget(ledger, record, study()).reserve_round()
    assert ledger.spent() == epsilon_of({event: 3}, 1e-5)
    record.add(event, 0, 4)
    with pytest.raises(PrivacyError, match="max_epsilon"):
        record.add(event, 0)
    assert (ledger.spent(), record.calls()[0, event]) == (ledger.epsilon, 4)


def test_a_budget_refuses_a_run_that_has_no_epsilon(tmp_path: Path) -> None:
    write_tables(tmp_path, "a")
    lead = study(
        DECLARED,
        training={"dp": {"multiplier": 8.0}},
        stop={"patience": 3},
        accept=["noise_without_guarantee"],
    )
    policy = Policy(max_epsilon=100, ledger=tmp_path / "spent.json")
    results = run_study(tmp_path, lead, "accept=[noise_without_guarantee]", policy=policy, sites="a")
    assert "a refuses max_epsilon" in refusal(results)


def test_train_takes_the_file_of_a_policy(tmp_path: Path) -> None:
    (tmp_path / "policy.yaml").write_text("require_secure_aggregation: true")
    config: Config = study({"train": "absent.csv"}, runs=tmp_path)
    with pytest.raises(ConfigError, match=r"rank 0 refuses exchange\.secure"):
        hpc_fl.train(config, transport=solo(), policy=tmp_path / "policy.yaml")


@pytest.mark.parametrize(("counted", "fails"), [((0, 1, 2), True), ((0, 2, 3), False), ((), False)])
def test_a_round_with_too_few_sites_fails_the_run(counted: tuple[int, ...], fails: bool) -> None:
    parties = SimpleNamespace(placement=((), (0, 1), (2,), (3,)))  # The first site has two parties.
    context: Any = SimpleNamespace(parties=parties, world=solo(), min_sites=3)
    result: Any = SimpleNamespace(counted=counted)
    limits = SiteLimits(context, "a", None, any_budget=False)
    limits.after_round(0, range(4), result)
    assert (limits.failure() is not None) is fails


def test_connection_messages_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "hpc_fl"):
        report_connection("a has connected")
        report_connection("refused: 'x' is not a site of this run")
    assert [record.levelno for record in caplog.records] == [logging.INFO, logging.WARNING]


@pytest.mark.slow
def test_names_from_other_ranks_cannot_control_a_terminal_or_forge_the_plan(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_tables(tmp_path)
    table = tmp_path / "a.csv"
    table.write_text("ward\x1b[2J," + "\n1,".join(table.read_text().splitlines()))
    forged = "x\x1b[1A\n  noise    forged"
    lead = study(PREPARED | {"exclude": [forged]}, rounds=1)
    with pytest.raises(DataError):
        run_study(tmp_path, lead)
    shown = QUIET | {"progress": True}
    run_study(tmp_path, study(PREPARED, rounds=1, telemetry=shown), 'data.site="a\\e[2J"', run="second")
    printed = "".join(capsys.readouterr())
    assert r"x\x1b[1A\n  noise    forged" in printed
    assert r"a\x1b[2J" in printed
    assert "\x1b" not in printed
