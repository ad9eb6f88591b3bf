"""A program imports only what it uses: a script no federated training, and a run only its own features."""

import json
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import hpc_fl
from hpc_fl.core.lazy import lazy_homes

UNRELATED = tuple(
    f"hpc_fl.{package}." for package in ("engine", "data", "privacy", "sites", "tables", "exchange.robust")
)
PROGRAM = """
import importlib, sys

package = importlib.import_module(sys.argv[1])
for name in package.__all__:
    getattr(package, name)
assert not {"transformers", "lightning", "pytorch_lightning", "accelerate"} & sys.modules.keys()
print(*(name for name in sys.modules if name.startswith("hpc_fl")))
"""


@pytest.mark.parametrize(
    "package", ["hpc_fl.ddp", "hpc_fl.horovod", "hpc_fl.collectives", "hpc_fl.integrations"]
)
def test_public_names_load_no_federated_training_code(package: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, package], capture_output=True, text=True, check=False, timeout=120
    )
    assert done.returncode == 0, done.stderr
    loaded = done.stdout.split()
    assert package in loaded
    assert [name for name in loaded if f"{name}.".startswith(UNRELATED)] == []


def test_dir_lists_the_public_names_of_every_package() -> None:
    root = Path(hpc_fl.__file__).parent
    for file in root.glob("*/__init__.py"):
        package = import_module(f"hpc_fl.{file.parent.name}")
        assert set(getattr(package, "__all__", ())) <= set(dir(package)), package.__name__


FEATURES = {
    "compression": (
        "collectives.compressed",
        "collectives.sharded",
        "collectives.sparse",
        "compression.signs",
    ),
    "privacy": (
        "engine.features.privacy",
        "privacy.noise",
        "privacy.clip",
        "privacy.accounting",
        "privacy.dp_sgd",
        "exchange.secure",
    ),
    "gossip": ("engine.features.gossip", "gossip"),
    "asynchrony": ("engine.rounds.asynchronous.virtual_time",),
    "untraced": ("parallel.untraced.split",),
    "pipeline": ("parallel.traced",),
    "vertical": ("engine.rounds.vertical",),
    "elastic": ("engine.features.elastic", "elastic.loop", "elastic.membership.worker", "comm.torch"),
    "sites": ("sites", "tables"),
}
"""Modules and packages that only a run with each feature may import."""
NEED_CRYPTOGRAPHY = {"hpc_fl.privacy.gaussian", "hpc_fl.privacy.masks"}
"""The mechanism imports these at its first draw, because they need an optional package."""
RUNS = {
    "compression": {"exchange": {"codec": "fourbit"}},
    "privacy": {"training": {"dp": {"norm": 1.0, "multiplier": 1.0}}},
    "gossip": {"exchange": {"topology": "ring", "codec": "topk"}},
    "asynchrony": {"strategy": "fedbuff", "simulate": {}},
    "untraced": {"parallel": {"stages": 2, "trace": False}},
    "pipeline": {"parallel": {"stages": 2, "trace": True}},
}
"""The settings of the runs that follow the README's script in its process. Each adds one feature."""
AFTER_README = """
import json, sys
from functools import partial
from pathlib import Path

from hpc_fl.comm.threads.transport import run_ranks


def imported():
    return {name: module.__file__ for name, module in sys.modules.copy().items() if name.startswith("hpc_fl")}


def train_round(self, train_round=hpc_fl.Federation.train_round):
    report[feature].setdefault("before", imported())
    return train_round(self)


report = {"readme": imported()}
hpc_fl.Federation.train_round = train_round
for feature, own in json.loads(sys.argv[1]).items():
    report[feature] = {}
    quiet = {"progress": False, "tensorboard": False, "report": False}
    config = hpc_fl.make_config({"name": feature, "rounds": 2, "parties": 4, "telemetry": quiet} | own)
    train = partial(hpc_fl.train, config, model=make_model, dataset=data)
    run_ranks(1 if "parallel" in own else 2, lambda transport: train(transport=transport))
    report[feature]["after"] = imported()
Path("imported.json").write_text(json.dumps(report))
"""


@pytest.fixture(scope="module")
def imported(tmp_path_factory: pytest.TempPathFactory) -> dict:
    """Run the README's script and then ``RUNS`` in a fresh process, and return the files of our modules."""
    readme = (Path(__file__).parents[3] / "README.md").read_text()
    script = readme.partition("## Train your model")[2].partition("```python\n")[2].partition("```")[0]
    folder = tmp_path_factory.mktemp("imports")
    command = [sys.executable, "-c", script + AFTER_README, json.dumps(RUNS)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False, timeout=300)
    assert done.returncode == 0, done.stderr
    return json.loads((folder / "imported.json").read_text())


def features_in(modules: dict[str, str]) -> set[str]:
    return {
        feature for feature, names in FEATURES.items() if any(f"hpc_fl.{name}" in modules for name in names)
    }


@pytest.mark.slow  # Its fixture trains several runs, which the recorded cost omits.
def test_the_readmes_script_imports_no_feature(imported: dict) -> None:
    assert features_in(imported["readme"]) == set()


@pytest.mark.slow
def test_a_run_imports_its_own_feature_before_the_first_round(imported: dict) -> None:
    expected = set()
    for feature in RUNS:
        expected.add(feature)
        assert features_in(imported[feature]["before"]) == expected
        assert imported[feature]["after"].keys() - imported[feature]["before"].keys() <= NEED_CRYPTOGRAPHY


@pytest.mark.parametrize(
    "file", sorted(Path(hpc_fl.__file__).parent.glob("engine/addons/*_addon.py")), ids=lambda file: file.stem
)
def test_an_add_on_has_every_name_that_it_lists(file: Path) -> None:
    add_on = import_module(f"hpc_fl.engine.addons.{file.stem}")
    assert [name for name in lazy_homes(add_on.__name__) if not hasattr(add_on, name)] == []
    assert not hasattr(add_on, "unlisted")
