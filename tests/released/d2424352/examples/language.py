"""Fine-tune a pretrained language model at four sites that keep their texts, whole or with LoRA.

`mpirun -n 4 python docs/examples/language.py [--lora] [MODEL]`, after `pip install 'hpc_fl[text]' peft`.
MODEL: its name on the Hugging Face Hub, or its folder.
"""

import sys

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

import hpc_fl

LORA = "--lora" in sys.argv
NAME = next((word for word in sys.argv[1:] if word != "--lora"), "distilbert/distilgpt2")


def make_model() -> torch.nn.Module:
    """Load a causal language model. With LoRA, only the adapter matrices are trained and sent."""
    model = AutoModelForCausalLM.from_pretrained(NAME, use_cache=False)
    adapters = LoraConfig(target_modules="all-linear", fan_in_fan_out=True)
    return get_peft_model(model, adapters) if LORA else model


config = hpc_fl.make_config(
    {
        "name": "language",
        "rounds": 2,
        "parties": 4,
        "data": {"name": "text", "tokenizer": NAME},  # "train": "corpus/*.txt" takes yours
        "partition": "natural",  # whole documents
        "training": {
            "steps": 10,
            "batch_size": 4,
            "optimizer": {"name": "AdamW", "lr": 1e-3 if LORA else 5e-5},
            "clip_norm": 1.0,
            "executor": "loop",
        },
        "strategy": "diloco",
        "evaluate": {"parties": False},
    }
)
result = hpc_fl.train(config, model=make_model)
sent = result.outcome.bytes_sent / 1e6
if LORA:
    trained, kept = (
        sum(p.numel() for p in result.model.parameters() if p.requires_grad is which)
        for which in (True, False)
    )
    print(f"{sent:,.1f} MB sent; whole tuning sends {sent * kept / trained:,.1f} MB")
