"""A run over MPI recommends NCCL exactly where NCCL would send its updates."""

from types import SimpleNamespace

import pytest
import standin
import torch.distributed as dist
from matrix_cases import BASE
from support.gloo_ranks import run_gloo_ranks

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.engine.advice import host_copies

pytestmark = [pytest.mark.gpus(2), pytest.mark.standin]


def configured(settings):
    return hpc_fl.make_config(
        BASE, f"rounds=1 parties=2 training.steps=1 model.hidden=[64,64] {settings}".split()
    )


def advice(settings="", gpus=("a", "b"), elements=10**7, name="Open MPI 5", **library):
    ranks = [{"host": "node", "gpus": list(own), "host_gpus": 2} for own in gpus]
    world = SimpleNamespace(name=name, **library)
    return "".join(host_copies.host_copy_warnings(configured(settings), world, ranks, elements))


@pytest.mark.parametrize(
    "settings",
    [
        "",
        "exchange.codec=onebit",
        "exchange.topology=ring",
        "exchange.codec=topk exchange.sparse.scheme=doubling",
        "exchange.codec=fp16 exchange.collective=allgather",
        "exchange.dense.algorithm=ring",
    ],
)
def test_the_advice_is_given_if_following_it_uses_nccl(settings, tmp_path):
    config = configured(settings)
    with standin.record() as activity:
        run_gloo_ranks(2, lambda transport: hpc_fl.train(config, transport=transport, run_dir=tmp_path))
    assert ("comm.transport=torch" in advice(settings)) == (activity.nccl.nbytes > 0)


@pytest.mark.parametrize(
    "run",
    [
        {"gpus": ("a", "a")},
        {"gpus": ("a", "")},
        {"elements": 10**5},
        {"name": "torch.distributed (TCP)"},
        {"name": "in-process"},
        {"direct_device": True},
        {"direct_device": True, "reduces_on_host": True, "settings": "exchange.codec=onebit"},
        {"settings": "cohort.first=1"},
        {"settings": "exchange.secure={} parties=3"},
    ],
    ids=str,
)
def test_no_advice_where_nccl_would_fail_or_save_nothing(run):
    assert not advice(**run)


def test_the_advice_suits_the_mpi_the_run_and_the_build_of_torch(monkeypatch):
    assert "comm.transport=torch" in advice(direct_device=True, reduces_on_host=True)
    assert "--elastic-backend store" in advice("elastic.enabled=true")
    monkeypatch.setattr(dist, "is_nccl_available", lambda: False)
    assert not advice()


def test_a_run_gives_the_advice_once_even_without_progress(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(host_copies, "LARGE_UPDATE", 1000)

    def train(transport):
        transport.name = "MPICH 5"
        hpc_fl.train(configured("rounds=2"), transport=transport, run_dir=tmp_path)

    run_ranks(2, train)
    assert caplog.text.count("comm.transport=torch uses NCCL") == 1
