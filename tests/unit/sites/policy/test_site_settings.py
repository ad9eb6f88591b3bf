"""A site's own setting takes effect, or the site refuses the run and names the key."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import pytest
from policy_runs import CLIP, at_rank, at_site, noise, refused, study
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from hpc_fl.config import Config, make_config
from hpc_fl.config.load import sections_in
from hpc_fl.config.scopes import SCOPES, Scope
from hpc_fl.config.section import FunctionName
from hpc_fl.errors import ConfigError
from hpc_fl.sites.policy.functions import references_in
from hpc_fl.sites.policy.review import SiteRules, review
from hpc_fl.sites.policy.settings import SiteSettings

SECURE = {"exchange": {"secure": {}}}


def fields(section: type[BaseModel] = Config, prefix: str = "") -> Iterator[tuple[str, FieldInfo]]:
    for name, field in section.model_fields.items():
        inner = list(sections_in(field.annotation))
        if not inner:
            yield prefix + name, field
        for one in inner:
            yield from fields(one, f"{prefix}{name}.")


def mentions(annotation: Any, wanted: Any) -> bool:
    return annotation == wanted or any(mentions(inner, wanted) for inner in get_args(annotation))


def dp(**section: Any) -> dict[str, Any]:
    return {"training": {"dp": {"multiplier": 1.0} | section}}


def test_every_configuration_key_is_classified() -> None:
    assert {key for key, _ in fields()} == SCOPES.keys(), "classify the key in hpc_fl/config/scopes.py"


def test_the_lead_decides_no_key_that_is_a_path() -> None:
    paths = {key for key, field in fields() if mentions(field.annotation, Path)}
    assert len(paths) >= 6
    assert {SCOPES[key] for key in paths} == {Scope.FILE, Scope.OWN}


def test_every_key_that_can_name_a_function_is_checked() -> None:
    validator = get_args(FunctionName)[1]
    keys = {
        key for key, one in fields() if validator in one.metadata or mentions(one.annotation, FunctionName)
    }
    assert len(keys) >= 10
    for key in keys:
        values = {
            "evaluate.metrics": {key: {"f1": "os:mkdir"}},
            "exchange.transforms.name": {"exchange.transforms": [{"name": "os:mkdir"}]},
        }.get(key, {key: "os:mkdir"})
        assert [one.name for one in references_in(values)] == ["os:mkdir"], key


def test_local_settings_take_effect() -> None:
    lead = study({"decimal": ".", "exclude": ["ward"]}, device="cuda", comm={"threads": 64, "timeout": 5})
    own = ("device=cpu", "comm.threads=2", "data.decimal=,", "checkpoint={keep: 1}", "data.exclude=name")
    reviewed = at_site(lead, *own, "telemetry.report=true")
    config = reviewed.config
    assert not reviewed.conflicts
    assert (config.device, config.comm.threads, config.comm.timeout, config.checkpoint.keep) == (
        "cpu",
        2,
        5,
        1,
    )
    assert config.telemetry.report
    data = config.data.options()
    assert (data["decimal"], data["train"], data["site"]) == (",", "own.csv", "north")
    assert data["exclude"] == ("ward", "name")


def test_the_lead_cannot_choose_where_a_site_writes_or_sends() -> None:
    lead = study(
        {"train": "/lead/own.csv", "site": "other"},
        runs="/etc",
        comm={"key": "/etc/secret", "interface": "eth7"},
        telemetry={"mlflow": True, "wandb": True, "tensorboard": True, "audit": False},
    )
    config = at_site(lead).config
    default = make_config({})
    assert (config.runs, config.comm, config.telemetry) == (default.runs, default.comm, default.telemetry)
    assert (config.data.options()["train"], config.data.options()["site"]) == ("own.csv", "north")


@pytest.mark.parametrize(
    ("lead", "own", "key"),
    [
        ({}, "exchange.secure={}", "exchange.secure"),
        ({}, "training.dp={}", "training.dp"),
        ({}, "training.dp.multiplier=1", "training.dp"),
        ({}, "privacy.epsilon=3", "privacy.epsilon"),
        ({}, "privacy.delta=1e-7", "privacy.delta"),
        ({}, "exchange.transforms=[{name: clip, norm: 1}]", "exchange.transforms"),
        (SECURE, "exchange.secure.threshold=1", "exchange.secure.threshold"),
        (SECURE, "exchange.secure.by=paillier", "exchange.secure.by"),
        (dp(), "training.dp={multiplier: 2}", "training.dp.multiplier"),
        (dp(), "training.dp.sampling=poisson", "training.dp.sampling"),
        (dp() | {"privacy": {"epsilon": 8}}, "privacy.epsilon=3", "privacy.epsilon"),
        (noise(1, "central"), "exchange.transforms=[{name: noise, multiplier: 1}]", "exchange.transforms"),
        (noise(1), "exchange.transforms=[{name: noise, multiplier: 2}]", "exchange.transforms"),
        (SECURE, "exchange.secure=null", "exchange.secure"),
        ({"evaluate": {"metrics": {"a": "torch.nn:L1Loss"}}}, "evaluate.metrics={}", "evaluate.metrics"),
        ({}, "rounds=7", "rounds"),
        ({}, "model=mlp", "model.name"),
        ({}, "training.optimizer.momentum=0.9", "training.optimizer.momentum"),
        ({}, "strategy.mu=0.1", "strategy.mu"),
        ({}, "stop.patience=2", "stop.patience"),
        ({"stop": {"patience": 2}}, "stop=null", "stop"),
        ({}, "data.online=3", "data.online"),
        ({"data": {"columns": ["a", "died"]}}, "data.exclude=a", "data.columns"),
        ({"data": {"columns": ["a", "died"]}}, "data.features=[a]", "data.columns"),
    ],
)
def test_a_setting_that_cannot_take_effect_is_a_conflict(lead: dict[str, Any], own: str, key: str) -> None:
    assert refused(at_site(study(**lead), own)) == [key]


@pytest.mark.parametrize(
    ("lead", "own"),
    [
        ({"exchange": {"secure": {"threshold": 0.9, "bits": 8}}}, "exchange.secure={}"),
        (dp(sampling="poisson", norm=3), "training.dp={}"),
        (dp(multiplier=3), "training.dp.multiplier=2"),
        (dp() | {"privacy": {"epsilon": 2}}, "privacy.epsilon=3"),
        (noise(2), "exchange.transforms=[{name: noise, multiplier: 1, where: central}]"),
        ({"strategy": {"name": "fedprox", "mu": 0.5}}, "strategy=fedprox"),
        ({}, "rounds=2"),
    ],
)
def test_a_request_that_the_run_meets_leaves_the_run_as_it_is(lead: dict[str, Any], own: str) -> None:
    reviewed = at_site(study(**lead), own)
    assert not reviewed.conflicts
    assert reviewed.config == at_site(study(**lead)).config


@pytest.mark.parametrize(
    ("own", "message"),
    [
        ("devise=cpu", "devise: unknown key; did you mean 'device'"),
        ("device=tpu", "device: got 'tpu'"),
        ("data.decimal=x", "data.decimal: got 'x'"),
        ("data=null", "set its keys"),
        ("data.local=false", "always local"),
        ("telemetry.mlflow=true", "only the lead"),
        ("data.train=other.csv", "--data"),
    ],
)
def test_a_wrong_setting_is_an_error_before_the_site_connects(own: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        SiteSettings.parse("north", "own.csv", [own]).start_config()


def test_only_the_site_lowers_its_minimum_count() -> None:
    def least(lead: int, *own: str) -> tuple[int, int]:
        reviewed = at_site(study({"least": lead}), *own)
        assert not reviewed.conflicts
        return reviewed.config.data.options()["least"], len(reviewed.warnings)

    assert least(1) == (5, 1)
    assert least(9) == (9, 0)
    assert least(1, "data.least=2") == (2, 0)
    assert least(1, "data.least=20") == (20, 0)
    assert at_rank(study({"least": 1}), study()).config.data.options()["least"] == 5


def test_under_a_launcher_rank_zero_wins_with_a_warning_that_names_the_keys() -> None:
    first = study({"train": "a.csv"}, rounds=9, strategy="fedprox", **SECURE)
    reviewed = at_rank(first, study({"train": "b.csv"}, device="cpu", runs="mine"))
    (warning,) = reviewed.warnings
    assert not reviewed.conflicts
    assert all(key in warning for key in ("rounds", "device", "strategy.name", "exchange.secure"))
    assert not any(key in warning for key in ("data", "runs", "strategy.mu"))
    own = {"runs": Path("mine"), "data": study({"train": "b.csv"}).data}
    assert reviewed.config == first.model_copy(update=own)


def test_values_that_a_resumed_run_has_resolved_cause_no_warning() -> None:
    started = study(training={"executor": "auto", "dp": {}}, privacy={"epsilon": 3})
    stored = study(**dp(), privacy={"epsilon": 3}, parties=3)
    reviewed = review(stored.model_dump(mode="json"), started.model_dump(mode="json"), started, SiteRules())
    assert (reviewed.conflicts, reviewed.warnings, reviewed.config) == ((), (), stored)


@pytest.mark.parametrize("data", [{}, {"name": "digits", "local": False}], ids=["local", "pooled"])
@pytest.mark.parametrize(
    ("first", "own", "key"),
    [
        ({}, SECURE, "exchange.secure"),
        ({}, dp(), "training.dp"),
        (dp(multiplier=0.5), dp(), "training.dp.multiplier"),
        (dp(), dp() | {"privacy": {"epsilon": 1}}, "privacy.epsilon"),
        (dp() | {"privacy": {"delta": 0.1}}, dp(), "privacy.delta"),
        (
            {"exchange": {"transforms": [CLIP | {"norm": 9}]}},
            {"exchange": {"transforms": [CLIP]}},
            "exchange.transforms",
        ),
        (noise(1, "central"), noise(1), "exchange.transforms"),
    ],
)
def test_rank_zero_never_weakens_a_request_for_privacy(
    data: dict[str, Any], first: dict[str, Any], own: dict[str, Any], key: str
) -> None:
    assert refused(at_rank(study(data, **first), study(data, **own))) == [key]


def test_rank_zero_cannot_pool_local_data_or_switch_off_the_audit_log() -> None:
    assert refused(at_rank(study({"name": "digits", "local": False}), study())) == ["data.local"]
    assert at_rank(study(telemetry={"audit": False}), study()).config.telemetry.audit is None


@pytest.mark.parametrize("offered", [{"rounds": -1}, {"data": 3}, {"training": {"optimizer": "swa_utils"}}])
def test_an_invalid_configuration_from_rank_zero_is_refused(offered: dict[str, Any]) -> None:
    assert review(offered, {}, study(), SiteRules()).conflicts


def test_a_site_names_its_own_encoding_and_does_not_inherit_the_leads() -> None:
    lead = study()
    lead = lead.model_copy(update={"data": lead.data.model_copy(update={"encoding": "cp1252"})})
    assert at_site(lead).config.data.encoding is None
    assert at_site(lead, "data.encoding=cp1250").config.data.encoding == "cp1250"
