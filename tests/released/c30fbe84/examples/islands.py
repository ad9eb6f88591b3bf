"""DiLoCo across two islands that use FSDP2 or DDP inside.

torchrun --nproc-per-node 4 docs/examples/islands.py fsdp    # or ddp
"""

import os
import sys

import numpy as np
import torch
from torch import distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

from hpc_fl.data import digits
from hpc_fl.optimizers import DiLoCo, party_mesh

ISLANDS = 2
device, ranks = "cuda" if torch.cuda.is_available() else "cpu", int(os.environ["WORLD_SIZE"])
mesh = party_mesh(ranks // ISLANDS, device=device)  # its dimensions are "across" and "inside" the islands
rank, data = dist.get_rank(), digits()

torch.manual_seed(0)  # all islands begin with the same parameters
model: nn.Module = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)).to(device)
if sys.argv[1:] == ["ddp"]:
    model = DistributedDataParallel(model, process_group=mesh.get_group("inside"))
else:
    fully_shard(model, mesh=mesh["inside"])
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
outer = DiLoCo(model, mesh["across"], every=10, momentum=0.5, codec="fourbit")

x, y = (torch.from_numpy(one).to(device) for one in data.train.rows(np.arange(rank, len(data.train), ranks)))
torch.manual_seed(1 + rank)  # and every rank draws its own batches
for _ in range(50):
    batch = torch.randint(len(x), (32,))
    cross_entropy(model(x[batch]), y[batch]).backward()  # type: ignore[no-untyped-call]
    optimizer.step()
    optimizer.zero_grad()
    outer.step()
outer.finish()  # every island now holds the global model
outer.close()

x, y = (torch.from_numpy(one).to(device) for one in data.test.rows(np.arange(len(data.test))))
with torch.no_grad():
    accuracy = (model(x).argmax(1) == y).float().mean()
print(f"accuracy {accuracy:.4f}, {outer.ledger.total} bytes sent to other islands\n", end="")
dist.destroy_process_group()
