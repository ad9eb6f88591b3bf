"""Fine-tune a text classifier on a CSV file with the columns text, label and site.

pip install transformers datasets
hpc-fl train docs/examples/recipes/text_classes.yaml -n 2 data.args.path=samples/tickets.csv
mpirun -n 2 python docs/examples/recipes/text_classes.py samples/tickets.csv
"""

from pathlib import Path

import common
import torch
from datasets import Dataset, DatasetDict, Features, Value
from sklearn.metrics import f1_score
from transformers import AutoModelForSequenceClassification, AutoTokenizer, DataCollatorWithPadding

import hpc_fl


def read_split(path: str) -> DatasetDict:
    """Return the file's rows with numbered labels, as the parts train and test."""
    if not Path(path).is_file():
        raise hpc_fl.HpcFlError(f"{path} must be a CSV file with the columns text, label and site")
    # Every cell stays text, so that 01 and 1 are two sites, and NA and None are names.
    columns = Features({name: Value("string") for name in ("text", "label", "site")})
    rows = Dataset.from_csv(path, features=columns, usecols=list(columns), keep_default_na=False)
    if "" in rows["label"] or "" in rows["site"]:
        raise hpc_fl.HpcFlError(f"{path}: a row lacks its label or its site. Fill them in, or remove it.")
    return rows.class_encode_column("label").train_test_split(test_size=0.2, seed=0)


def make_data(path: str, run_config: hpc_fl.Config) -> hpc_fl.Dataset:
    tokenizer = AutoTokenizer.from_pretrained(run_config.model.args["pretrained"])
    split = read_split(path).map(
        lambda batch: tokenizer(batch["text"], truncation=True), batched=True, remove_columns="text"
    )
    collator = DataCollatorWithPadding(tokenizer)
    return hpc_fl.from_torch(split["train"], split["test"], groups="site", collate_fn=collator)


def make_model(pretrained: str, lora_rank: int, run_config: hpc_fl.Config) -> torch.nn.Module:
    labels = read_split(run_config.data.args["path"])["train"].features["label"].names
    model = AutoModelForSequenceClassification.from_pretrained(pretrained, id2label=dict(enumerate(labels)))
    if not lora_rank:
        return model
    from peft import LoraConfig, get_peft_model

    lora = LoraConfig(task_type="SEQ_CLS", r=lora_rank, lora_alpha=2 * lora_rank, target_modules="all-linear")
    return get_peft_model(model, lora)


def macro_f1(logits: torch.Tensor, labels: torch.Tensor) -> float:
    return f1_score(labels, logits.argmax(-1), average="macro")


if __name__ == "__main__":
    arguments = common.make_parser(__doc__).parse_args()
    sites = read_split(str(arguments.data))["train"].unique("site")
    # A run finds this division itself, unless it has differential privacy or only one site.
    common.train(__file__, arguments, ["partition=natural", f"parties={len(sites)}"])
