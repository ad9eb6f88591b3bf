"""How many images a second the ranks train on, with random ones: for comparing machines and settings."""

import argparse
import time

import horovod.torch as hvd
import torch
from torch import nn

options = argparse.ArgumentParser(description=__doc__)
options.add_argument("--fp16-allreduce", action="store_true")
options.add_argument("--batch-size", type=int, default=16)
options.add_argument("--num-iters", type=int, default=5)
options.add_argument("--num-batches-per-iter", type=int, default=4)
args = options.parse_args()

hvd.init()
torch.manual_seed(0)
layers = nn.Conv2d(3, 32, 3), nn.BatchNorm2d(32), nn.ReLU(), nn.AdaptiveAvgPool2d(4), nn.Flatten()
model = nn.Sequential(*layers, nn.Linear(512, 1000))
optimizer = hvd.DistributedOptimizer(
    torch.optim.SGD(model.parameters(), lr=0.01),
    named_parameters=model.named_parameters(),
    compression=hvd.Compression.fp16 if args.fp16_allreduce else hvd.Compression.none,
)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)
images, labels = torch.randn(args.batch_size, 3, 32, 32), torch.randint(1000, (args.batch_size,))


def step() -> None:
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(images), labels).backward()
    optimizer.step()


step()
speeds = []
for _ in range(args.num_iters):
    start = time.perf_counter()
    for _ in range(args.num_batches_per_iter):
        step()
    speeds.append(args.batch_size * args.num_batches_per_iter / (time.perf_counter() - start))
if hvd.rank() == 0:
    mean = sum(speeds) / len(speeds)
    print(f"images/s: {mean:.1f} a rank, {hvd.size() * mean:.1f} on {hvd.size()} ranks")
