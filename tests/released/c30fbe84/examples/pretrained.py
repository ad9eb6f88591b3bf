"""Fine-tune a pretrained text classifier across parties that keep their texts.

`mpirun -n 4 python docs/examples/pretrained.py [MODEL]`, after `pip install transformers`. MODEL: its name on
the Hugging Face Hub, or its folder.
"""

import sys
from functools import partial

import numpy as np
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import hpc_fl

NAME = sys.argv[1] if len(sys.argv) > 1 else "distilbert/distilbert-base-uncased"
WORDS = [["awful", "boring", "poor", "dreadful"], ["great", "lovely", "happy", "brilliant"]]


def reviews(count: int, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Return example sentences as token ids (count, 16), padded with 0, and their labels."""
    rng = np.random.default_rng(seed)
    labels = rng.integers(0, 2, count)
    texts = [f"the {rng.choice(['film', 'meal', 'trip'])} was {rng.choice(WORDS[label])}" for label in labels]
    tokens = AutoTokenizer.from_pretrained(NAME)(
        texts, padding="max_length", max_length=16, return_tensors="np"
    )
    return tokens["input_ids"], labels


class Classifier(torch.nn.Module):
    """A sequence classifier of which only the upper layers are trained and sent."""

    def __init__(self, frozen: int) -> None:
        super().__init__()
        self.inner = AutoModelForSequenceClassification.from_pretrained(NAME, num_labels=2)
        self.inner.base_model.embeddings.requires_grad_(False)
        layers = next(
            part for part in self.inner.base_model.modules() if isinstance(part, torch.nn.ModuleList)
        )
        layers[:frozen].requires_grad_(False)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.inner(input_ids=ids, attention_mask=(ids != 0).long()).logits
        return logits


optimizer = {"name": "AdamW", "lr": 1e-4}
config = hpc_fl.make_config(
    {"name": "reviews", "rounds": 3, "parties": 4, "training": {"epochs": 1, "optimizer": optimizer}}
)
data = hpc_fl.from_arrays("reviews", *reviews(400, seed=0), *reviews(100, seed=1))
result = hpc_fl.train(config, model=partial(Classifier, frozen=4), dataset=data)
print(f"accuracy {result.accuracy:.3f}, on every rank")
