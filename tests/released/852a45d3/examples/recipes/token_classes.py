"""Fine-tune a tagger on DATA/SITE.jsonl and DATA/test.jsonl, whose rows hold the lists words and tags.

pip install transformers
mpirun -n 2 python docs/examples/recipes/token_classes.py samples/entities
"""

from itertools import chain

import common
import torch
from sklearn.metrics import f1_score
from transformers import AutoModelForTokenClassification, AutoTokenizer, DataCollatorForTokenClassification

import hpc_fl

SETTINGS = {
    "name": "token_classes",
    "rounds": 5,
    "exchange": {"codec": "fourbit"},
    "training": {"epochs": 1, "batch_size": 8, "optimizer": {"name": "AdamW", "lr": 1e-4}},
    "evaluate": {"monitor": "f1", "mode": "max"},
    "checkpoint": {"every": 1},
}
IGNORED = -100  # The loss and the metrics skip this label.

arguments = common.make_parser(__doc__, "distilbert/distilbert-base-uncased").parse_args()
tokenizer = AutoTokenizer.from_pretrained(arguments.model)
sites, test = common.read_sites(arguments.data)
tags = sorted({tag for row in chain(test, *sites.values()) for tag in row["tags"]})


def encode(row: dict) -> dict[str, list[int]]:
    """Tokenise a sentence, and label only the first token of each word."""
    tokens = tokenizer(row["words"], is_split_into_words=True, truncation=True)
    labels = []
    previous_word = None
    for word in tokens.word_ids():
        starts_word = word is not None and word != previous_word
        labels.append(tags.index(row["tags"][word]) if starts_word else IGNORED)
        previous_word = word
    return {**tokens, "labels": labels}


def make_model() -> torch.nn.Module:
    return AutoModelForTokenClassification.from_pretrained(arguments.model, id2label=dict(enumerate(tags)))


def macro_f1(logits: torch.Tensor, labels: torch.Tensor) -> float:
    """Return the mean F1 score of the tags, over all words of the test set."""
    return f1_score(labels, logits.argmax(-1), average="macro")


data = hpc_fl.from_torch(
    {site: list(map(encode, rows)) for site, rows in sites.items()},
    list(map(encode, test)),
    collate_fn=DataCollatorForTokenClassification(tokenizer),
)
common.train(arguments, SETTINGS, model=make_model, dataset=data, metrics={"f1": macro_f1})
