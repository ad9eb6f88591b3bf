"""A script may start and end MPI itself, and go on working afterwards."""

import pytest
from support import fork_server
from support.jobs import mpirun

pytestmark = [pytest.mark.usefixtures("mpi", "forked")]

START = "from mpi4py import MPI\n"
EVERY_INTERFACE = """
import time, numpy as np, torch, hpc_fl, hpc_fl.horovod as hvd
from hpc_fl import optimizers
from hpc_fl.comm import runtime
from hpc_fl.gossip.topology import ring

x = np.random.default_rng(0).normal(size=(40, 4)).astype(np.float32)
data = hpc_fl.from_arrays("toy", x, (x[:, 0] > 0).astype(np.int64), x[:8], (x[:8, 0] > 0).astype(np.int64))
quiet = {"progress": False, "report": False, "tensorboard": False}
config = hpc_fl.make_config({"rounds": 1, "parties": 2, "training": {"executor": "loop"}, "telemetry": quiet})
result = hpc_fl.train(config, model=lambda: torch.nn.Linear(4, 2), dataset=data)
hvd.init()
assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == 2
"""
LEFT_OPEN = """
def backward(model):
    model(torch.from_numpy(x)).sum().backward()

torch.manual_seed(0)
first, second, third = (torch.nn.Linear(4, 2) for _ in range(3))
sgd = torch.optim.SGD
optimizer = hvd.DistributedOptimizer(sgd(first.parameters(), 0.1), compression=hvd.Compression.topk(0.5))
backward(first), optimizer.step()
flat = hpc_fl.FlatModel(second)
pairwise = optimizers.AsynchronousOptimizer(flat, sgd(flat.parameters, 0.1), MPI.COMM_WORLD, ring(2))
backward(second), pairwise.step()
delayed = optimizers.DiLoCo(third, MPI.COMM_WORLD, every=2, delay=1)
delayed.step(), delayed.step()
window = runtime.start().window(3)
"""
END = """
MPI.Finalize()
time.sleep(1.5)  # The threads that monitor the ranks wake once a second.
print("went on as rank", hvd.rank(), result.model(torch.ones(4)).shape, flush=True)
"""
SCRIPTS = {
    "ends it with exchanges left open": START
    + EVERY_INTERFACE
    + LEFT_OPEN
    + END
    + "window.close()\nhvd.shutdown()",
    "starts it for one thread": "import mpi4py\nmpi4py.rc(initialize=False, finalize=False)\n"
    + f"{START}MPI.Init()\n{EVERY_INTERFACE}{END}",
}


def run(text, folder, **variables):
    (folder / "script.py").write_text(text)
    return mpirun(2, "script.py", folder=folder, seconds=120, **variables)


@pytest.mark.parametrize("script", SCRIPTS)
def test_the_work_after_mpi_finalize_is_done(script, tmp_path):
    code, output = run(SCRIPTS[script], tmp_path)
    assert (code, output.count("went on as rank")) == (0, 2), output
    assert "Traceback" not in output


TRANSPORT = "import atexit, numpy as np\nfrom hpc_fl.comm import runtime\n" + START
ENDINGS = {
    "in an exit handler of one rank": (
        "if MPI.COMM_WORLD.rank: atexit.register(MPI.Finalize)\nruntime.start()\nprint('done')", 0, "done"
    ),
    "before an exception": ("runtime.start()\nMPI.Finalize()\n1 / 0", 1, "ZeroDivisionError"),
    "in a finally block": (
        "ranks = runtime.start()\ntry: ranks.allreduce(np.full(1, 1 / ranks.rank))\nfinally: MPI.Finalize()",
        1, "ZeroDivisionError",
    ),
    "in a finally block of Horovod": (
        "import hpc_fl.horovod as hvd\nhvd.init()\n"
        "try: hvd.allgather_object(1 / (1 - hvd.rank()))\nfinally: MPI.Finalize()",
        1, "ZeroDivisionError",
    ),
    "before the start": ("MPI.Finalize()\nruntime.start()", 1, "MPI cannot start again"),
    "while another rank waits": (
        "ranks = runtime.start()\nMPI.Finalize() if ranks.rank else ranks.allreduce(np.ones(1))", 1, "rank 1 "
    ),
}  # fmt: skip


@pytest.mark.parametrize("ending", ENDINGS)
def test_an_unusual_mpi_finalize_ends_the_job_for_its_own_reason(ending, tmp_path):
    text, right_code, said = ENDINGS[ending]
    code, output = run(TRANSPORT + text, tmp_path)
    assert code == right_code, output
    assert said in output
    assert "was called after" not in output


@pytest.mark.parametrize("first", ["runtime.start()", "import hpc_fl.horovod"])
def test_one_rank_may_end_mpi_while_another_exits(first, tmp_path):
    """Both must wait in the same order, which follows the imports. A fork would have imported Horovod."""
    script = f"{TRANSPORT}{first}\nimport hpc_fl.horovod as hvd\nhvd.init()\nif hvd.rank(): MPI.Finalize()"
    code, output = run(script, tmp_path, **{fork_server.VARIABLE: ""})
    assert code == 0, output


@pytest.mark.parametrize("end", ["", "MPI.Finalize()"])
def test_horovod_starts_and_ends_mpi_for_a_script_that_has_turned_its_start_off(end, tmp_path):
    script = f"""import mpi4py
mpi4py.rc.initialize = False
{START}import hpc_fl.horovod as hvd
hvd.init()
assert hvd.allgather_object(MPI.COMM_WORLD.rank) == [0, 1]
{end}"""
    code, output = run(script, tmp_path)
    assert code == 0, output


def test_ranks_without_a_home_folder_start_mpi(tmp_path):
    script = "import os\nfrom hpc_fl.comm import runtime\ndel os.environ['HOME']\nruntime.start().barrier()"
    code, output = run(script, tmp_path)
    assert code == 0, output
