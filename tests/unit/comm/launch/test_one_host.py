"""The ranks of a job on one host listen on loopback at most, unless the user has chosen MPI's transports."""

import os
import sys

import pytest
from support.jobs import mpirun, run

from hpc_fl.comm.launch.one_host import confine_to_host, without_network
from hpc_fl.comm.mpi.library import open_mpi_defaults

OPEN_MPI = {"OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_LOCAL_SIZE": "2"}
MPICH = {"PMI_SIZE": "2", "MPI_LOCALNRANKS": "2"}
COUNT_PORTS = """
from mpi4py import MPI
from hpc_fl.comm.torch.addresses import is_loopback, listening_sockets

MPI.COMM_WORLD.Barrier()
print("open ports:", sum(not is_loopback(address) for address, _ in listening_sockets()))
"""


@pytest.fixture
def variables(tmp_path, monkeypatch):
    """An empty environment, and an empty home folder."""
    environment = {"HOME": str(tmp_path)}
    monkeypatch.setattr(os, "environ", environment)
    return environment


@pytest.mark.parametrize(
    ("launch", "is_confined"),
    [
        (OPEN_MPI, True),
        (MPICH, True),
        (OPEN_MPI | {"OMPI_COMM_WORLD_SIZE": "4"}, False),
        (MPICH | {"PMI_SIZE": "4"}, False),
        ({"PMI_SIZE": "2"}, False),
        ({"PMIX_RANK": "0"}, False),
        ({}, False),
    ],
)
def test_only_a_job_that_is_known_to_have_one_host_is_confined(launch, is_confined, variables):
    variables.update(launch)
    confine_to_host()
    assert ("OMPI_MCA_btl" in variables) == ("UCX_TLS" in variables) == is_confined


def test_only_a_lone_rank_of_a_script_keeps_the_network_for_spawning(variables):
    variables.update(dict.fromkeys(OPEN_MPI, "1"))
    confine_to_host(may_spawn=True)
    assert "OMPI_MCA_btl" not in variables
    variables.update(OPEN_MPI)
    confine_to_host(may_spawn=True)
    assert "OMPI_MCA_btl" in variables


def test_the_users_variables_stay(variables):
    chosen = {"OMPI_MCA_btl": "tcp,self", "UCX_TLS": "tcp", "FI_TCP_IFACE": "eth0"}
    variables.update(OPEN_MPI | chosen)
    confine_to_host()
    assert variables.items() >= chosen.items()


@pytest.mark.parametrize("choice", ["tcp,self", "^sm"])
@pytest.mark.parametrize(
    ("file", "variable", "value"),
    [
        (".openmpi/mca-params.conf", "HOME", ""),
        ("etc/openmpi-mca-params.conf", "OPAL_PREFIX", ""),
        ("site/openmpi-mca-params.conf", "OPAL_SYSCONFDIR", "site"),
        ("site.conf", "OMPI_MCA_mca_base_param_files", "site.conf"),
    ],
)
def test_a_parameter_file_stays_in_force(variables, tmp_path, choice, file, variable, value):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text(f"# btl = ^ofi\nbtl = {choice}\nbtl_tcp_eager_limit = 4096\n")
    variables.update(OPEN_MPI | {variable: str(tmp_path / value)})
    confine_to_host()
    assert "OMPI_MCA_btl" not in variables
    assert "OMPI_MCA_btl_tcp_eager_limit" not in open_mpi_defaults()


def test_exclusions_add_up(variables, tmp_path):
    (tmp_path / "openmpi-mca-params.conf").write_text("btl = ^smcuda\n")
    variables.update({"OPAL_SYSCONFDIR": str(tmp_path), "UCX_TLS": "^ud"})
    with without_network():
        assert variables["OMPI_MCA_btl"].startswith("^smcuda,tcp,")
        assert variables["UCX_TLS"] == "^ud,tcp"
    assert variables["UCX_TLS"] == "^ud"


def test_a_process_without_a_launcher_passes_no_setting_on(variables):
    with without_network():
        assert "OMPI_MCA_btl" in variables
    assert "OMPI_MCA_btl" not in variables


@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
def test_ranks_of_mpirun_have_no_open_port_although_the_user_excludes_another_transport():
    code, output = mpirun(2, "-c", f"import hpc_fl{COUNT_PORTS}", OMPI_MCA_btl="^openib")
    assert (code, output.count("open ports: 0")) == (0, 2), output


@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
def test_a_script_of_hpc_fl_run_has_no_open_port_although_it_starts_mpi_first():
    code, output = run([sys.executable, "-m", "hpc_fl", "run", "-n", "2", sys.executable, "-c", COUNT_PORTS])
    assert (code, output.count("open ports: 0")) == (0, 2), output
