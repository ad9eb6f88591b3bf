"""A steady outer step of DiLoCo works in the memory that it holds, and in small blocks."""

import tracemalloc

import pytest
import torch
from laws.diloco_laws import SerialDiLoCo, noise
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.compression import Chunks, OneBit, TopK
from hpc_fl.optimizers import DiLoCo
from hpc_fl.optimizers.diloco import local_shard

SPARSE = {"codec": Chunks(), "local": True}
ELEMENTS = 1 << 21


class LargestAllocation(TorchDispatchMode):
    """Records the most elements of any tensor that an operator of this thread allocates."""

    elements = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        given = {one.untyped_storage().data_ptr() for one in tensors_in((args, kwargs))}
        result = func(*args, **(kwargs or {}))
        for one in tensors_in(result):
            if one.untyped_storage().data_ptr() not in given:
                self.elements = max(self.elements, one.numel())
        return result


def tensors_in(tree):
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, torch.Tensor)]


def warmed_up(transport, dtype, options):
    """Return a DiLoCo whose next two steps send and apply an update. One tensor is the whole model."""
    model = nn.ParameterList([torch.zeros(ELEMENTS, dtype=dtype)])
    outer = DiLoCo(model, transport, every=2, **options)
    generator = torch.Generator().manual_seed(transport.rank)
    for _ in range(3):
        outer.step()
    model[0].data += torch.rand(ELEMENTS, generator=generator)
    return outer


@pytest.mark.parametrize(
    ("dtype", "options"),
    [
        (torch.float32, {}),
        (torch.float32, {"codec": OneBit()}),
        (torch.float32, {**SPARSE, "lr": 1.0, "momentum": 0.0}),
        (torch.bfloat16, {"delay": 1, "blend": 0.5}),
        (torch.bfloat16, {**SPARSE, "delay": 1, "blend": 0.5}),
    ],
    ids=["dense", "onebit", "sparse", "streaming", "sparse streaming with momentum"],
)
def test_a_steady_outer_step_allocates_no_tensor_of_the_model_size(dtype, options):
    def island(transport):
        outer = warmed_up(transport, dtype, options)
        with LargestAllocation() as largest:
            assert outer.step() + outer.step() == 1
        outer.close()
        return largest.elements

    assert max(run_ranks(2, island)) <= ELEMENTS // 4


def test_a_sparse_outer_step_allocates_no_array_of_the_model_size():
    outer = warmed_up(solo(), torch.float32, {**SPARSE, "lr": 1.0, "momentum": 0.0})
    tracemalloc.start()
    try:
        assert outer.step()
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2 * ELEMENTS  # half of the model


@pytest.mark.parametrize("schedule", [{}, {"delay": 1, "blend": 0.25}], ids=["blocking", "streaming"])
@pytest.mark.parametrize(
    "options",
    [{}, {"codec": TopK(ratio=0.3), "local": True}, {"codec": Chunks(32, 8), "local": True, "momentum": 0.0}],
    ids=["dense", "topk", "chunks"],
)
def test_blocks_of_strided_and_empty_tensors_match_a_serial_run(options, schedule, monkeypatch):
    monkeypatch.setattr(local_shard, "CHUNK", 16)

    def make(*, strided):
        square = torch.zeros(7, 7)
        return nn.ParameterList([torch.zeros(32), torch.zeros(0), square.t() if strided else square])

    def move(model, number, step):
        for parameter, change in zip(model, noise(model, number, step), strict=True):
            parameter.data += change

    def island(transport):
        model = make(strided=True)
        outer = DiLoCo(model, transport, every=2, **options, **schedule)
        for step in range(7):
            move(model, transport.rank, step)
            outer.step()
        outer.close()
        return list(model)

    models = [make(strided=False) for _ in range(3)]
    serial = SerialDiLoCo(models, every=2, **options, **schedule)
    for step in range(7):
        for number, model in enumerate(models):
            move(model, number, step)
        serial.step()
    torch.testing.assert_close(run_ranks(3, island), [list(model) for model in models])
