"""The backend with which torch.distributed starts on GPUs. Mocks play the GPUs and the other rank."""

import os
from types import SimpleNamespace

import pytest
import torch
from torch import distributed as dist

from hpc_fl.integrations import trainer_launch
from hpc_fl.optimizers.parties import mesh


class StartedError(Exception):
    """Carries the backend."""


@pytest.fixture
def peer_gpu(monkeypatch):
    """Make this process rank 0 of 2, on the GPU "a". Return a function that sets rank 1's GPU."""

    def report(backend, **_):
        raise StartedError(backend)

    store = dist.HashStore()
    monkeypatch.setattr(os, "environ", {"LOCAL_RANK": "0", "SLURMD_NODENAME": "n1"})
    monkeypatch.setattr(mesh, "sized_launch", lambda: SimpleNamespace(needs_torch=True))
    monkeypatch.setattr(mesh, "rendezvous", lambda *_, **__: iter([(store, 0, 2)]))
    monkeypatch.setattr(mesh, "_comparisons", iter([0]))
    monkeypatch.setattr(mesh, "_select_gpu", lambda _: torch.device("cuda", 0))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(uuid="a"))
    monkeypatch.setattr(dist, "init_process_group", report)
    return lambda uuid: store.set("hpc_fl/gpu/0/0/1", f"n1 {uuid}")


def test_ranks_that_share_a_gpu_do_not_start_nccl(peer_gpu):
    peer_gpu("a")
    with pytest.warns(RuntimeWarning, match="share one GPU"), pytest.raises(StartedError, match=r"^gloo$"):
        mesh.party_mesh(1)


@pytest.mark.parametrize(("chosen", "started"), [("gloo", "^gloo$"), ("nccl", "nccl"), (None, "nccl")])
def test_trainers_backend_is_honoured(peer_gpu, chosen, started):
    peer_gpu("b")
    with pytest.raises(StartedError, match=started):
        trainer_launch._connect_like_torchrun(SimpleNamespace(use_cpu=False, ddp_backend=chosen))
