"""A split keeps a pretrained model's weights on its GPUs during the trials, and so loads them few times."""

import gc
import os

import pytest
import standin
import torch
from laws.training_laws import config
from safetensors.torch import load_file, save_file
from torch import nn

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.engine.session import Session
from hpc_fl.models.deferred import build_deferred, drop_residents, keep_resident, materialize, resident_bytes
from hpc_fl.parallel import split
from hpc_fl.parallel.room import free_per_group
from hpc_fl.parallel.workers import Workers

pytestmark = pytest.mark.standin

WIDTH = 256
DEPTH = 12
LAYER_BYTES = 4 * WIDTH * WIDTH
MODEL_BYTES = DEPTH * LAYER_BYTES
GPUS = [torch.device("cuda", 0), torch.device("cuda", 1)]
AMPLE_ROOM = dict.fromkeys(GPUS, 2 * MODEL_BYTES)
DATA = {"name": "synthetic", "samples": 8, "test_samples": 4, "shape": [WIDTH], "classes": 3}
STAGES = {"stages": 2, "microbatches": 2, "balance": "layers"}


def stack():
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(DEPTH)))


@pytest.fixture
def pretrained(tmp_path):
    """Return a function that loads a stack of layers from a file."""
    torch.manual_seed(0)
    save_file(stack().state_dict(), tmp_path / "model.safetensors")

    def load(frozen=False):
        module = stack()
        module.load_state_dict(load_file(tmp_path / "model.safetensors"))
        for layer in module:
            layer.weight.requires_grad_(not frozen)
        return module

    return load


@pytest.fixture
def reads(monkeypatch):
    """Return a list that receives the bytes of each read from a weight file."""
    counts = []
    preadv = os.preadv

    def counting(*arguments):
        count = preadv(*arguments)
        counts.append(count)
        return count

    monkeypatch.setattr(os, "preadv", counting)
    return counts


def start(folder, factory, parallel, ranks=1, **training):
    """Do all that precedes the first round, and return the weights of rank 0."""
    training = {"steps": 1, "batch_size": 4, **training}
    chosen = config(parties=2, partition="shuffle", data=DATA, parallel=parallel, training=training)

    def work(transport):
        session = Session(chosen, transport, model=factory, run_dir=folder)
        session.close()
        return session.context.model.module.state_dict()

    return run_ranks(ranks, work, timeout=300)[0]


def peak_bytes(work):
    gc.collect()
    before = [torch.cuda.memory_allocated(gpu) for gpu in GPUS]
    for gpu in GPUS:
        torch.cuda.reset_peak_memory_stats(gpu)
    work()
    return max(torch.cuda.max_memory_allocated(gpu) - used for gpu, used in zip(GPUS, before, strict=True))


@pytest.mark.parametrize(
    ("parallel", "ranks", "dtype"),
    [
        (STAGES, 1, None),
        (STAGES, 2, None),
        (STAGES, 1, "bfloat16"),
        ({"shards": 2}, 1, None),
        (STAGES | {"stages": 4, "party_ranks": 2}, 2, None),
    ],
    ids=["stages", "ranks", "cast", "shards", "party_ranks"],
)
def test_each_rank_reads_and_uploads_the_weights_at_most_four_times(
    tmp_path, pretrained, reads, parallel, ranks, dtype
):
    with standin.record() as activity:
        start(tmp_path / "run", pretrained, parallel, ranks, dtype=dtype)
    assert 1 <= sum(reads) / ranks / MODEL_BYTES <= 4
    assert activity.h2d.nbytes / ranks / (MODEL_BYTES / 2 if dtype else MODEL_BYTES) <= 4


@pytest.mark.parametrize("parallel", [STAGES, STAGES | {"cuts": ["6"]}], ids=["planned", "cuts"])
def test_no_gpu_holds_much_more_than_half_of_a_frozen_model(tmp_path, pretrained, parallel):
    def factory():
        return pretrained(frozen=True)

    whole = peak_bytes(lambda: start(tmp_path / "whole", factory, {}))
    assert peak_bytes(lambda: start(tmp_path / "split", factory, parallel)) <= 0.6 * whole


