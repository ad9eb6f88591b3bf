"""Ranks start right with the variables that the launchers of supercomputers set."""

import os
import sys

import pytest
from support.jobs import finish, free_ports, start

from hpc_fl.comm.launch.mpirun import environment, mpirun_command

pytestmark = [pytest.mark.usefixtures("mpi"), pytest.mark.slow]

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


ENTRY_POINTS = """
import multiprocessing, os, sys
from contextlib import suppress

import torch
import torch.distributed as dist

import hpc_fl
import hpc_fl.horovod as hvd
from hpc_fl.cli import main
from hpc_fl.comm import runtime
from hpc_fl.comm.launch import mpirun
from hpc_fl.comm.launchers import started_by
from hpc_fl.errors import ConfigError
from hpc_fl.optimizers import DiLoCo, ElasticDiLoCo, party_mesh

TUNE = "bench collectives --tune -n 2"

def commands():
    mpirun.launch = lambda *_, **__: print("nested launch", flush=True) or 0
    for words in ("train -n 2", "train --array seed=0,1 --dry-run", "probe -n 2", TUNE):
        sys.argv = ["hpc-fl", *words.split()]
        with suppress(SystemExit):
            main()
    assert "mpi4py.MPI" not in sys.modules
    return 2 if started_by() else 1

def start():
    return runtime.start().size

def train():
    x = torch.randn(8, 2)
    y = torch.arange(8) % 2
    quiet = {"progress": False, "report": False, "tensorboard": False}
    config = hpc_fl.make_config({"rounds": 1, "parties": 2, "partition": "shuffle", "telemetry": quiet})
    data = hpc_fl.from_arrays("points", x, y, x, y)
    hpc_fl.train(config, model=lambda: torch.nn.Linear(2, 2), dataset=data, run_dir=f"run{os.getpid()}")
    return launch.size if (launch := runtime.launched()) else 1

def horovod():
    hvd.init()
    size = hvd.size()
    hvd.shutdown()
    return size

def leave():
    dist.barrier()  # gloo fails if a rank closes a group to which its peer is still connecting.
    dist.destroy_process_group()

def mesh():
    size = party_mesh(1).size()
    leave()
    return size

def diloco():
    torch.manual_seed(0)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    size = DiLoCo(torch.nn.Linear(2, 1))._transport.size
    dist.destroy_process_group()
    return size

def elastic():
    try:
        return ElasticDiLoCo(torch.nn.Linear(2, 1))._transport.size
    except ConfigError as error:
        assert "this launcher ends all ranks" in str(error)
        return runtime.launched().size

def trainer():
    from transformers import Trainer, TrainingArguments
    from hpc_fl.integrations.transformers import federate

    arguments = TrainingArguments("out", use_cpu=True, report_to=[])
    federate(Trainer(torch.nn.Linear(2, 1), arguments, train_dataset=[0, 1]), every=1)
    if dist.is_initialized():
        leave()
    return arguments.world_size

def lightning():
    from lightning import Trainer
    from hpc_fl.integrations.lightning import Federated

    strategy = Federated()
    devices = 2 if sys.argv[1] == "rank" else 1
    Trainer(strategy=strategy, accelerator="cpu", devices=devices, logger=False, enable_checkpointing=False)
    strategy.setup_environment()
    size = dist.get_world_size()
    leave()
    return size

def report(entry):
    print(f"{entry.__name__} has {entry()} ranks;", flush=True)

entries = [globals()[name] for name in sys.argv[2:]]
if sys.argv[1] == "pool":
    # Each entry point gets a fresh worker, so that each is the first to ask for the launcher.
    for entry in entries:
        worker = multiprocessing.get_context("fork").Process(target=report, args=(entry,))
        worker.start()
        worker.join()
else:
    for entry in entries:
        report(entry)
"""


@pytest.mark.parametrize(("where", "size"), [("rank", 2), ("pool", 1)])
@pytest.mark.parametrize(
    "entries", ["commands diloco start train horovod mesh", "elastic", "trainer", "lightning"]
)
def test_under_pmix_every_entry_point_joins_in_a_rank_and_runs_alone_in_a_worker(
    entries, where, size, tmp_path
):
    command = mpirun_command(2, [*after(ONLY_PMIX, ENTRY_POINTS), where, *entries.split()])
    output = output_of(start(command, tmp_path, GLOO_SOCKET_IFNAME="lo", **environment({})))
    for entry in entries.split():
        assert output.count(f"{entry} has {size} ranks;") == 2, output
    if "commands" in entries:
        assert output.count("mpiexec started this process") == (8 if where == "rank" else 0), output
        assert ("nested launch" in output) == (where == "pool")


@pytest.mark.parametrize(
    ("group", "launcher"), [(2, "mpiexec"), (3, "a launcher that sets RANK and WORLD_SIZE")]
)
def test_a_scripts_group_is_the_job_under_pmix_only_if_it_has_all_ranks(group, launcher):
    script = (
        "import os\n"
        "from hpc_fl.comm.launchers import sized_launch\n"
        f"rank = int(os.environ['PMIX_RANK']) % {group}\n"
        f"os.environ.update(RANK=str(rank), WORLD_SIZE='{group}', MASTER_ADDR='127.0.0.1')\n"
        "print(f'{sized_launch().by}: {sized_launch().size}')"
    )
    output = output_of(start(mpirun_command(3, after(ONLY_PMIX, script)), **environment({})))
    assert output.count(f"{launcher}: 3") == 3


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
