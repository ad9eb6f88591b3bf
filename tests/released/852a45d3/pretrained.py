"""The models and data of the runs in `pretrained/`. `python pretrained.py FOLDER` trains both for 2 rounds."""

import sys
from pathlib import Path

import peft
import torch
import transformers
from torch.utils.data import TensorDataset

import hpc_fl


def vit():
    """Return a ViT, whose names in memory differ from those that save_pretrained writes."""
    torch.manual_seed(0)
    config = transformers.ViTConfig(
        hidden_size=8,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=8,
        image_size=4,
        patch_size=2,
        num_channels=1,
        num_labels=2,
    )
    return transformers.ViTForImageClassification(config)


def lora():
    """Return that ViT with LoRA on its attention."""
    return peft.get_peft_model(vit(), peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))


def images():
    """Return 48 training and 16 test images, whose class is the sign of their mean."""
    x = torch.randn(64, 1, 4, 4, generator=torch.Generator().manual_seed(0))
    y = (x.mean(dim=(1, 2, 3)) > 0).long()
    return hpc_fl.from_torch(TensorDataset(x[:48], y[:48]), TensorDataset(x[48:], y[48:]))


def train(name, folder, rounds, **options):
    """Train the model `name` in `folder` until round `rounds`, and return the result."""
    config = hpc_fl.make_config(
        {
            "name": name,
            "rounds": rounds,
            "parties": 2,
            "partition": "shuffle",
            "training": {"batch_size": 8, "executor": "loop", "optimizer": {"name": "SGD", "lr": 0.1}},
            "checkpoint": {"keep": 1},
            "telemetry": {"progress": False, "tensorboard": False, "report": False},
        }
    )
    model = {"vit": vit, "lora": lora}[name]
    return hpc_fl.train(config, model=model, dataset=images(), run_dir=folder, **options)


if __name__ == "__main__":
    for name in ("vit", "lora"):
        train(name, Path(sys.argv[1], name), rounds=2)
