"""What Open MPI and OpenMP are told before they start."""

import os
import subprocess
import sys

import pytest

from hpc_fl.comm.runtime import open_mpi_defaults


def test_what_the_user_has_set_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {})
    everything = open_mpi_defaults()
    monkeypatch.setattr(os, "environ", {"OMPI_MCA_btl_tcp_eager_limit": "4096"})
    assert everything.keys() - open_mpi_defaults().keys() == {"OMPI_MCA_btl_tcp_eager_limit"}


def test_waiting_threads_soon_sleep_unless_the_user_has_said_how() -> None:
    """Known to OpenMP before torch is there: it reads its environment once."""
    program = "import hpc_fl, os, sys; print(os.environ.get('GOMP_SPINCOUNT'), 'torch' in sys.modules)"
    clean = {k: v for k, v in os.environ.items() if k not in ("GOMP_SPINCOUNT", "OMP_WAIT_POLICY")}
    for mine, expected in (({}, "1000 False"), ({"OMP_WAIT_POLICY": "active"}, "None False")):
        command = [sys.executable, "-c", program]
        done = subprocess.run(command, env=clean | mine, capture_output=True, text=True, check=True)
        assert done.stdout.split() == expected.split()
