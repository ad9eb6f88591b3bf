"""Training that outlives its ranks: kill one, and the others go on from the last commit.

hpc-fl run -n 3 --as-horovod --elastic python elastic.py
"""

import horovod.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn

EPOCHS, BATCH = 6, 16

hvd.init()
torch.manual_seed(42)
images, labels = load_digits(return_X_y=True)
x, y = torch.tensor(images).float() / 16, torch.tensor(labels)

model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
sampler = hvd.elastic.ElasticSampler(range(len(x)))
loader = torch.utils.data.DataLoader(range(len(x)), BATCH, sampler=sampler)


@hvd.elastic.run
def train(state: hvd.elastic.TorchState) -> None:
    while state.epoch < EPOCHS:
        for number, rows in enumerate(loader):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
            optimizer.step()
            state.sampler.record_batch(number, BATCH)
            if number % 10 == 0:
                state.commit()
        state.epoch += 1
        state.sampler.set_epoch(state.epoch)
        state.commit()


train(hvd.elastic.TorchState(model, optimizer, sampler=sampler, epoch=0))
if hvd.rank() == 0:
    accuracy = (model(x).argmax(1) == y).float().mean()
    print(f"accuracy {accuracy:.3f} after {EPOCHS} epochs, at the end on {hvd.size()} ranks")
