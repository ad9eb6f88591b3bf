"""Compressed gradients in a training loop with Accelerate, on synthetic data.

torchrun --nproc-per-node 2 docs/examples/ddp/with_accelerate.py OUTPUT [OUTPUT/epoch-0]
"""

import sys

import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from hpc_fl.integrations.accelerate import compress

output, *checkpoint = sys.argv[1:]
torch.manual_seed(0)
x = torch.randn(320, 32)
loader = DataLoader(TensorDataset(x, (x.sum(1) > 0).long()), batch_size=8)
model = nn.Sequential(nn.Linear(32, 256), nn.ReLU(), nn.Linear(256, 2))
optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)

accelerator = Accelerator(cpu=not torch.cuda.is_available(), gradient_accumulation_steps=2)
compression = compress(accelerator)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
first_epoch = 0
if checkpoint:
    accelerator.load_state(checkpoint[0])
    first_epoch = int(checkpoint[0].rpartition("-")[2]) + 1

for epoch in range(first_epoch, 2):
    for inputs, labels in loader:
        with accelerator.accumulate(model):
            accelerator.backward(nn.functional.cross_entropy(model(inputs), labels))
            optimizer.step()
            optimizer.zero_grad()
    accelerator.save_state(f"{output}/epoch-{epoch}")
print(f"sent {compression.bytes_sent} of {compression.dense_bytes} bytes")
accelerator.end_training()
