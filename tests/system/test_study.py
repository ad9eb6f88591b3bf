"""A whole study by the tutorial's commands: an installed wheel, an empty folder, a recipe and Slurm."""

import csv
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import fmean, stdev

import pytest
import yaml
from safetensors.torch import load_file
from support import tutorial, wheel
from system.slurm_cluster import SlurmCluster, why_not

from hpc_fl.core.telemetry import read_jsonl

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.usefixtures("mpi")]

SMALLER = {
    "mine.yaml": "token_classes.yaml",
    "seed=0..1 exchange.topology=null,ring": "seed=0 exchange.topology=null,ring",
    "seed=0..2 exchange.topology=null,ring": "seed=0..1 exchange.topology=null,ring",
    "rounds=30": "rounds=2",
}
"""What the test writes in place of the tutorial's words."""
SCALING = "-N 2 --ntasks-per-node 1 total=4 scaling=strong codec=fourbit topology=none rounds=2"


@pytest.fixture
def cluster(need):
    reason = why_not()
    need(not reason, reason)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        with SlurmCluster(Path(folder), nodes=2) as running:
            yield running


def copy_tiny_recipe(folder):
    pytest.importorskip("transformers")
    from support import recipes

    recipes.write_samples(folder / "samples", 12)
    recipes.save_bert(folder / "bert", folder / "samples")
    for name in ("token_classes.py", "common.py"):
        shutil.copy(recipes.RECIPES / name, folder)
    settings = yaml.safe_load((recipes.RECIPES / "token_classes.yaml").read_text())
    settings["model"]["args"]["pretrained"] = "bert"
    settings |= {"rounds": 1, "telemetry": {"report": False, "tensorboard": False}}
    (folder / "token_classes.yaml").write_text(yaml.safe_dump(settings))


def test_a_recipe_goes_from_its_plan_to_a_table_a_scaling_plot_and_an_export(cluster, tmp_path):
    built, _ = wheel.build(tmp_path / "sources")
    program = wheel.install(built, tmp_path / "installed")
    desk = tmp_path / "desk"
    desk.mkdir()
    copy_tiny_recipe(desk)
    variables = {"PYTHONPATH": str(tmp_path / "installed"), "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    variables |= {"XDG_CONFIG_HOME": str(tmp_path / "settings"), "HF_HOME": str(tmp_path / "cache")}

    def hpc_fl(words):
        done = subprocess.run(
            [sys.executable, program, *(SMALLER.get(word, word) for word in words[1:])],
            cwd=desk, env=cluster.environment | variables, capture_output=True, text=True, check=False,
            timeout=600,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    plan, sweep, _, further_seed, _, more_rounds, *_ = map(hpc_fl, tutorial.commands("A study"))
    assert "host memory" in plan
    assert "2 runs, each with 2 ranks" in sweep
    assert "2 runs, each with 2 ranks" in further_seed
    assert "4 runs, each with 2 ranks" in more_rounds
    (script,) = (desk / "runs" / "study").glob("*.sbatch")
    assert "#SBATCH --gpus-per-node=2\n" in script.read_text()

    losses = {"none": [], "ring": []}
    for file in (desk / "runs" / "study").glob("*/metrics.jsonl"):
        records = read_jsonl(file)
        assert [(record["round"], record["world_size"]) for record in records] == [(1, 2), (2, 2)]
        losses["ring" if "ring" in file.parent.name else "none"].append(records[-1]["loss"])
    with (desk / "table.csv").open() as file:
        rows = [
            (row["seeds"], float(row["loss_mean"]), float(row["loss_std"])) for row in csv.DictReader(file)
        ]
    assert rows == [("2", pytest.approx(fmean(pair)), pytest.approx(stdev(pair))) for pair in losses.values()]
    assert r"\begin{tabular}" in (desk / "table.tex").read_text()
    assert len((desk / "curves.csv").read_text().splitlines()) == 1 + 4 * 2
    assert "classifier.weight" in load_file(desk / "best.safetensors")

    submit, logs = tutorial.commands("The scaling plot on a cluster")
    hpc_fl([*submit[:4], *SCALING.split(), *submit[-2:]])
    hpc_fl(logs)
    with (desk / "runs" / "scaling" / "scaling.csv").open() as file:
        assert {(row["ranks"], row["parties"]) for row in csv.DictReader(file)} == {("1", "4"), ("2", "4")}
    assert (desk / "runs" / "scaling" / "scaling.png").stat().st_size
