"""Compressed gradients in the Hugging Face Trainer, on a small BERT and synthetic text.

torchrun --nproc-per-node 2 docs/examples/ddp/with_transformers.py OUTPUT [OUTPUT/checkpoint-10]
"""

import sys
from pathlib import Path
from typing import Any

import torch
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments

import hpc_fl


class CompressedTrainer(Trainer):
    """A Trainer that compresses gradients, and keeps each rank's residuals in its checkpoints."""

    compression: hpc_fl.ddp.CompressionState | None = None
    saved: tuple[Path, ...] = ()

    def training_step(self, model: torch.nn.Module, *args: Any, **kwargs: Any) -> torch.Tensor:
        # This method gets the DDP module. Callbacks get only the bare model.
        if self.compression is None:
            self.compression = hpc_fl.ddp.compress(model, optimizer=self.optimizer)
            if self.saved:
                self.compression.load_state_dict(*(torch.load(file) for file in self.saved))
        return super().training_step(model, *args, **kwargs)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        super()._save_optimizer_and_scheduler(output_dir)
        Path(output_dir).mkdir(parents=True, exist_ok=True)
        torch.save(self.compression.state_dict(), f"{output_dir}/compression_{self.args.process_index}.pt")

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        if checkpoint is not None:  # A run that did not compress has no such files.
            self.saved = tuple(Path(checkpoint).glob("compression_*.pt"))


output, *checkpoint = sys.argv[1:]
torch.manual_seed(0)
samples = [{"input_ids": ids, "labels": ids[0] % 2} for ids in torch.randint(50, (320, 8))]
sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
model = BertForSequenceClassification(BertConfig(vocab_size=50, **sizes))
arguments = TrainingArguments(
    output,
    max_steps=20,
    save_steps=10,
    learning_rate=1e-3,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    use_cpu=not torch.cuda.is_available(),
    disable_tqdm=True,
)
trainer = CompressedTrainer(model, arguments, train_dataset=samples)
trainer.train(resume_from_checkpoint=checkpoint[0] if checkpoint else None)
print(f"sent {trainer.compression.bytes_sent} of {trainer.compression.dense_bytes} bytes")
