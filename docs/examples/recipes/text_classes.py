"""Fine-tune a text classifier on a CSV file with the columns text, label and site.

pip install transformers datasets
mpirun -n 2 python docs/examples/recipes/text_classes.py samples/tickets.csv
"""

import sys

import common
import torch
from datasets import Dataset, Features, Value
from sklearn.metrics import f1_score
from transformers import AutoModelForSequenceClassification, AutoTokenizer, DataCollatorWithPadding

import hpc_fl

SETTINGS = {
    "name": "text_classes",
    "rounds": 5,
    "partition": "natural",
    "exchange": {"codec": "fourbit"},
    "training": {"epochs": 1, "batch_size": 8, "optimizer": {"name": "AdamW", "lr": 1e-4}},
    "evaluate": {"monitor": "f1", "mode": "max"},
    "checkpoint": {"every": 1},
}

arguments = common.make_parser(__doc__, "distilbert/distilbert-base-uncased").parse_args()
tokenizer = AutoTokenizer.from_pretrained(arguments.model)
# Every cell stays text, so that 01 and 1 are two sites, and NA and None are names.
columns = Features({name: Value("string") for name in ("text", "label", "site")})
rows = Dataset.from_csv(str(arguments.data), features=columns, usecols=list(columns), keep_default_na=False)
if "" in rows["label"] or "" in rows["site"]:
    sys.exit(f"{arguments.data}: a row lacks its label or its site. Fill them in, or remove the row.")
rows = rows.class_encode_column("label")
rows = rows.map(lambda batch: tokenizer(batch["text"], truncation=True), batched=True, remove_columns="text")
split = rows.train_test_split(test_size=0.2, seed=0)


def make_model() -> torch.nn.Module:
    id2label = dict(enumerate(rows.features["label"].names))
    return AutoModelForSequenceClassification.from_pretrained(arguments.model, id2label=id2label)


def macro_f1(logits: torch.Tensor, labels: torch.Tensor) -> float:
    return f1_score(labels, logits.argmax(-1), average="macro")


collator = DataCollatorWithPadding(tokenizer)
data = hpc_fl.from_torch(split["train"], split["test"], groups="site", collate_fn=collator)
settings = SETTINGS | {"parties": len(split["train"].unique("site"))}
common.train(arguments, settings, model=make_model, dataset=data, metrics={"f1": macro_f1})