class Hungry(nn.Module):
    """Needs a quarter of the model's bytes for a moment, always or only for a gradient."""

    def __init__(self, only_with_gradients):
        super().__init__()
        self.only_with_gradients = only_with_gradients

    def forward(self, x):
        if self.only_with_gradients and not torch.is_grad_enabled():
            return x
        return x + x.new_zeros(MODEL_BYTES // 16).sum()


@pytest.mark.parametrize("only_with_gradients", [False, True], ids=["trial", "planning"])
def test_residents_give_way_to_a_pass_that_needs_their_memory(
    tmp_path, pretrained, reads, only_with_gradients
):
    def factory():
        return nn.Sequential(nn.BatchNorm1d(WIDTH), *pretrained(frozen=True), Hungry(only_with_gradients))

    parallel = STAGES | {"cuts": ["8"]}
    expected = {name: value.cpu() for name, value in start(tmp_path / "ample", factory, parallel).items()}
    reads.clear()
    gc.collect()
    with standin.capacity(int(0.7 * MODEL_BYTES)):
        actual = start(tmp_path / "tight", factory, parallel)
    assert sum(reads) > 5 * MODEL_BYTES
    torch.testing.assert_close(actual, expected, rtol=0, atol=0, check_device=False)


def test_writes_and_casts_start_from_the_resident_and_leave_it_unchanged(pretrained, reads):
    module, _ = build_deferred(pretrained, GPUS[0])
    expected = pretrained()
    keep_resident(module, AMPLE_ROOM)
    reads.clear()
    with torch.no_grad():
        for layer, plain in zip(module, expected, strict=True):
            cast = layer.weight.bfloat16()
            layer.weight.mul_(2)
            assert torch.equal((layer.weight + 0).cpu(), 2 * plain.weight)
            assert torch.equal(materialize(layer.weight), 2 * plain.weight)
            assert torch.equal((cast + 0).cpu(), plain.weight.bfloat16())
    assert sum(reads) == MODEL_BYTES
    drop_residents(module)
    assert torch.equal(materialize(module[0].weight), 2 * expected[0].weight)


def test_planning_counts_the_memory_of_residents_as_free(pretrained):
    module, _ = build_deferred(pretrained, GPUS[0])
    workers = Workers.on(GPUS)
    gc.collect()
    with standin.capacity(MODEL_BYTES), torch.no_grad():
        before = free_per_group(module, workers, solo())
        keep_resident(module, AMPLE_ROOM)
        module(torch.ones(1, WIDTH, device=GPUS[0]))
        assert all(resident_bytes(module, gpu) >= MODEL_BYTES / 2 for gpu in GPUS)
        assert free_per_group(module, workers, solo()) == before


@pytest.mark.parametrize(
    "room", [dict.fromkeys(GPUS, 0.4 * MODEL_BYTES), {GPUS[0]: 2 * MODEL_BYTES}], ids=["tight", "one GPU"]
)
def test_nothing_stays_unless_the_weights_fit_on_several_gpus(pretrained, room):
    module, _ = build_deferred(pretrained, GPUS[0])
    keep_resident(module, room)
    module(torch.ones(1, WIDTH, device=GPUS[0]))
    assert not any(resident_bytes(module, gpu) for gpu in GPUS)


def test_a_script_that_splits_a_factory_reads_the_weights_at_most_four_times(pretrained, monkeypatch):
    counts = []
    preadv = os.preadv
    monkeypatch.setattr(os, "preadv", lambda *arguments: counts.append(preadv(*arguments)) or counts[-1])
    split(pretrained, torch.randn(4, WIDTH), devices=GPUS)
    assert MODEL_BYTES <= sum(counts) <= 4 * MODEL_BYTES
