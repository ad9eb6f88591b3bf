"""Open MPI writes a message past the end of a shorter buffer, unless the manual's settings stop it."""

import re

import pytest
from support.jobs import ROOT, mpirun

from hpc_fl.core.versions import version_of

pytestmark = [pytest.mark.usefixtures("mpi"), pytest.mark.every_case]

PLAIN_MPI = """
from mpi4py import MPI
world, memory = MPI.COMM_WORLD, bytearray(500_000)
if world.rank == 0:
    world.Send(b"x" * len(memory), 1)
else:
    try:
        world.Recv(memoryview(memory)[:100], 0)
    except MPI.Exception as error:
        assert error.Get_error_class() == MPI.ERR_TRUNCATE
        print("overwritten" if any(memory[100:]) else "intact")
"""
OVER_TCP = {"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "tcp,self", "OMPI_MCA_btl_tcp_if_include": "lo"}


def outcome(**variables):
    code, output = mpirun(2, "-c", PLAIN_MPI, seconds=120, **variables)
    assert code == 0, output
    return output


@pytest.mark.skipif(version_of("openmpi") != "5.0.11", reason="other versions may be mended")
def test_open_mpi_overwrites_memory_before_it_reports_the_error():
    """No code of ours runs here. Once this fails, the warning of `Transport.irecv` is outdated."""
    assert "overwritten" in outcome(**OVER_TCP)


@pytest.mark.parametrize("path", [{}, OVER_TCP], ids=["shared memory", "tcp"])
def test_the_settings_of_the_manual_leave_only_the_error(path):
    manual = (ROOT / "docs/reference/troubleshooting.md").read_text()
    row = next(line for line in manual.splitlines() if "MPI_ERR_TRUNCATE" in line)
    assert "intact" in outcome(**path, **dict(re.findall(r"(OMPI_MCA_\w+)=([^ `]+)", row)))
