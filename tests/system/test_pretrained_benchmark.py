"""The jobs of ``benchmarks.pretrained`` on two ranks, with its tiny model."""

import json
import math
import sys
from dataclasses import asdict
from importlib.util import find_spec

import pytest
import torch
from safetensors.torch import load_file

from benchmarks import SUITE, pretrained
from benchmarks.pretrained import job as program
from hpc_fl.bench import run_benchmark
from hpc_fl.bench.processes import run_program

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("mpi", "forked"),
    pytest.mark.skipif(not find_spec("transformers"), reason="needs transformers"),
    pytest.mark.not_in_ci,
]


@pytest.mark.every_case
def test_the_quick_benchmark_trains_alike_by_the_loop_and_by_train(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setattr(pretrained, "TIME_LIMIT", 100)
    (tmp_path / "text.txt").write_text("abcdefgh" * 500)
    options = [f"text={tmp_path / 'text.txt'}"]
    assert run_benchmark("pretrained", options, tmp_path / "records.json", quick=True, suite=SUITE)

    _, *records = json.loads((tmp_path / "records.json").read_text())
    against_loop = {record["case"]: record for record in records if record["yardstick"] == "loop"}
    for run in ("dense", "fourbit", "no_feedback"):
        loss = against_loop[f"shared, {run}: held-out loss"]
        assert loss["seconds"] < 0.98 * math.log(256)  # The initial model guesses among 256 bytes.
        assert loss["ratio"] == pytest.approx(1, abs=0.005)
    dense_folder = against_loop["shared, dense: run folder"]
    assert dense_folder["yardstick_seconds"] == pytest.approx(4e-6 * dense_folder["n"], rel=0.02)
    # Only a run with error feedback has residuals in its checkpoint.
    assert against_loop["shared, no_feedback: run folder"]["seconds"] < 1.05 * dense_folder["seconds"]
    assert against_loop["shared, fourbit: run folder"]["seconds"] > 1.1 * dense_folder["seconds"]


def test_the_loop_saves_the_model_that_both_ranks_have_scored(tmp_path):
    job = program.Job(model=program.TINY, rounds=2, steps=2, test=5)
    command = [sys.executable, program.__file__, "loop", str(tmp_path), json.dumps(asdict(job))]
    measured = program.Measurement(**run_program(command, "loop", where=2, timeout=300))
    assert len(measured.rounds) == len(measured.exchanges) == 2
    assert measured.allreduce in {"MPI", "gloo"}

    model = program.model_without_weights(job).eval()
    model.load_state_dict(load_file(tmp_path / "model.safetensors"), strict=False, assign=True)
    model.tie_weights()
    test_rows = program.token_rows(job)[-job.test :]
    with torch.no_grad():
        loss = model(input_ids=test_rows, labels=test_rows).loss
    assert measured.loss == pytest.approx(float(loss), abs=1e-5)
