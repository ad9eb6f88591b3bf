"""Federated instruction tuning with LoRA, from one JSON Lines file for each site.

    pip install transformers peft accelerate
    python docs/examples/language_sites.py sites    # sample files: a prompt and a completion in each line
    mpirun -n 2 python docs/examples/language.py sites/*.jsonl [--trainer] [--set rounds=20]
    sbatch slurm/train.sbatch docs/examples/language.py sites/*.jsonl

The run ends with an adapter in its folder, which `PeftModel.from_pretrained` loads.
"""

import argparse
import json
import tempfile
from functools import partial
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForSeq2Seq,
    PrinterCallback,
    Trainer,
    TrainingArguments,
)

import hpc_fl
from hpc_fl.training.executors.function import Batches

SETTINGS = {
    "name": "language",
    "rounds": 10,
    "training": {
        "steps": 20,
        "batch_size": 4,
        "batches": "loader",
        "optimizer": {"name": "AdamW", "lr": 1e-3},
    },
}
MAX_TOKENS = 512
HELD_OUT = 8  # The first lines of each file are its site's test set. Keep more if your rounds are longer.

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("files", nargs="+", type=Path, help="one JSON Lines file for each site")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a Hub name or a folder")
parser.add_argument("--trainer", action="store_true", help="train with transformers' Trainer")
parser.add_argument("--set", nargs="+", action="extend", default=[], metavar="KEY=VALUE", help="settings")
parser.add_argument("--run-dir", type=Path, help="the folder of the run")
parser.add_argument("--resume", action="store_true", help="continue from the newest checkpoint")
arguments = parser.parse_args()
tokenizer = AutoTokenizer.from_pretrained(arguments.model)
tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token


def encode(line: str) -> dict[str, list[int]]:
    """Tokenise one line of a file. Change this for other fields, or for whole conversations."""
    sample = json.loads(line)
    question = [{"role": "user", "content": sample["prompt"]}]
    prompt = tokenizer.apply_chat_template(question, add_generation_prompt=True, return_dict=True)[
        "input_ids"
    ]
    answer = tokenizer(sample["completion"] + tokenizer.eos_token, add_special_tokens=False)["input_ids"]
    # The loss ignores the label -100, so only the answer counts.
    return {
        "input_ids": (prompt + answer)[:MAX_TOKENS],
        "labels": ([-100] * len(prompt) + answer)[:MAX_TOKENS],
    }


def read(file: Path, lines: slice) -> list[dict[str, list[int]]]:
    """Return some samples of a site. Only the rank that hosts the site calls this."""
    return [encode(line) for line in [one for one in file.read_text().split("\n") if one.strip()][lines]]


def make_model() -> torch.nn.Module:
    """Load the frozen base, and add the adapter. Only the adapter is trained, sent and checkpointed."""
    dtype = torch.bfloat16 if torch.cuda.is_available() else torch.float32
    base = AutoModelForCausalLM.from_pretrained(arguments.model, dtype=dtype, use_cache=False)
    return get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", r=8, target_modules="all-linear"))


def train_with_trainer(model: torch.nn.Module, batches: Batches, context: hpc_fl.LocalContext) -> float:
    """Train one site for one round, in place of the built-in loop."""

    class SiteTrainer(Trainer):
        def get_train_dataloader(self) -> Batches:
            return batches  # the site's batches of this round

    with tempfile.TemporaryDirectory() as folder:
        options = TrainingArguments(
            folder,
            max_steps=len(batches),
            learning_rate=context.learning_rate,
            lr_scheduler_type="constant",  # training.schedule changes the rate from round to round.
            seed=context.round * len(sites) + context.party,  # Dropout would otherwise repeat in each round.
            use_cpu=context.device.type == "cpu",
            save_strategy="no",
            report_to=[],
            disable_tqdm=True,
        )
        trainer = SiteTrainer(model, options)
        trainer.remove_callback(PrinterCallback)
        return trainer.train().training_loss


sites = {file.stem: file for file in arguments.files}
if len(sites) < len(arguments.files):
    parser.error("each site is named after its file, so the files need different names")
data = hpc_fl.from_torch(
    {name: partial(read, file, slice(HELD_OUT, None)) for name, file in sites.items()},
    {name: partial(read, file, slice(HELD_OUT)) for name, file in sites.items()},
    collate_fn=DataCollatorForSeq2Seq(tokenizer),  # It pads the labels with -100.
)
result = hpc_fl.train(
    hpc_fl.make_config(SETTINGS, arguments.set),
    model=make_model,
    dataset=data,
    local=train_with_trainer if arguments.trainer else None,
    run_dir=arguments.run_dir,
    resume=arguments.resume,
)
if result.rank == 0:
    result.model.save_pretrained(result.run_dir / "adapter")
    print(f"held-out loss {result.initial_scores.loss:.4f} -> {result.loss:.4f}")
    print(f"the adapter is in {result.run_dir / 'adapter'}")
