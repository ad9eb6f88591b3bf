"""Fine-tune a chat model with QLoRA and TRL on DATA/SITE.jsonl, and score it on DATA/test.jsonl.

    pip install transformers peft trl bitsandbytes
    mpirun -n 2 python docs/examples/recipes/chat.py samples/chats
    mpirun -n 2 python docs/examples/recipes/chat.py samples/preferences --dpo

The rows have any form that the trainer takes, such as prompt and completion, or prompt, chosen and rejected.
"""

import tempfile
from collections.abc import Iterable
from itertools import chain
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

SETTINGS = {
    "name": "chat",
    "rounds": 5,
    "exchange": {"codec": "fourbit"},
    "training": {
        "epochs": 1,
        "batch_size": 8,
        "batches": "loader",
        "optimizer": {"name": "AdamW", "lr": 1e-3},
    },
    "checkpoint": {"every": 1},
}

parser = common.make_parser(__doc__, "HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--dpo", action="store_true", help="train with DPOTrainer instead of SFTTrainer")
arguments = parser.parse_args()
tokenizer = AutoTokenizer.from_pretrained(arguments.model)
datasets.disable_progress_bars()
disable_progress_bar()


def load_base() -> Module:
    four_bits = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    return AutoModelForCausalLM.from_pretrained(arguments.model, quantization_config=four_bits)


def make_model() -> Module:
    """Load the frozen base, and add the adapter. Only the adapter is trained and sent."""
    adapter = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
    return get_peft_model(load_base(), adapter)


def make_trainer(model: Module, batches: list[list[dict]], device: torch.device, **options: Any) -> Trainer:
    """Return a trainer of the rows in `batches`. `options` are added to its configuration."""
    rows = datasets.Dataset.from_list(list(chain.from_iterable(batches)))
    inputs = {"train_dataset": rows, "eval_dataset": rows, "processing_class": tokenizer}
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
    if arguments.dpo:
        # Without ref_model, the reference would be each round's own starting point.
        trainer = DPOTrainer(model, ref_model=load_base(), args=DPOConfig(**options), **inputs)
    else:
        trainer = SFTTrainer(model, args=SFTConfig(**options), **inputs)
    trainer.remove_callback(PrinterCallback)
    return trainer


def local(model: Module, batches: Iterable, context: hpc_fl.LocalContext) -> float:
    """Train one site for one round. `batches` already covers `training.epochs` or `training.steps`."""
    seed = context.round * len(sites) + context.party  # Dropout would otherwise repeat in each round.
    options = {"num_train_epochs": 1, "learning_rate": context.learning_rate, "seed": seed}
    return make_trainer(model, list(batches), context.device, **options).train().training_loss


def evaluate(model: Module, batches: Iterable, context: hpc_fl.EvaluationContext) -> dict[str, float]:
    """Return the trainer's own loss on the test rows."""
    return {"loss": make_trainer(model, list(batches), context.device).evaluate()["eval_loss"]}


sites, test = common.read_sites(arguments.data)
data = hpc_fl.from_torch(sites, test, collate_fn=list)  # The trainer tokenises and pads the rows.
with tempfile.TemporaryDirectory() as scratch:
    common.train(arguments, SETTINGS, model=make_model, dataset=data, local=local, evaluate=evaluate)
