"""Imports, pickles, configurations and job scripts that name the module paths of a release still work."""

import os
import pickle
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from laws.training_laws import params_of, run
from support.jobs import ROOT

from hpc_fl.comm.threads.transport import solo
from hpc_fl.core.flat import FlatModel
from hpc_fl.exchange.robust.median import Median

pytestmark = pytest.mark.every_case

RELEASES = sorted(file.parent for file in ROOT.glob("tests/released/*/modules.txt"))

IMPORT_EVERY_MODULE = """
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from hpc_fl.released import _SHADOWED
from hpc_fl.released.paths import current_path

former = sorted({name for file in sys.argv[1:] for name in Path(file).read_text().split()})
# Importing these would run them, or needs another framework.
for program in [name for name in former if name.endswith(("__main__", "sitecustomize", "in_flwr", "in_pfl"))]:
    former.remove(program)
    assert find_spec(program), program
shadowed = {f"{package}.{name}" for package, names in _SHADOWED.items() for name in names.split()}
current = {name: import_module(current_path(name)) for name in former}
attributes = [(module, key, value) for module in current.values() for key, value in vars(module).items()]

for name in former:
    if name in shadowed:
        function = name.rpartition(".")[2]
        assert getattr(import_module(name), function) is getattr(current[name], function), name
    else:
        assert import_module(name) is current[name], name
# An import binds the module to an attribute of its package, which may be a function's name.
replaced = [f"{module.__name__}.{key}" for module, key, value in attributes if vars(module)[key] is not value]
assert not replaced, replaced
"""

IMPORT_SHADOWED_MODULES = """
from inspect import isfunction

import hpc_fl.data.files, hpc_fl.data.synthetic, hpc_fl.data.text, hpc_fl.gossip.neighbor_allreduce

for one in hpc_fl.data.files, hpc_fl.data.synthetic, hpc_fl.data.text, hpc_fl.gossip.neighbor_allreduce:
    assert isfunction(one), one
"""


def run_in_new_process(program: str, *arguments: str | Path) -> None:
    """Fail unless `program` succeeds in a process that has imported nothing yet."""
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments], env=os.environ | {"MPI4PY_RC_INITIALIZE": "0"},
        capture_output=True, text=True, check=False, timeout=240,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_every_former_path_imports_the_current_module() -> None:
    run_in_new_process(IMPORT_EVERY_MODULE, *(release / "modules.txt" for release in RELEASES))


def test_a_former_package_is_an_attribute_without_being_imported() -> None:
    run_in_new_process("import hpc_fl; assert hpc_fl.topology.ring is hpc_fl.gossip.topology.ring")


def test_functions_survive_the_import_of_former_modules_of_their_name() -> None:
    run_in_new_process(IMPORT_SHADOWED_MODULES)


def test_a_pickle_that_names_former_paths_loads() -> None:
    # Protocol 0 stores a module's name as a line of text, without its length.
    stored = pickle.dumps((FlatModel, Median()), protocol=0)
    stored = stored.replace(b"hpc_fl.core.flat", b"hpc_fl.flat").replace(b".exchange.robust", b".robust")
    assert b"hpc_fl.flat.model\n" in stored
    assert b"hpc_fl.robust.median\n" in stored
    model_class, rule = pickle.loads(stored)
    assert model_class is FlatModel
    assert type(rule) is Median


@pytest.mark.parametrize(
    ("former", "current"),
    [
        ("collectives.TwoLevel", "collectives.dense.hierarchical.HierarchicalAllreduce"),
        ("collectives.twolevel.TwoLevel", "collectives.dense.hierarchical.HierarchicalAllreduce"),
        ("collectives.dense.twolevel.TwoLevel", "collectives.dense.hierarchical.HierarchicalAllreduce"),
        ("collectives.TwoLevels", "collectives.node_sum.NodeSumCompression"),
        ("collectives.two_levels.TwoLevels", "collectives.node_sum.NodeSumCompression"),
        ("optimizers.bucket.Bucket", "optimizers.buckets.bucket.Bucket"),
        ("optimizers.buckets.Buckets", "optimizers.buckets.bucketing.Buckets"),
        ("optimizers.buckets.Tuning", "optimizers.buckets.bucketing.BucketSizeTuner"),
        ("optimizers.diloco.DiLoCo", "optimizers.diloco.optimizer.DiLoCo"),
        ("optimizers.elastic_diloco.ElasticDiLoCo", "optimizers.diloco.elastic.ElasticDiLoCo"),
        ("optimizers.island.fsdp_units", "optimizers.dtensors.fsdp_units"),
        ("optimizers.onebit_adam.OneBitAdam", "optimizers.onebit.adam.OneBitAdam"),
    ],
)
def test_a_pickled_name_loads_after_a_rename_or_a_move_into_a_sub_package(former: str, current: str) -> None:
    module, _, name = former.rpartition(".")
    loaded = pickle.loads(pickle.GLOBAL + f"hpc_fl.{module}\n{name}\n".encode() + pickle.STOP)
    assert f"{loaded.__module__}.{loaded.__name__}" == f"hpc_fl.{current}"


def test_a_star_import_still_yields_the_former_names_of_the_collectives() -> None:
    names: dict[str, object] = {}
    exec("from hpc_fl.collectives import *", names)
    assert names["TwoLevel"] is names["HierarchicalAllreduce"]
    assert names["TwoLevels"] is names["NodeSumCompression"]


def test_a_configuration_that_names_a_function_by_its_former_path_runs(tmp_path: Path) -> None:
    former, current = (
        run(solo(), tmp_path / name, exchange={"topology": topology})
        for name, topology in {"former": "hpc_fl.topology:ring", "current": "ring"}.items()
    )
    assert torch.equal(params_of(former), params_of(current))


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_a_copy_of_the_released_job_script_starts_the_ranks_with_its_arguments(
    release: Path, tmp_path: Path
) -> None:
    """The folder stands in for a checkout, whose mpirun only prints its arguments."""
    (tmp_path / "hpc_fl").symlink_to(ROOT / "hpc_fl")
    programs = tmp_path / ".venv" / "bin"
    programs.mkdir(parents=True)
    for name in ("python", "mpirun"):
        (programs / name).write_text('#!/bin/bash\nprintf "%s\\n" "$@"\n')
        (programs / name).chmod(0o755)
    (tmp_path / "runs" / "job-7").mkdir(parents=True)
    (tmp_path / "runs" / "job-7" / "events.jsonl").write_text('{"event": "RunFinished"}\n')
    done = subprocess.run(
        ["bash", release / "train.sbatch", "a b.yaml", "rounds=5"], cwd=tmp_path,
        env={"PATH": os.environ["PATH"], "SLURM_JOB_ID": "7", "SLURM_NTASKS": "4"},
        capture_output=True, text=True, check=False, timeout=30,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    command = ["-m", "hpc_fl", "train", "a b.yaml", "rounds=5", "--run-dir", "runs/job-7"]
    assert done.stdout.splitlines()[-len(command) :] == command
