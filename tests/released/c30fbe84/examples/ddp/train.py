"""A DDP script with compressed gradients: `torchrun --nproc-per-node 2 docs/examples/ddp/train.py`."""

import argparse
import os
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

import hpc_fl
from hpc_fl.data import digits

parser = argparse.ArgumentParser()
parser.add_argument("--ratio", type=float, help="The share of the bytes to send. The default is 1/7.5.")
parser.add_argument("--dense", action="store_true", help="Send uncompressed gradients.")
parser.add_argument("--steps", type=int, default=120)
parser.add_argument("--checkpoint", type=Path, help="Resume from this file if it exists, and write it.")
args = parser.parse_args()

gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
device = torch.device(f"cuda:{int(os.environ['LOCAL_RANK']) % gpus}" if gpus else "cpu")
if device.type == "cuda":
    torch.cuda.set_device(device)
# NCCL refuses ranks that share a GPU.
dist.init_process_group("nccl" if gpus >= int(os.environ.get("LOCAL_WORLD_SIZE", "1")) else "gloo")
rank, ranks, data = dist.get_rank(), dist.get_world_size(), digits()
x, y = (torch.from_numpy(one).to(device) for one in data.train.rows(np.arange(rank, len(data.train), ranks)))

torch.manual_seed(0)
net = nn.Sequential(nn.Flatten(), nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10)).to(device)
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
if args.dense:
    state = hpc_fl.ddp.compress(model, None)  # only counts the bytes
else:
    state = hpc_fl.ddp.compress(model, optimizer=optimizer, ratio=args.ratio)

first = 0
if args.checkpoint and args.checkpoint.exists():
    saved = torch.load(args.checkpoint, map_location="cpu")
    net.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    state.load_state_dict(saved["compression"])
    first = saved["steps"]

for step in range(first, args.steps):
    batch = torch.randint(len(x), (64,), generator=torch.Generator().manual_seed(step * ranks + rank))
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
    optimizer.step()

if args.checkpoint:
    compression = state.state_dict(gather=True)  # Every rank calls this.
    if rank == 0:
        saved = {"model": net.state_dict(), "optimizer": optimizer.state_dict(), "steps": args.steps}
        torch.save(saved | {"compression": compression}, args.checkpoint)

if rank == 0:
    x, y = (torch.from_numpy(one).to(device) for one in data.test.rows(np.arange(len(data.test))))
    scores = net(x)
    loss, accuracy = nn.functional.cross_entropy(scores, y), (scores.argmax(1) == y).float().mean()
    print(f"loss {loss:.6f}, accuracy {accuracy:.3f}, sent {state.bytes_sent} of {state.dense_bytes} bytes")
dist.destroy_process_group()
