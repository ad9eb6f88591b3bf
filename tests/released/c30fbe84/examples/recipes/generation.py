"""Fine-tune an encoder-decoder on DATA/SITE.jsonl and DATA/test.jsonl, whose rows hold source and target.

pip install transformers
hpc-fl train docs/examples/recipes/generation.yaml -n 2 data.args.path=samples/records
mpirun -n 2 python docs/examples/recipes/generation.py samples/records
"""

from collections.abc import Iterable
from functools import cache

import common
import torch
from transformers import AutoModelForSeq2SeqLM, AutoTokenizer, DataCollatorForSeq2Seq

import hpc_fl

IGNORED = -100  # The collator pads the labels with this, and the loss skips it.
load_tokenizer = cache(AutoTokenizer.from_pretrained)


def make_data(path: str, run_config: hpc_fl.Config) -> hpc_fl.LocalData:
    tokenizer = load_tokenizer(run_config.model.args["pretrained"])

    def encode(row: dict) -> dict[str, list[int]]:
        return dict(tokenizer(row["source"], text_target=row["target"], truncation=True))

    sites, test = common.read_sites(path)
    return hpc_fl.from_torch(
        {site: list(map(encode, rows)) for site, rows in sites.items()},
        list(map(encode, test)),
        collate_fn=DataCollatorForSeq2Seq(tokenizer),
    )


def make_model(pretrained: str) -> torch.nn.Module:
    return AutoModelForSeq2SeqLM.from_pretrained(pretrained)


def evaluate(
    model: torch.nn.Module, batches: Iterable, _: hpc_fl.EvaluationContext, run_config: hpc_fl.Config
) -> dict[str, float]:
    """Return the loss of a token, and the share of the generated texts that equal their targets."""
    tokenizer = load_tokenizer(run_config.model.args["pretrained"])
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


if __name__ == "__main__":
    common.train(__file__, common.make_parser(__doc__).parse_args())
