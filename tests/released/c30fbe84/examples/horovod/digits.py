"""Handwritten digits on all ranks: a sampler that shares out the data, a learning rate that grows with the
ranks, and an accuracy that is the mean of all.
"""

import horovod.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset
from torch.utils.data.distributed import DistributedSampler

EPOCHS, BATCH = 8, 32

hvd.init()
torch.manual_seed(42)
images, labels = load_digits(return_X_y=True)
data = TensorDataset(torch.tensor(images).float().view(-1, 1, 8, 8) / 16, torch.tensor(labels))
training, held_out = Subset(data, range(1437)), Subset(data, range(1437, 1797))

sampler = DistributedSampler(training, num_replicas=hvd.size(), rank=hvd.rank())
loader = DataLoader(training, BATCH, sampler=sampler)
test_sampler = DistributedSampler(held_out, num_replicas=hvd.size(), rank=hvd.rank())
test_loader = DataLoader(held_out, BATCH, sampler=test_sampler)

layers = nn.Conv2d(1, 16, 3), nn.ReLU(), nn.Conv2d(16, 32, 3), nn.ReLU(), nn.Flatten(), nn.Linear(512, 10)
model = nn.Sequential(*layers)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02 * hvd.size(), momentum=0.5)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)
optimizer = hvd.DistributedOptimizer(
    optimizer, named_parameters=model.named_parameters(), compression=hvd.Compression.fp16
)

for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()

right = torch.tensor(0.0)
with torch.no_grad():
    for x, y in test_loader:
        right += (model(x).argmax(1) == y).sum()
accuracy = hvd.allreduce(right / len(test_sampler), name="accuracy")
if hvd.rank() == 0:
    print(f"accuracy {accuracy.item():.3f} after {EPOCHS} epochs on {hvd.size()} ranks")
