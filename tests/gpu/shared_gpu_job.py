"""The manual's FedAvg script on two ranks that share a GPU.

``shared_gpu_job.py [BACKEND]`` first starts torch.distributed itself, if it is given a backend.
"""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from hpc_fl.errors import ConfigError
from hpc_fl.optimizers import FedAvg, party_mesh


def train(mesh, *, sharded):
    """Check one round, in which rank r has the gradient r + 1 in every weight."""
    model = nn.Linear(8, 4, bias=False, device="cuda")
    nn.init.zeros_(model.weight)
    if sharded:
        fully_shard(model, mesh=mesh["inside"])
    else:
        model = DistributedDataParallel(model, process_group=mesh.get_group("inside"))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    federation = FedAvg(model, mesh["across"])
    model(torch.full((1, 8), 1.0 + dist.get_rank(), device="cuda")).sum().backward()
    optimizer.step()
    federation.round()
    federation.finish()
    federation.close()
    (weight,) = model.parameters()
    values = (weight.to_local() if sharded else weight).unique().tolist()
    assert values == [-1.5], values


if __name__ == "__main__":
    if sys.argv[1:]:
        dist.init_process_group(sys.argv[1])
    try:
        for ranks_per_party in (1, 2):
            mesh = party_mesh(ranks_per_party)
            train(mesh, sharded=False)
            train(mesh, sharded=True)
        print("the models are right", flush=True)
    except ConfigError as error:
        print(error, flush=True)
    dist.destroy_process_group()
