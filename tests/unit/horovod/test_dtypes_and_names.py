"""SyncBatchNorm's precision, a codec's name in place of a compression, and values that are no tensors."""

import re

import numpy as np
import pytest
import torch

import hpc_fl.horovod as hvd
from hpc_fl.horovod import sync_batch_norm


def test_sync_batch_norm_keeps_float64(monkeypatch):
    # Two ranks with the same batch have that batch's statistics.
    monkeypatch.setattr(sync_batch_norm, "is_initialized", lambda: True)
    monkeypatch.setattr(sync_batch_norm, "size", lambda: 2)
    monkeypatch.setattr(sync_batch_norm, "allreduce", lambda tensor, **_: 2 * tensor)
    x = 1e8 + torch.randn(8, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    expected = torch.nn.BatchNorm1d(3).double()(x)
    torch.testing.assert_close(hvd.SyncBatchNorm(3).double()(x), expected, atol=1e-6, rtol=0)


@pytest.mark.parametrize(
    ("name", "advice"), [("fourbit", r"fourbit\(\)\.$"), ("fp16", r"fp16\.$"), ("zip", r"none or .*topk\(\)")]
)
def test_a_string_as_compression_names_the_member_to_pass(name, advice):
    optimizer = torch.optim.SGD(torch.nn.Linear(2, 2).parameters())
    with pytest.raises(ValueError, match=rf"got the string '{name}'\. Pass hvd\.Compression\.{advice}"):
        hvd.DistributedOptimizer(optimizer, compression=name)


def test_allreduce_refuses_a_string_as_compression():
    with pytest.raises(ValueError, match=r"Pass hvd\.Compression\.none or hvd\.Compression\.fp16\."):
        hvd.allreduce(torch.ones(2), compression="fourbit")


COLLECTIVES = [
    name for name in hvd.__all__ if re.search("allreduce|allgather|alltoall|reducescatter|broadcast", name)
    and not re.search("object|parameters|optimizer", name)
]  # fmt: skip


@pytest.fixture
def one_rank():
    hvd.init()
    yield
    hvd.shutdown()


@pytest.mark.usefixtures("one_rank")
@pytest.mark.parametrize("name", COLLECTIVES)
def test_a_collective_asks_for_tensors(name):
    arguments = {"broadcast": (0,), "sparse": ("name", hvd.Sum)}.get(name.partition("_")[0], ())
    values = [1.5, None, "text", np.ones(2), [1.0, 2.0], {"loss": 1.5}]
    if name.startswith("grouped"):
        values += [torch.ones(2, 2), [torch.ones(2), 1.5]]
    for value in values:
        with pytest.raises(ValueError, match=r"take (a list of )?tensors"):
            getattr(hvd, name)(value, *arguments)
