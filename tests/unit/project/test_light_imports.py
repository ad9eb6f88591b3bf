"""The packages that speed up a training script load nothing of federated training, and no framework."""

import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import hpc_fl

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
