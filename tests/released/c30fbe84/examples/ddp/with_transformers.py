"""Compressed gradients in the Hugging Face Trainer, on a small BERT and synthetic text.

torchrun --nproc-per-node 2 docs/examples/ddp/with_transformers.py OUTPUT [OUTPUT/checkpoint-10]
"""

import sys

import torch
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments

from hpc_fl.integrations.transformers import compress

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
trainer = Trainer(model, arguments, train_dataset=samples)
compression = compress(trainer)
trainer.train(resume_from_checkpoint=checkpoint[0] if checkpoint else None)
print(f"sent {compression.bytes_sent} of {compression.dense_bytes} bytes")
