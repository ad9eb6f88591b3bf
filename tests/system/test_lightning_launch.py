"""Lightning under mpirun inside a batch job, whose variables every rank inherits."""

import os

import pytest
from support.jobs import free_ports, mpirun

SCRIPT = """
import os, socket
import lightning, torch
from hpc_fl.integrations.lightning import Compression, Federated

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
    def training_step(self, batch):
        return -(1 + self.global_rank) * self.weight.sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)

if os.environ["OMPI_COMM_WORLD_RANK"] == "0":  # Lightning shares this store, which listens on loopback only.
    address = "127.0.0.1", int(os.environ["MASTER_PORT"])
    server = torch.distributed.TCPStore(
        *address, is_master=True, wait_for_workers=False, multi_tenant=True,
        master_listen_fd=socket.create_server(address).detach(),
    )
inherited = dict(os.environ)
for options in (
    lambda: {"strategy": "ddp", "callbacks": [Compression()]},
    lambda: {"strategy": Federated(every=1, ranks_per_party=1)},
):
    os.environ.update(inherited)
    trainer = lightning.Trainer(accelerator="cpu", devices=2, max_steps=1, barebones=True, **options())
    trainer.fit(model := Model(), torch.utils.data.DataLoader(range(4)))
    print(f"rank {trainer.global_rank}, local rank {trainer.local_rank}: {model.weight.item():.1f}")
"""


@pytest.mark.slow
@pytest.mark.usefixtures("mpi", "forked")
def test_each_rank_of_mpirun_has_its_own_place_and_trains(tmp_path):
    # Only the script sets these variables, so mpirun calls no Slurm.
    job = {
        "JOB_ID": 7,
        "JOB_NAME": "job",
        "NTASKS": 2,
        "NNODES": 1,
        "PROCID": 0,
        "LOCALID": 0,
        "NODELIST": "127.0.0.1",
    }
    variables = {f"SLURM_{name}": str(value) for name, value in job.items()}
    (tmp_path / "job.py").write_text(f"import os\nos.environ.update({variables}){SCRIPT}")
    code, output = mpirun(
        2, "job.py", folder=tmp_path, MASTER_PORT=str(*free_ports(1)), GLOO_SOCKET_IFNAME="lo"
    )
    assert code == 0, output
    assert [output.count(f"rank {rank}, local rank {rank}: 1.5") for rank in (0, 1)] == [2, 2], output


@pytest.mark.slow
@pytest.mark.parametrize("rank", range(6))
@pytest.mark.parametrize("tasks", [{}, {"NTASKS": 6, "NTASKS_PER_NODE": 2}], ids=["nodes only", "tasks"])
def test_the_ranks_of_three_nodes_agree_on_the_job(monkeypatch, tasks, rank):
    """The variables are those of Slurm 22.05, where mpirun's srun starts a daemon on the last two nodes."""
    from lightning.pytorch.plugins.environments import SLURMEnvironment

    from hpc_fl.integrations.lightning import Compression

    node, local_rank = divmod(rank, 2)
    slurm = {"JOB_ID": 7, "JOB_NAME": "job", "NNODES": 3, "PROCID": 0, "LOCALID": 0, "NODEID": 0, **tasks}
    if node:
        slurm |= {"NNODES": 2, "NTASKS": 2, "NTASKS_PER_NODE": 1, "PROCID": node - 1, "NODEID": node - 1}
    mpi = {"RANK": rank, "SIZE": 6, "LOCAL_RANK": local_rank, "LOCAL_SIZE": 2}
    variables = {f"SLURM_{name}": str(value) for name, value in slurm.items()}
    variables |= {f"OMPI_COMM_WORLD_{name}": str(value) for name, value in mpi.items()}
    monkeypatch.setattr(os, "environ", variables)
    Compression()
    assert SLURMEnvironment.detect()
    job = SLURMEnvironment()
    job.validate_settings(num_devices=2, num_nodes=3)
    assert (job.world_size(), job.global_rank()) == (6, rank)
    assert (job.node_rank(), job.local_rank()) == (node, local_rank)
