"""The measurement of 1-bit's noise, and the tensors that bypass the codec, on GPUs."""

import gc

import pytest
import torch
from matrix_cases import make_case
from matrix_runner import GPU, run_leg

from hpc_fl.core.telemetry import read_jsonl

STAGES = {"stages": 2, "microbatches": 2, "balance": "parameters"}


@pytest.mark.every_case
@pytest.mark.parametrize("parallel", [{}, STAGES, {"shards": 2}], ids=["whole", "stages", "shards"])
def test_the_noise_is_that_of_the_cpu_and_raises_no_peak(parallel, tmp_path):
    def run(name, place, *, measures, parallel):
        case = make_case(
            "noise",
            ranks=1,
            rounds=3,
            parties=1,
            model={"name": "benchmarks.split_memory:stack", "args": {"features": 32}},
            data={"samples": 8, "test_samples": 4, "shape": [32]},
            exchange={"codec": "onebit", "collective": "allgather", "exact": ["0.bias"]},
            evaluate={"codec_noise": measures},
            parallel=parallel,
        )
        gc.collect()
        before = torch.cuda.memory_allocated(0)
        torch.cuda.reset_peak_memory_stats(0)
        # The peak would depend on when cycles are collected, and on how backward threads interleave.
        gc.disable()
        try:
            run_leg(case, place, tmp_path / name, backward_threads=False)
        finally:
            gc.enable()
        (metrics,) = (tmp_path / name).rglob("metrics.jsonl")
        return read_jsonl(metrics)[-1].get("codec_noise"), torch.cuda.max_memory_allocated(0) - before

    _, peak_without = run("off", GPU, measures=False, parallel=parallel)
    noise, peak = run("on", GPU, measures=True, parallel=parallel)
    expected, _ = run("cpu", {"device": "cpu"}, measures=True, parallel={})
    assert peak <= peak_without
    assert noise == pytest.approx(expected, rel=0.05)
    assert noise > 0
