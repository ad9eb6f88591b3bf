"""What a run and the doctor conclude about a cluster's MPI, GPUs and cores."""

import sys
from types import SimpleNamespace

import pytest
import torch

from hpc_fl.cluster.checks import kernels, ranks
from hpc_fl.comm.launch import mpirun
from hpc_fl.comm.mpi import library
from hpc_fl.compression.backends.backend import SIGNATURES
from hpc_fl.errors import HpcFlError


@pytest.mark.parametrize(
    ("vendor", "version", "answer", "expected"),
    [
        ("Open MPI", "Open MPI v5.0.8, package: build@cray", 0, False),
        ("Open MPI", "Open MPI v5.0.8", 1, True),
        ("MPICH", "MPICH Version: 4.3", 0, False),
        ("MPICH", "MPI VERSION : CRAY MPICH version 8.1", None, True),
        ("MVAPICH2", "MVAPICH2 Version : 2.3", None, True),
        ("Intel MPI", "Intel(R) MPI Library", None, False),
    ],
)
def test_a_variable_counts_only_for_the_library_that_reads_it(vendor, version, answer, expected, monkeypatch):
    loaded = SimpleNamespace(
        get_vendor=lambda: (vendor, ()), Get_library_version=lambda: version, __file__=""
    )
    symbols = {} if answer is None else {"MPIX_Query_cuda_support": lambda: answer}
    monkeypatch.setitem(sys.modules, "mpi4py", SimpleNamespace(MPI=loaded))
    monkeypatch.setattr(library, "CDLL", lambda _: SimpleNamespace(**symbols))
    for name in ("MPICH_GPU_SUPPORT_ENABLED", "MV2_USE_CUDA"):
        monkeypatch.setenv(name, "1")
    assert library.supports_gpus() is expected


@pytest.mark.parametrize(("component", "by_default"), [("cuda", False), ("null", True)])
def test_ulfm_does_not_turn_off_a_cuda_aware_mpi_unasked(component, by_default, tmp_path, monkeypatch):
    for name, text in {
        "mpirun": "mpirun (Open MPI) 5.0.8",
        "ompi_info": f"mca:accelerator:{component}:v",
    }.items():
        (tmp_path / name).write_text(f"#!/bin/sh\necho '{text}'")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setattr(mpirun, "find_mpirun", lambda: tmp_path / "mpirun")
    found = ["^han,cuda" in mpirun.mpirun_command(2, ["x"], ulfm=ulfm) for ulfm in (None, True)]
    assert found == [by_default, True]


def test_the_doctor_calls_every_kernel():
    assert sorted(kernels.kernel_names()) == sorted(SIGNATURES)


def test_the_doctor_names_the_ranks_that_are_badly_placed():
    good = ranks.describe_rank(torch.device("cpu")) | {"cores": [0, 1], "host_cores": 8, "warnings": []}
    job = [good | {"gpus": [uuid], "host_gpus": 2} for uuid in "ab"]
    assert not list(ranks.warnings_about(job))
    job += [job[0] | {"cores": [3]}, good | {"host": "other", "versions": {}}]
    expected = (
        "ranks 0, 2 share one GPU",
        "rank 2: bound to one core",
        "rank 3: no GPU",
        "rank 3: other versions",
    )
    assert all(
        text.startswith(start) for text, start in zip(ranks.warnings_about(job), expected, strict=True)
    )
    ranks.require_no_idle_gpus(job)
    with pytest.raises(HpcFlError, match="only 1 of its 2 GPUs"):
        ranks.require_no_idle_gpus(job[::2])
