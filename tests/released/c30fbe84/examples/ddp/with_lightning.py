"""Compressed gradients in a Lightning trainer, on synthetic data.

torchrun --nproc-per-node 2 docs/examples/ddp/with_lightning.py OUTPUT [OUTPUT/epoch=0.ckpt]
"""

import os
import sys

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from hpc_fl.integrations.lightning import Compression


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(32, 256), nn.ReLU(), nn.Linear(256, 2))

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=1e-3)


output, *checkpoint = sys.argv[1:]
torch.manual_seed(0)
x = torch.randn(320, 32)
loader = DataLoader(TensorDataset(x, (x.sum(1) > 0).long()), batch_size=16)
compression, local_ranks = Compression(), int(os.environ["LOCAL_WORLD_SIZE"])
trainer = lightning.Trainer(
    strategy="ddp",
    devices=local_ranks,
    num_nodes=int(os.environ["WORLD_SIZE"]) // local_ranks,
    max_epochs=2,
    callbacks=[compression, ModelCheckpoint(output, "{epoch}", save_top_k=-1)],
    logger=False,
    enable_progress_bar=False,
)
trainer.fit(Classifier(), loader, ckpt_path=checkpoint[0] if checkpoint else None)
print(f"sent {compression.bytes_sent} of {compression.dense_bytes} bytes")
