"""Exchanges on AMD's GPUs and under a CUDA-aware MPI, and the doctor's checks on each GPU."""

import json
import sys
from contextlib import closing

import pytest
import standin
import torch
from standin import mpi
from support import fork_server, jobs
from support.gloo_ranks import run_gloo_ranks
from system.small_run import SMALL

from hpc_fl.cluster.checks.kernels import check_kernel, kernel_names
from hpc_fl.collectives import AutoDense, DenseAllreduce, reduction
from hpc_fl.compression import OneBit, TopK
from hpc_fl.compression.backends import plain_torch
from hpc_fl.compression.backends.cuda import Cuda
from hpc_fl.core.telemetry.ledger import Ledger

pytestmark = pytest.mark.gpus(2)


@pytest.fixture
def amd(monkeypatch):
    monkeypatch.setattr(torch.version, "hip", "6.4")
    plain_torch._warn_once.cache_clear()


@pytest.mark.usefixtures("amd")
def test_amd_gpus_get_the_references_results_and_one_notice(caplog):
    for name in kernel_names():
        check_kernel(name, torch.device("cuda:1"))
    assert caplog.text.count("slower, because the kernels are written for NVIDIA") == 1


@pytest.mark.standin
@pytest.mark.usefixtures("amd", "gpus_of_their_own")
@pytest.mark.parametrize("hosts", ["aaa", "aabb"])
@pytest.mark.parametrize("codec", [TopK(ratio=0.05), OneBit()], ids=str)
def test_amd_gpus_reduce_as_cpus_do_also_after_a_nan(codec, hosts):
    def work(transport, device):
        x = torch.randn(3, 5003, generator=torch.Generator().manual_seed(transport.rank))
        x[1, 7] = torch.nan if transport.rank == 1 else 0
        with closing(reduction(transport, codec)) as mean:
            rows = [row.to(device) for row in x]
            return [mean.allreduce(row).left_out for row in rows], torch.stack(rows).cpu()

    for found, expected in run_gloo_ranks(
        len(hosts), lambda t: (work(t, "cuda"), work(t, "cpu")), hosts=hosts
    ):
        torch.testing.assert_close(found, expected)


@pytest.mark.standin
@pytest.mark.usefixtures("fastest_allreduce")
@pytest.mark.parametrize("reduces_on_host", [False, True])
def test_mpis_allreduce_is_preferred_only_if_it_sums_on_the_gpus(reduces_on_host, monkeypatch, tmp_path):
    monkeypatch.setattr(mpi.CudaAwareTransport, "reduces_on_host", reduces_on_host)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr("hpc_fl.collectives.dense.auto._medians", lambda *_: {"dense": 1.0, "twolevel": 0.1})

    def work(transport):
        with closing(AutoDense(transport, Ledger())) as dense:
            dense.allreduce(x := torch.full((300_001,), 2.0 * transport.rank, device="cuda"))
            return float(x.min()), dense.choice(len(x)).name

    with standin.record() as activity:
        assert mpi.run_ranks("aa", work) == [(2, "twolevel" if reduces_on_host else "dense")] * 2
    assert (activity.d2h.nbytes > 1000) == reduces_on_host, activity.d2h


@pytest.mark.standin
def test_open_mpi_gets_a_long_buffer_in_pinned_chunks_instead_of_copying_it_whole():
    def work(transport):
        x = torch.ones(2**21, device="cuda")
        with standin.record(this_thread=True) as activity:
            DenseAllreduce(transport, Ledger()).allreduce(x)
        assert x.eq(2).all()
        return [(copy.nbytes, copy.pinned) for copy in activity.d2h]

    assert mpi.run_ranks("ab", work) == [[(2**22, True)] * 2] * 2


def test_the_doctor_finds_a_kernel_that_is_wrong_on_a_gpu(monkeypatch):
    pytest.importorskip("cupy", exc_type=ImportError)
    monkeypatch.setattr(Cuda, "majority", lambda *_: None)
    with pytest.raises(AssertionError, match="majority of the cuda backend on cuda:1"):
        check_kernel("majority", torch.device("cuda:1"))


@pytest.mark.slow
@pytest.mark.usefixtures("forked_on_standin")
@pytest.mark.parametrize("launch", [jobs.torchrun, pytest.param(jobs.mpirun, marks=pytest.mark.full_grid)])
def test_two_processes_pass_the_doctors_nccl_and_ddp_checks(launch, tmp_path):
    """On real GPUs, these are the real NCCL and DDP."""
    code, output = launch(
        2, "-m", "hpc_fl", "doctor", "--cluster", "--timeout=250", folder=tmp_path, SLURM_GPUS_ON_NODE="2"
    )
    assert code == 0, output
    report = json.loads((tmp_path / "doctor.json").read_text())
    assert len({uuid for rank in report["ranks"] for uuid in rank["gpus"]}) == 2
    assert "ok       torch: DDP over NCCL" in output
    assert "ok       copies between GPUs" in output
    assert "ok       torch: compressed DDP beside SyncBatchNorm over NCCL" in output
    assert "host time per bucket" in output
    assert (report["ddp"]["device"], report["ddp"]["buckets"]) == ("cuda", 6)
    assert "staged through host memory" not in output


@pytest.mark.slow
@pytest.mark.standin
def test_ranks_that_share_a_gpu_while_another_idles_are_warned(tmp_path, monkeypatch):
    monkeypatch.delenv(fork_server.VARIABLE, raising=False)  # A fork would have the server's devices.
    command = [sys.executable, "-m", "hpc_fl", "train", "-n", "2", *SMALL, "rounds=1", "device=cuda:1"]
    code, output = jobs.run(command, tmp_path, CUDA_VISIBLE_DEVICES="0,1", COLUMNS="300")
    assert code == 0, output
    assert "computes on the CPU" not in output
    assert "warning: ranks 0, 1 share one GPU" in output
