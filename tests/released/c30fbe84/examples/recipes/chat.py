"""Fine-tune a chat model with QLoRA and TRL on DATA/SITE.jsonl, and score it on DATA/test.jsonl.

    pip install transformers peft trl bitsandbytes
    hpc-fl train docs/examples/recipes/chat.yaml -n 2 data.args.path=samples/chats
    mpirun -n 2 python docs/examples/recipes/chat.py samples/chats
    mpirun -n 2 python docs/examples/recipes/chat.py samples/preferences --dpo

The rows have any form that the trainer takes, such as prompt and completion, or prompt, chosen and rejected.
"""

import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any

import common
import datasets
import torch
from peft import LoraConfig, get_peft_model
from torch.nn import Module
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig, PrinterCallback, Trainer
from transformers.utils.logging import disable_progress_bar
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

import hpc_fl

datasets.disable_progress_bars()
disable_progress_bar()
load_tokenizer = cache(AutoTokenizer.from_pretrained)


def make_data(path: str, dpo: bool) -> hpc_fl.LocalData:
    sites, test = common.read_sites(path)
    if dpo and not all("chosen" in row and "rejected" in row for row in chain(test, *sites.values())):
        raise hpc_fl.HpcFlError(f"{path}: DPO needs chosen and rejected in every row")
    return hpc_fl.from_torch(sites, test, collate_fn=list)  # The trainer tokenises and pads the rows.


def load_base(pretrained: str) -> Module:
    four_bits = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    return AutoModelForCausalLM.from_pretrained(pretrained, quantization_config=four_bits)


def make_model(pretrained: str) -> Module:
    """Load the frozen base, and add the adapter. Only the adapter is trained and sent."""
    adapter = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
    return get_peft_model(load_base(pretrained), adapter)


@contextmanager
def open_trainer(
    model: Module, batches: list[list[dict]], device: torch.device, run_config: hpc_fl.Config, **options: Any
) -> Iterator[Trainer]:
    """Yield a trainer of the rows in `batches`. `options` are added to its configuration."""
    pretrained = run_config.model.args["pretrained"]
    rows = datasets.Dataset.from_list(list(chain.from_iterable(batches)))
    inputs = {"train_dataset": rows, "eval_dataset": rows, "processing_class": load_tokenizer(pretrained)}
    with tempfile.TemporaryDirectory() as scratch:
        options |= {
            "per_device_train_batch_size": len(batches[0]),
            "per_device_eval_batch_size": len(batches[0]),
            "use_cpu": device.type == "cpu",
            # The run writes the checkpoints and reports the progress.
            "output_dir": scratch,
            "save_strategy": "no",
            "report_to": [],
            "disable_tqdm": True,
        }
        if run_config.data.args["dpo"]:
            # Without ref_model, the reference would be each round's own starting point.
            trainer = DPOTrainer(model, ref_model=load_base(pretrained), args=DPOConfig(**options), **inputs)
        else:
            trainer = SFTTrainer(model, args=SFTConfig(**options), **inputs)
        trainer.remove_callback(PrinterCallback)
        yield trainer


def local(model: Module, batches: Iterable, context: hpc_fl.LocalContext, run_config: hpc_fl.Config) -> float:
    """Train one site for one round. `batches` already covers `training.epochs` or `training.steps`."""
    site_count = len(list(Path(run_config.data.args["path"]).glob("*.jsonl"))) - 1  # One file is test.jsonl.
    seed = context.round * site_count + context.party  # Dropout would otherwise repeat in each round.
    options = {"num_train_epochs": 1, "learning_rate": context.learning_rate, "seed": seed}
    with open_trainer(model, list(batches), context.device, run_config, **options) as trainer:
        return trainer.train().training_loss


def evaluate(
    model: Module, batches: Iterable, context: hpc_fl.EvaluationContext, run_config: hpc_fl.Config
) -> dict[str, float]:
    """Return the trainer's own loss on the test rows."""
    with open_trainer(model, list(batches), context.device, run_config) as trainer:
        return {"loss": trainer.evaluate()["eval_loss"]}


if __name__ == "__main__":
    parser = common.make_parser(__doc__)
    parser.add_argument("--dpo", action="store_true", help="train with DPOTrainer instead of SFTTrainer")
    arguments = parser.parse_args()
    common.train(__file__, arguments, ["data.args.dpo=true"] if arguments.dpo else [])
