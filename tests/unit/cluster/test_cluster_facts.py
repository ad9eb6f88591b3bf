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

CRAY = "MPI VERSION : CRAY MPICH version 8.1"
GTL = "/opt/cray/lib/libmpi_gtl_cuda.so.0"


def load_library(monkeypatch, vendor, version, answer, files):
    loaded = SimpleNamespace(
        get_vendor=lambda: (vendor, ()), Get_library_version=lambda: version, __file__=""
    )
    symbols = {} if answer is None else {"MPIX_Query_cuda_support": lambda: answer}
    monkeypatch.setitem(sys.modules, "mpi4py", SimpleNamespace(MPI=loaded))
    monkeypatch.setattr(library, "CDLL", lambda _: SimpleNamespace(**symbols))
    monkeypatch.setattr(library, "_mapped_files", lambda: files)


@pytest.mark.parametrize(
    ("vendor", "version", "answer", "expected"),
    [
        ("Open MPI", "Open MPI v5.0.8, package: build@cray", 0, False),
        ("Open MPI", "Open MPI v5.0.8", 1, True),
        ("MPICH", "MPICH Version: 4.3", 0, False),
        ("MPICH", CRAY, None, True),
        ("MVAPICH2", "MVAPICH2 Version : 2.3", None, True),
        ("Intel MPI", "Intel(R) MPI Library", None, False),
    ],
)
def test_a_variable_counts_only_for_the_library_that_reads_it(vendor, version, answer, expected, monkeypatch):
    load_library(monkeypatch, vendor, version, answer, GTL)
    for name in ("MPICH_GPU_SUPPORT_ENABLED", "MV2_USE_CUDA"):
        monkeypatch.setenv(name, "1")
    assert library.supports_gpus() is expected


@pytest.mark.parametrize(
    ("switch", "gtl", "advice"), [("1", GTL, ""), ("1", "", "craype-accel"), ("0", GTL, "ENABLED=1")]
)
def test_cray_mpich_needs_its_variable_and_its_transport_library(switch, gtl, advice, monkeypatch):
    load_library(monkeypatch, "MPICH", CRAY, 1, f"{gtl}\n/opt/cray/lib/libmpi_gnu_123.so.12")
    monkeypatch.setenv("MPICH_GPU_SUPPORT_ENABLED", switch)
    assert library.supports_gpus() == (not advice) == (not library.host_copy_warning())
    assert advice in library.host_copy_warning()
    assert library.library_path().name == "libmpi_gnu_123.so.12"


@pytest.mark.parametrize(
    ("parameters", "files", "expected"),
    [
        ("coll=^han", "/libucc.so.1", "sums GPU tensors on the host"),
        ("coll=basic,cuda,ucc coll_ucc_enable=1", "/libucc.so.1", "sums GPU tensors on the host"),
        ("coll_ucc_enable=1 coll_ucc_priority=100", "", "sums GPU tensors on the host"),
        ("coll_ucc_enable=1 coll_ucc_priority=100", "/libucc.so.1", ""),
        ("coll=^han,cuda", "", "not CUDA-aware"),
        ("coll=^accelerator", "", "not CUDA-aware"),
        ("coll=basic,tuned", "", "not CUDA-aware"),
    ],
)
def test_open_mpi_sums_on_the_host_unless_ucc_comes_first(parameters, files, expected, monkeypatch):
    load_library(monkeypatch, "Open MPI", "Open MPI v5.0.8", 1, files)
    for parameter in parameters.split():
        monkeypatch.setenv(*f"OMPI_MCA_{parameter}".split("="))
    assert library.reduces_on_host() == bool(expected) == bool(library.host_copy_warning())
    assert expected in library.host_copy_warning()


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
