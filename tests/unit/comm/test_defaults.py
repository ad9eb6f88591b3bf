"""The environment defaults for Open MPI and OpenMP."""

import os
import subprocess
import sys

import pytest

from hpc_fl.comm.mpi.library import open_mpi_defaults


def test_the_users_open_mpi_settings_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {})
    everything = open_mpi_defaults()
    monkeypatch.setattr(os, "environ", {"OMPI_MCA_btl_tcp_eager_limit": "4096"})
    assert everything.keys() - open_mpi_defaults().keys() == {"OMPI_MCA_btl_tcp_eager_limit"}


def test_idle_openmp_threads_sleep_by_default() -> None:
    """Known to OpenMP before torch is there: it reads its environment once."""
    program = "import hpc_fl, os, sys; print(os.environ.get('GOMP_SPINCOUNT'), 'torch' in sys.modules)"
    clean = {k: v for k, v in os.environ.items() if k not in ("GOMP_SPINCOUNT", "OMP_WAIT_POLICY")}
    for mine, expected in (({}, "1000 False"), ({"OMP_WAIT_POLICY": "active"}, "None False")):
        command = [sys.executable, "-c", program]
        done = subprocess.run(command, env=clean | mine, capture_output=True, text=True, check=True)
        assert done.stdout.split() == expected.split()
