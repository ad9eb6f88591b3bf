"""Fine-tune an encoder-decoder on DATA/SITE.jsonl and DATA/test.jsonl, whose rows hold source and target.

pip install transformers
mpirun -n 2 python docs/examples/recipes/generation.py samples/records
"""

from collections.abc import Iterable

import common
import torch
from transformers import AutoModelForSeq2SeqLM, AutoTokenizer, DataCollatorForSeq2Seq

import hpc_fl

SETTINGS = {
    "name": "generation",
    "rounds": 5,
    "exchange": {"codec": "fourbit"},
    "training": {
        "epochs": 1,
        "batch_size": 8,
        "batches": "loader",
        "optimizer": {"name": "AdamW", "lr": 1e-3},
    },
    "evaluate": {"monitor": "exact_match", "mode": "max"},
    "checkpoint": {"every": 1},
}
IGNORED = -100  # The collator pads the labels with this, and the loss skips it.

arguments = common.make_parser(__doc__, "google/flan-t5-small").parse_args()
tokenizer = AutoTokenizer.from_pretrained(arguments.model)


def encode(row: dict) -> dict[str, list[int]]:
    return dict(tokenizer(row["source"], text_target=row["target"], truncation=True))


def make_model() -> torch.nn.Module:
    return AutoModelForSeq2SeqLM.from_pretrained(arguments.model)


def evaluate(model: torch.nn.Module, batches: Iterable, _: hpc_fl.EvaluationContext) -> dict[str, float]:
    """Return the loss of a token, and the share of the generated texts that equal their targets."""
    loss_sum = 0.0
    token_count = 0
    matches = []
    for batch in batches:
        is_target = batch["labels"] != IGNORED
        loss_sum += float(model(**batch).loss * is_target.sum())
        token_count += int(is_target.sum())
        generated = model.generate(
            batch["input_ids"], attention_mask=batch["attention_mask"], max_new_tokens=is_target.shape[1]
        )
        answers = tokenizer.batch_decode(generated, skip_special_tokens=True)
        labels = batch["labels"].where(is_target, tokenizer.pad_token_id)
        targets = tokenizer.batch_decode(labels, skip_special_tokens=True)
        matches += [answer == target for answer, target in zip(answers, targets, strict=True)]
    return {"loss": loss_sum / token_count, "exact_match": sum(matches) / len(matches)}


sites, test = common.read_sites(arguments.data)
data = hpc_fl.from_torch(
    {site: list(map(encode, rows)) for site, rows in sites.items()},
    list(map(encode, test)),
    collate_fn=DataCollatorForSeq2Seq(tokenizer),
)
common.train(arguments, SETTINGS, model=make_model, dataset=data, evaluate=evaluate)
