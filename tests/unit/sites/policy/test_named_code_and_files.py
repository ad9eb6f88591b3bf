"""Another rank's configuration opens only the files that a site offers, and calls only components."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from policy_runs import at_rank, at_site, refused, study

from hpc_fl.sites.policy import Policy
from hpc_fl.sites.policy.origins import origin_of

OWN_CODE = """
import functools, os, pathlib
from os import mkdir
from shutil import rmtree
import torch
from torch import load
from torch.nn import Linear
from hpc_fl.engine.rundir import new_folder

remove = pathlib.Path("marker").unlink
make = functools.partial(os.mkdir, "marker")
smoothed = functools.partial(torch.nn.functional.cross_entropy, label_smoothing=0.1)
squared = torch.nn.MSELoss(reduction="none")

@torch.no_grad()
def network(weights=None): ...

@functools.cache
def data(): ...

class Net(torch.nn.Module): ...
"""


@pytest.fixture(autouse=True)
def site_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "ward_code.py").write_text(OWN_CODE)
    for name in ("own.csv", "private.csv", "weights.pt"):
        (tmp_path / name).touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("ward_code", None)


def naming(section: str, name: str, **args: Any) -> dict[str, Any]:
    custom = {"name": name, "args": args}
    return {
        "model": {"model": custom},
        "student.model": {"student": {"model": custom}},
        "training.loss": {"training": {"loss": name}},
        "evaluate.metrics": {"evaluate": {"metrics": {"score": name}}},
        "strategy": {"strategy": custom},
        "exchange.codec": {"exchange": {"codec": custom}},
        "exchange.aggregator": {"exchange": {"aggregator": custom}},
        "exchange.transforms": {"exchange": {"transforms": [custom]}},
        "exchange.topology": {"exchange": {"topology": custom}},
    }[section]


@pytest.mark.parametrize(
    "section",
    [
        "model",
        "student.model",
        "training.loss",
        "evaluate.metrics",
        "strategy",
        "exchange.codec",
        "exchange.aggregator",
        "exchange.transforms",
        "exchange.topology",
    ],
)
def test_no_section_calls_the_standard_library(section: str) -> None:
    lead = study(**naming(section, "os:mkdir"))
    assert refused(at_site(lead)) == refused(at_rank(lead, study())) == [section]


@pytest.mark.parametrize(
    "name",
    [
        "this:d",
        "antigravity:geohash",
        "subprocess:run",
        "builtins:eval",
        "posix:mkdir",
        "os.path:exists",
        "torch:load",
        "torch.hub:load",
        "torch.utils.collect_env:main",
        "pip:main",
        "numpy.f2py.__main__:main",
        "yaml:unsafe_load",
        "hpc_fl:train",
        "hpc_fl.cli:main",
        "hpc_fl.data:npz",
        "hpc_fl.__main__:main",
        "absent_module:network",
    ],
)
def test_a_function_of_a_library_is_refused_without_importing_anything(name: str) -> None:
    at_site(study())  # The review's own imports.
    before = set(sys.modules)
    assert [one.key for one in at_site(study(model=name)).conflicts] == ["model"]
    assert set(sys.modules) == before


@pytest.mark.parametrize(
    ("section", "name"),
    [
        *(
            ("model", f"ward_code:{name}")
            for name in ["mkdir", "rmtree", "load", "remove", "make", "new_folder", "absent"]
        ),
        ("model", "ward_code.os:mkdir"),
        ("model", "torch.nn:Parameter"),
        ("model", "torch.nn.modules.module:register_module_forward_hook"),
        ("model", "hpc_fl.models.int8:load_weights"),
        ("strategy", "torch.nn:Linear"),
        ("training.loss", "torch.nn.functional:dropout"),
        ("exchange.topology", "hpc_fl.gossip.topology:from_file"),
        ("exchange.codec", "hpc_fl.compression.backends.library:load"),
    ],
)
def test_reexports_and_other_functions_of_allowed_modules_are_refused(section: str, name: str) -> None:
    assert refused(at_site(study(**naming(section, name)))) == [section]


@pytest.mark.parametrize(
    ("section", "name"),
    [
        *(("model", f"ward_code:{name}") for name in ("network", "Net", "Linear")),
        ("model", "torch.nn:Linear"),
        ("model", "hpc_fl.models:mlp"),
        ("training.loss", "torch.nn.functional:l1_loss"),
        ("training.loss", "ward_code:smoothed"),
        ("training.loss", "ward_code:squared"),
        ("evaluate.metrics", "sklearn.metrics:f1_score"),
        pytest.param("evaluate.metrics", "torchmetrics.classification:BinaryF1Score", marks=pytest.mark.slow),
        ("strategy", "hpc_fl.strategies:FedProx"),
        ("exchange.codec", "hpc_fl.compression:TopK"),
        ("exchange.aggregator", "hpc_fl.exchange.robust:Median"),
        ("exchange.transforms", "hpc_fl.privacy:Clip"),
        ("exchange.topology", "hpc_fl.gossip.topology:ring"),
        ("exchange.aggregator", "hpc_fl.exchange.robust.median:Median"),
    ],
)
def test_own_code_and_components_of_libraries_are_accepted(section: str, name: str) -> None:
    assert refused(at_site(study(**naming(section, name)))) == []


def test_a_function_in_nested_arguments_is_checked() -> None:
    def keys(value: Any) -> list[str]:
        return refused(at_site(study(**naming("model", "ward_code:network", layers=[{"make": value}]))))

    assert keys("os:mkdir") == keys("ward_code:os.mkdir") == ["model"]
    assert keys("torch.nn:ReLU") == keys("cuda:0") == keys("ratio:wide") == []


def test_a_site_may_name_any_function_itself() -> None:
    lead = study(model="collections:OrderedDict")
    assert refused(at_site(lead, "model=collections:OrderedDict")) == refused(at_rank(lead, lead)) == []
    assert refused(at_site(lead, policy=Policy(functions=("collections:OrderedDict",)))) == []
    assert refused(at_site(lead, policy=Policy(functions=("*:*",)))) == ["model"]


def test_naming_one_entry_does_not_vouch_for_the_leads_other_entries() -> None:
    lead = study(evaluate={"metrics": {"own": "ward_code:network", "other": "os:mkdir"}})
    assert set(refused(at_site(lead, "evaluate.metrics.own=ward_code:network"))) == {"evaluate.metrics"}
    lead = study(**naming("model", "ward_code:network", files={"a": "weights.pt", "b": "private.csv"}))
    reviewed = at_site(lead, "model.args.files.a=weights.pt")
    assert reviewed.config.model.options()["args"] == {"files": {"a": "weights.pt"}}


def test_a_policy_refuses_unlisted_code_before_it_is_imported() -> None:
    lead = study(model="ward_code:network")
    for functions in ((), ("ward_code:Net",), ("other:*",)):
        assert refused(at_site(lead, policy=Policy(functions=functions))) == ["model"]
    assert refused(at_site(lead, policy=Policy(require_secure_aggregation=True))) == ["exchange.secure"]
    assert "ward_code" not in sys.modules
    assert refused(at_site(lead, policy=Policy(functions=("ward_code:*",)))) == []


@pytest.mark.parametrize(
    ("metadata", "direct_url", "origin"),
    [("", None, "library"), ("Requires-Dist: hpc-fl>=0.1\n", None, "own"), ("", '{"dir_info": {}}', "own")],
)
def test_an_installed_package_is_own_code_if_it_requires_hpc_fl_or_came_from_a_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, metadata: str, direct_url: str | None, origin: str
) -> None:
    root = tmp_path / "site-packages"
    (info := root / "clinic-1.0.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text(f"Name: clinic\nVersion: 1.0\n{metadata}")
    (info / "top_level.txt").write_text("clinic\n")
    if direct_url:
        (info / "direct_url.json").write_text(direct_url)
    (root / "clinic").mkdir()
    (root / "clinic" / "__init__.py").write_text("raise SystemExit")
    (root / "clinic" / "models.py").touch()
    monkeypatch.syspath_prepend(root)
    assert origin_of("clinic.models") == origin


@pytest.mark.slow
def test_models_and_losses_of_a_package_from_a_wheel_are_accepted_but_not_its_other_functions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (root := tmp_path / "site-packages").mkdir()
    (root / "wheel_code.py").write_text(
        "from os import mkdir\nimport torch\n"
        "class Net(torch.nn.Module): ...\n"
        "def small(width=3): return torch.nn.Linear(width, 2)\n"
        "def large(): return Net()\n"
        "def hinge(outputs, labels, margin=1): ...\n"
        "def download(url): ...\n"
    )
    monkeypatch.syspath_prepend(root)
    expected = {
        "model": {"Net": True, "small": True, "large": True, "download": False, "mkdir": False},
        "training.loss": {"hinge": True, "download": False},
        "exchange.aggregator": {"Net": False},
    }
    try:
        for section, names in expected.items():
            leads = {name: study(**naming(section, f"wheel_code:{name}")) for name in names}
            assert {name: not refused(at_site(lead)) for name, lead in leads.items()} == names
    finally:
        sys.modules.pop("wheel_code", None)


@pytest.mark.parametrize(
    ("lead", "key"),
    [
        ({"data": {"test": "private.csv"}}, "data.test"),
        ({"data": {"name": "text", "tokenizer": "gpt2"}}, "data.tokenizer"),
        ({"strategy": {"name": "distil", "shared": "*.npz"}}, "strategy.shared"),
        ({"simulate": {"trace": "private.csv"}}, "simulate.trace"),
        ({"exchange": {"topology": {"name": "file", "path": "private.csv"}}}, "exchange.topology.path"),
        *(
            (naming("model", "ward_code:network", weights=path), "model.args.weights")
            for path in (
                "weights.pt",
                "priv*",
                "/absent/file",
                "~/file",
                "../file",
                ["https://example.org/w"],
            )
        ),
        (
            {"student": {"model": {"name": "ward_code:network", "args": {"w": "weights.pt"}}}},
            "student.model.args.w",
        ),
    ],
)
def test_a_file_that_the_site_has_not_offered_is_refused(lead: dict[str, Any], key: str) -> None:
    assert refused(at_site(study(**lead))) == [key]
    assert refused(at_rank(study(**lead), study())) == ([] if key.startswith("data.") else [key])
    offered = at_site(study(**lead), f"{key}=mine.bin")
    assert refused(offered) == []
    assert offered.values is not None
    assert offered.values[key] == "mine.bin"


def test_a_path_in_the_arguments_of_a_transform_is_refused() -> None:
    lead = study(**naming("exchange.transforms", "ward_code:network", weights="weights.pt"))
    assert refused(at_site(lead)) == ["exchange.transforms"]
    assert refused(at_rank(lead, lead)) == []


@pytest.mark.parametrize(
    "data",
    [{"name": "npz", "path": "private.csv"}, {"name": "mnist", "root": "."}, {"name": "ward_code:data"}],
)
def test_the_lead_cannot_replace_the_files_of_the_data_option(data: dict[str, Any]) -> None:
    assert "data.name" in refused(at_site(study(data)))


def test_without_the_data_option_a_site_runs_its_own_data_function() -> None:
    assert refused(at_site(study({"name": "ward_code:data"}), data=None)) == []
    assert refused(at_site(study(), "data=ward_code:data", data=None)) == []
    assert refused(at_site(study({"name": "hpc_fl.data:npz"}), data=None)) == ["data"]
    assert refused(at_site(study({"name": "npz", "path": "private.csv"}), data=None)) == ["data.path"]
    assert refused(at_site(study({"train": "private.csv"}), data=None)) == ["data.train"]


def test_a_policy_limits_files_also_through_patterns_and_links(tmp_path: Path) -> None:
    (study_folder := tmp_path / "study").mkdir()
    (study_folder / "a.csv").touch()
    (tmp_path / "mounted").symlink_to(study_folder)
    policy = Policy(files=(str(tmp_path / "mounted" / "*.csv"),))
    assert refused(at_site(study(), policy=policy, data="study/*.csv")) == []
    assert refused(at_site(study(), policy=policy, data="**/*.csv")) == ["data.train"]
    assert refused(at_site(study(), policy=policy, data="study/../private.csv")) == ["data.train"]
    assert refused(at_site(study(), "data.test=private.csv", policy=policy, data="study/*")) == ["data.test"]
    (study_folder / "b.csv").symlink_to(tmp_path / "private.csv")
    assert refused(at_site(study(), policy=policy, data="study/*.csv")) == ["data.train"]
