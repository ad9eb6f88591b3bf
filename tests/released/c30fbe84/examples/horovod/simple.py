"""The smallest training loop with Horovod: a line through noisy points, of which each rank has its own.

mpirun -n 2 python simple.py                       over Horovod
hpc-fl run -n 2 --as-horovod python simple.py      over hpc_fl, nothing changed
"""

import horovod.torch as hvd
import torch

hvd.init()
torch.manual_seed(hvd.rank())
x = torch.randn(1000, 1)
y = 3 * x - 2 + 0.1 * torch.randn(1000, 1)

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
hvd.broadcast_parameters(model.state_dict(), root_rank=0)

for _ in range(100):
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(x), y).backward()
    optimizer.step()

if hvd.rank() == 0:
    print(f"y = {model.weight.item():.2f} x + {model.bias.item():.2f}, found by {hvd.size()} ranks")
