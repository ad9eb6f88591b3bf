"""A rank that never comes to a collective is named by those who wait for it, over MPI."""

import pytest
from support.jobs import mpirun

PROGRAM = """
import time, torch
from mpi4py import MPI
from hpc_fl.collectives import reduction
from hpc_fl.comm.mpi.transport import MpiTransport
from hpc_fl.compression import OneBit
from hpc_fl.errors import TransportTimeout

transport = MpiTransport(MPI.COMM_WORLD, timeout=1.0)
mean = reduction(transport, OneBit())
if transport.rank == 1:
    time.sleep(60)
try:
    mean.allreduce(torch.ones(100))
except TransportTimeout as error:
    print(f"rank {transport.rank}: {error}", flush=True)
if transport.rank:
    time.sleep(60)
time.sleep(0.5)
transport.abort(7)
"""
TIME_LIMIT = 60.0

pytestmark = pytest.mark.usefixtures("forked")


@pytest.mark.usefixtures("mpi")
def test_the_rank_missing_from_a_collective_is_named() -> None:
    code, output = mpirun(3, "-c", PROGRAM, seconds=TIME_LIMIT)
    assert code == 7, output
    assert "not complete within 1.0 s" in output
    assert "waited for rank 1" in output
