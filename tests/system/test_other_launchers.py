"""Ranks start right with the variables that the launchers of supercomputers set."""

import os
import sys

import pytest
from support.jobs import finish, free_ports, start

from hpc_fl.comm.launch.mpirun import environment, mpirun_command

pytestmark = [pytest.mark.usefixtures("mpi"), pytest.mark.slow, pytest.mark.every_case]

CONNECT = """
from hpc_fl.comm import runtime
ranks = runtime.start()
print(f"{ranks.size} ranks over {'torch' if runtime.is_torch(ranks) else 'MPI'}", flush=True)
ranks.close()
"""
SHOW_LAUNCH = """
import sys
from hpc_fl.comm.launchers import launched
print(f"{launched()}, MPI loaded: {'mpi4py.MPI' in sys.modules}")
"""
ONLY_PMIX = "unset ${!OMPI_COMM_WORLD_*}"
# Slurm's plugin cray_shasta sets PMI's variables, and the centres' guides export torch's.
CRAY = (
    "export SLURM_JOB_ID=7 SLURM_STEP_ID=0 {SLURM_STEP_NUM_TASKS,PMI_SIZE,WORLD_SIZE}=2 "
    "{SLURM_PROCID,PMI_RANK,RANK}=$TASK MASTER_ADDR=127.0.0.1"
)


def after(commands, script):
    return ["bash", "-c", f'{commands}; exec "$@"', "rank", sys.executable, "-c", script]


def output_of(process):
    code, output = finish(process)
    assert code == 0, output
    return output


def on_two_ranks(commands, script):
    return output_of(start(mpirun_command(2, after(commands, script)), **environment({})))


def test_ranks_with_only_the_variables_of_pmix_connect_and_their_subprocesses_do_not():
    child = f"import subprocess, sys\nsubprocess.run([sys.executable, '-c', {SHOW_LAUNCH!r}], check=True)"
    output = on_two_ranks(ONLY_PMIX, CONNECT + child)
    assert output.count("2 ranks over MPI") == output.count("None, MPI loaded: False") == 2


def test_asking_for_the_launcher_and_printing_an_error_start_no_mpi():
    plan = "import sys\nfrom hpc_fl.cli import main\nsys.argv = ['hpc-fl', 'plan', 'rounds=many']\n"
    script = f"{plan}try:\n    main()\nexcept SystemExit:\n    pass\n{SHOW_LAUNCH}"
    output = on_two_ranks(ONLY_PMIX, script)
    assert output.count("hpc-fl: rounds") == output.count("MPI loaded: False") == 2


@pytest.mark.parametrize("method", ["spawn", "fork"])
def test_the_workers_of_a_pool_under_pmix_each_run_alone(method):
    script = (
        "import multiprocessing\n"
        f"with multiprocessing.get_context({method!r}).Pool(2) as pool:\n"
        f"    pool.starmap(exec, [({CONNECT!r}, {{}})] * 2, chunksize=1)"
    )
    assert on_two_ranks(ONLY_PMIX, script).count("1 ranks over") == 4


def test_the_child_of_a_script_that_has_started_open_mpi_4_runs_alone():
    inherited = "export OMPI_MCA_ess=singleton PMIX_RANK=0 PMIX_NAMESPACE=2003894273 PMIX_SERVER_URI3=unused"
    output = output_of(start(after(inherited, CONNECT + SHOW_LAUNCH)))
    assert "1 ranks over" in output
    assert "None, MPI loaded: False" in output


def test_ranks_of_pmix_with_torchs_variables_leave_mpi_alone():
    output = on_two_ranks(
        f"{ONLY_PMIX}; export RANK=$PMIX_RANK WORLD_SIZE=2 MASTER_ADDR=127.0.0.1", SHOW_LAUNCH
    )
    assert output.count("size=2), MPI loaded: False") == 2


def test_an_interactive_shell_of_srun_with_pmix_is_no_launch():
    shell = "export PMIX_RANK=0 PMIX_NAMESPACE=slurm.pmix.7.0 PMIX_SERVER_URI4=unused"
    assert "None, MPI loaded: False" in output_of(start(after(shell, SHOW_LAUNCH)))


def test_a_rank_of_pmix_whose_mpi_is_unusable_does_not_train_alone(tmp_path):
    rank = "export PMIX_RANK=1 PMIX_NAMESPACE=job PMIX_SERVER_URI4=unused"
    code, output = finish(start(after(rank, CONNECT), MPI4PY_LIBMPI=str(tmp_path / "missing.so")))
    assert code == 1
    assert "MPI library" in output


def test_the_tasks_of_crays_srun_connect_over_torch_if_mpi_leaves_them_alone():
    (port,) = free_ports(1)
    tasks = [start(after(CRAY, CONNECT), TASK=task, MASTER_PORT=str(port)) for task in "01"]
    assert ["2 ranks over torch" in output_of(task) for task in tasks] == [True, True]


def test_the_tasks_of_crays_srun_keep_an_mpi_that_works():
    assert on_two_ranks(f"{ONLY_PMIX}; TASK=$PMIX_RANK; {CRAY}", CONNECT).count("2 ranks over MPI") == 2


@pytest.mark.parametrize(
    ("variables", "warning"),
    [("OMP_NUM_THREADS=9999", "OMP_NUM_THREADS=9999 exceeds"), ("OMP_PLACES=threads", "Unset OMP_PLACES"),
     ("OMP_PROC_BIND=false", "")],
)  # fmt: skip
def test_a_rank_warns_of_variables_that_waste_its_cores(variables, warning):
    if len(os.sched_getaffinity(0)) == 1:
        pytest.skip("a single core cannot be narrowed")
    script = "from hpc_fl.comm import runtime\nruntime.set_threads(runtime.start(), None)"
    script = script if "NUM" in variables else f"import torch\n{script}"
    output = output_of(start(after(f"unset OMP_NUM_THREADS; export {variables}", script)))
    assert warning in output if warning else not output
