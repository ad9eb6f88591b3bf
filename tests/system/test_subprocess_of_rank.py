"""A subprocess of a rank inherits the launcher's variables, but must not try to join the job."""

import pytest
from support.jobs import mpirun, torchrun

SCRIPT = """
import os, subprocess, sys
from hpc_fl.comm import runtime

def alone():
    transport = runtime.start()
    print(f"child of {transport.size}\\n", end="", flush=True)

if sys.argv[1:] == ["child"]:
    sys.exit(alone())
if sys.argv[1:] == ["mpi4py"]:
    from mpi4py import MPI
    if MPI.COMM_WORLD.rank == 1:
        subprocess.run([sys.executable, __file__, "child"], check=True)
    transport = runtime.start()
else:
    transport = runtime.start()
    if transport.rank == 1:
        subprocess.run([sys.executable, __file__, "child"], check=True)
if transport.rank == 0:
    if not (child := os.fork()):
        alone()
        os._exit(0)
    os.waitpid(child, 0)
transport.barrier()
print(f"rank of {transport.size}\\n", end="", flush=True)
transport.close()
"""


@pytest.mark.parametrize(
    ("launch", "argument"), [(mpirun, "mpi4py"), pytest.param(torchrun, "start", marks=pytest.mark.slow)]
)
def test_subprocesses_and_forks_of_a_rank_run_alone(launch, argument, tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    code, output = launch(2, tmp_path / "script.py", argument, seconds=120)
    assert code == 0, output
    assert output.count("child of 1") == output.count("rank of 2") == output.count("so it runs alone") == 2
