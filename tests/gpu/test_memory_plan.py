"""The plan predicts each GPU's peak, splitting lowers it, and a model that cannot fit is rejected early."""

import gc

import pytest
import standin
import torch
from matrix_cases import make_case, merge
from matrix_runner import GPU, run_leg

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.engine.advice.memory import MemoryPlan
from hpc_fl.engine.session import Session
from hpc_fl.errors import ModelError

pytestmark = pytest.mark.standin

WIDTH = 192
MODEL_BYTES = 16 * WIDTH * (WIDTH + 1) * 4
STACK = {
    "ranks": 1,
    "rounds": 3,
    "parties": 2,
    "model": {"name": "benchmarks.split_memory:stack", "args": {"features": WIDTH}},
    "data": {"samples": 8, "test_samples": 4, "shape": [WIDTH]},
    "training": {"batch_size": 4},
}
STAGES = {"parallel": {"stages": 2, "microbatches": 2, "balance": "parameters"}}
SHARDS = {"parallel": {"shards": 2}}
ADAM = {"name": "AdamW", "lr": 0.001}
FEATURES = {
    "sgd": {},
    "adam": {"training": {"optimizer": ADAM}, "strategy": "fedadam"},
    "scaffold": {"strategy": "scaffold"},
    "bfloat16": {"training": {"dtype": "bfloat16"}},
    "residuals": {"exchange": {"codec": "onebit", "collective": "allgather"}},
    "gossip": {"exchange": {"topology": "ring"}},
}
ACTIVATIONS = {
    "cnn": {
        "model": {"name": "cnn", "channels": [8, 16]},
        "data": {"samples": 128, "shape": [3, 24, 24]},
        "training": {"batch_size": 64},
    },
    "transformer": {
        "model": {"name": "transformer", "width": 32, "depth": 2, "heads": 2},
        "data": {"task": "tokens", "samples": 32, "shape": [32], "classes": 50},
        "training": {"batch_size": 16},
    },
}


def case_of(*changes):
    settings = STACK
    for change in changes:
        settings = merge(settings, change)
    return make_case("memory", **settings)


def checked_peaks(case, folder):
    """Return each device's peak over a run and its resumption, after comparing it with the plan."""
    plan = MemoryPlan(hpc_fl.make_config(case.settings)).peaks
    gc.collect()
    before = [torch.cuda.memory_allocated(peak.device) for peak in plan]
    for peak in plan:
        torch.cuda.reset_peak_memory_stats(peak.device)
    for stop in (True, False):
        run_leg(case, GPU, folder, one_round=stop)
        gc.collect()
    peaks = [torch.cuda.max_memory_allocated(p.device) - used for p, used in zip(plan, before, strict=True)]
    assert [peak.total for peak in plan] == pytest.approx(peaks, rel=0.15)
    return peaks


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "split"),
    [
        *(
            pytest.param(
                name, STAGES, marks=pytest.mark.full_grid if name in ("sgd", "scaffold", "bfloat16") else ()
            )
            for name in FEATURES
        ),
        ("sgd", SHARDS),
    ],
)
def test_each_of_two_gpus_peaks_at_most_at_six_tenths_of_one_as_planned(name, split, tmp_path):
    (whole,) = checked_peaks(case_of(FEATURES[name]), tmp_path / "whole")
    first, second = checked_peaks(case_of(FEATURES[name], split), tmp_path / "split")
    assert max(first, second) <= 0.6 * whole


@pytest.mark.slow
def test_a_transformer_without_a_trace_peaks_at_most_at_six_tenths_as_planned(tmp_path):
    deep = merge(ACTIVATIONS["transformer"], {"model": {"depth": 12}, "training": {"batch_size": 4}})
    untraced = {"parallel": {"stages": 2, "trace": False}}
    (whole,) = checked_peaks(case_of(deep, {"rounds": 2}), tmp_path / "whole")
    first, second = checked_peaks(case_of(deep, {"rounds": 2}, untraced), tmp_path / "split")
    assert max(first, second) <= 0.6 * whole


@pytest.mark.wide
@pytest.mark.slow
@pytest.mark.parametrize("name", ACTIVATIONS)
@pytest.mark.parametrize("split", [{}, STAGES], ids=["whole", "stages"])
def test_the_plan_holds_where_activations_outweigh_the_weights(name, split, tmp_path):
    peaks = checked_peaks(case_of(ACTIVATIONS[name], split), tmp_path / "run")
    assert len(peaks) == (2 if split else 1)


@pytest.mark.parametrize(
    ("models", "split", "ranks"),
    [(0.5, {}, 1), (2.5, {}, 2), (1.5, STAGES, 1), (1.5, {"parallel": {"party_ranks": 2}}, 2)],
)
def test_a_model_that_cannot_fit_is_rejected_on_every_rank_with_the_sizes(models, split, ranks, tmp_path):
    config = hpc_fl.make_config(case_of(split).settings)

    def work(transport):
        with pytest.raises(
            ModelError, match=r"does not fit: its weights take 2\.37 MB.* on cuda:\d.*available"
        ):
            Session(config, transport, run_dir=tmp_path / "run")

    gc.collect()
    with standin.capacity(int(models * MODEL_BYTES)):
        run_ranks(ranks, work)
    assert not (tmp_path / "run" / "metrics.jsonl").exists()


@pytest.mark.slow
def test_frozen_weights_that_exceed_one_gpu_are_built_trained_and_exported_on_two(tmp_path):
    def build():
        layers = [torch.nn.Linear(WIDTH, WIDTH) for _ in range(16)]
        for layer in layers:
            layer.weight.requires_grad_(False)
        return torch.nn.Sequential(*layers)

    case = case_of(STAGES)
    gc.collect()
    with standin.capacity(int(0.7 * MODEL_BYTES)):
        for stop in (True, False):
            (actual,) = run_leg(case, GPU, tmp_path / "split", one_round=stop, model=build)
            gc.collect()
    (expected,) = run_leg(case_of(), {"device": "cpu"}, tmp_path / "cpu", model=build)
    torch.testing.assert_close(actual.values, expected.values, rtol=1e-5, atol=1e-6)
