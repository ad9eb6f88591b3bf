"""Run folders of released versions resume on GPUs and reach the values of their own release."""

import json
import shutil

import pytest
from support.released_runs import expected_scores

from hpc_fl.cli.app import load
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.engine.session import Session

pytestmark = [pytest.mark.gpus(2), pytest.mark.every_case]


@pytest.mark.parametrize(
    ("name", "split"),
    [
        ("6520c21/lowrank", "stages"),
        ("6520c21/choco", "shards"),
        ("8d30dc4/fedadam", "shards"),
        ("f7b0551/scaffold", "shards"),
        ("f7b0551/split_adam", "party_ranks"),
        ("ae29da1e/topk", "shards"),
        ("0d6498c9/choco_onebit", "shards"),
        ("62ec239a/onebit", "shards"),
    ],
)
def test_a_released_run_resumes_on_two_gpus(name, split, tmp_path, released_run):
    folder = shutil.copytree(released_run(name), tmp_path / "run")
    expected = expected_scores()[name]
    asked = load(["rounds=8", "device=cuda", f"parallel.{split}=2"], folder)
    for result in run_ranks(2, lambda world: Session(asked, world, run_dir=folder, resume=True).run(), 120):
        assert result.loss == pytest.approx(expected["loss"], abs=1e-4)


def test_a_released_vmap_run_learns_on_in_groups_that_follow_the_gpu(tmp_path, released_run):
    folder = shutil.copytree(released_run("90a5711e/triggers/periodic_gossip"), tmp_path / "run")
    stored = json.loads((folder / "metrics.jsonl").read_text().splitlines()[-1])
    asked = load(["rounds=8", "device=cuda"], folder)
    for result in run_ranks(2, lambda world: Session(asked, world, run_dir=folder, resume=True).run(), 120):
        assert result.loss < stored["loss"]
