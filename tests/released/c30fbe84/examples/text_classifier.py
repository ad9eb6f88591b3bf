"""Fine-tune a Hugging Face text classifier across parties, fully or with LoRA.

`mpirun -n 2 python docs/examples/text_classifier.py [--lora] [--model NAME] [--csv FILE]`, after
`pip install transformers datasets peft`. docs/train/pretrained.md has more recipes.
"""

import argparse
import random

import torch
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForSequenceClassification, AutoTokenizer, DataCollatorWithPadding

import hpc_fl

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2", help="A Hub name or folder.")
parser.add_argument("--csv", help="A file with the columns text and label (default: generated tickets).")
parser.add_argument("--lora", action="store_true", help="Train and send only low-rank adapters and the head.")
parser.add_argument("--samples", type=int, default=600, help="The number of generated tickets.")
parser.add_argument("--rounds", type=int, default=4)
parser.add_argument("--run-dir", help="The run folder. A run that it holds already is resumed.")
args = parser.parse_args()

TOPICS = {
    "billing": ["I was charged twice", "the invoice is wrong", "my refund is missing", "the price went up"],
    "delivery": ["the parcel is late", "the courier never came", "it went next door", "the box is damaged"],
    "account": ["I forgot my password", "I cannot log in", "my profile is locked", "change my user name"],
}
OPENINGS = ["", "Hello,", "This is my second message:", "Since last week", "Sorry to bother you, but"]
ENDINGS = ["", "Thanks.", "Please help.", "What can I do about it?", "I need an answer today."]


def tickets(count: int) -> Dataset:
    """Generate support tickets of different lengths, the same on every rank."""
    rng = random.Random(0)
    topics = rng.choices(list(TOPICS), weights=[6, 3, 1], k=count)
    texts = [f"{rng.choice(OPENINGS)} {rng.choice(TOPICS[topic])}. {rng.choice(ENDINGS)}" for topic in topics]
    return Dataset.from_dict({"text": texts, "label": topics})


tokenizer = AutoTokenizer.from_pretrained(args.model)
texts = (Dataset.from_csv(args.csv) if args.csv else tickets(args.samples)).class_encode_column("label")
names = texts.features["label"].names
tokens = texts.map(
    lambda rows: tokenizer(rows["text"], truncation=True, max_length=128),
    batched=True,
    remove_columns=[column for column in texts.column_names if column != "label"],
)
split = tokens.train_test_split(test_size=0.2, seed=0)
data = hpc_fl.from_torch(split["train"], split["test"], collate_fn=DataCollatorWithPadding(tokenizer))


def make_model() -> torch.nn.Module:
    """Load the pretrained encoder with a new classification head."""
    model = AutoModelForSequenceClassification.from_pretrained(args.model, id2label=dict(enumerate(names)))
    adapters = LoraConfig(task_type="SEQ_CLS", r=8, lora_alpha=16, target_modules="all-linear")
    return get_peft_model(model, adapters) if args.lora else model


def macro_f1(logits: torch.Tensor, labels: torch.Tensor) -> float:
    """Return the mean F1 score of the classes, given the logits and labels of the whole test set."""
    predicted, actual = (torch.nn.functional.one_hot(one, len(names)) for one in (logits.argmax(-1), labels))
    return float((2 * (predicted * actual).sum(0) / (predicted + actual).sum(0).clamp(min=1)).mean())


config = hpc_fl.make_config(
    {
        "name": "tickets",
        "rounds": args.rounds,
        "parties": 4,
        "partition": {"name": "dirichlet", "alpha": 1.0},
        "training": {
            "epochs": 1,
            "batch_size": 16,
            "optimizer": {"name": "AdamW", "lr": 2e-3 if args.lora else 1e-4},
        },
        "evaluate": {"monitor": "macro_f1", "mode": "max", "parties": False},
        "checkpoint": {"every": 1},
    }
)
result = hpc_fl.train(
    config,
    model=make_model,
    dataset=data,
    metrics={"macro_f1": macro_f1},
    run_dir=args.run_dir,
    resume=args.run_dir is not None,
)
print(f"accuracy {result.accuracy:.3f}, macro F1 {result.metrics['macro_f1']:.3f}")
