"""The checks of islands_job.py that run the manual's lines for Lightning and Hugging Face Trainer."""

import re
import sys

import lightning
import torch
import transformers
from jobs import ROOT
from laws.diloco_laws import SerialDiLoCo
from laws.island_cases import HALVES, RANKS, make, whole
from torch import distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh


def run_snippet(heading, **names):
    """Run the code block under a heading of the manual, with an outer step after every second step."""
    page = (ROOT / "docs" / "scripts" / "diloco.md").read_text()
    code = re.search(rf"### {heading}\n.*?```python\n(.*?)```", page, re.DOTALL)[1]
    names["mesh"] = DeviceMesh("cpu", HALVES, mesh_dim_names=("across", "inside"))
    exec(code.replace("every=30", "every=2"), names)
    return names["trainer"]


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.batches = make(), []

    def training_step(self, x):
        self.batches.append(x)
        return self.net(x).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class TrainerRegression(nn.Module):
    def __init__(self):
        super().__init__()
        self.net, self.batches = make(), []

    def forward(self, x):
        self.batches.append(x)
        return {"loss": self.net(x).square().mean()}


def assert_trained_like_serial(module):
    """Repeat on serial islands the batches that a trainer gave to `module`, two for each step."""
    batches = torch.empty(RANKS * 10, 2, 6)
    dist.all_gather_single(batches, torch.stack(module.batches))
    references = [make() for _ in HALVES]
    serial = SerialDiLoCo(references, every=2)
    for of_step in batches.view(2, 3, 10, 2, 6).split(2, dim=2):
        for reference, x in zip(references, of_step, strict=True):
            reference(x).square().mean().backward()
            torch.optim.SGD(reference.parameters(), 0.1).step()
            reference.zero_grad()
        serial.step()
    serial.finish()
    torch.testing.assert_close(whole(module), whole(references[0]))


def lightning_snippet():
    module, loader = Regression(), torch.utils.data.DataLoader(torch.randn(120, 6), batch_size=2)
    quiet = dict.fromkeys(
        ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False
    )
    options = {"accelerator": "cpu", "devices": RANKS, "max_epochs": 1, "accumulate_grad_batches": 2}
    run_snippet("Lightning", module=module, loader=loader, options=options | quiet)
    assert_trained_like_serial(module)


def trainer_snippet():
    model, dataset = TrainerRegression(), [{"x": x} for x in torch.randn(120, 6)]
    arguments = transformers.TrainingArguments(
        sys.argv[1], use_cpu=True, ddp_backend="gloo", num_train_epochs=1, per_device_train_batch_size=2,
        gradient_accumulation_steps=2, optim="sgd", learning_rate=0.1, lr_scheduler_type="constant",
        max_grad_norm=0, save_strategy="no", disable_tqdm=True, average_tokens_across_devices=False,
    )  # fmt: skip
    run_snippet("Hugging Face Trainer", model=model, arguments=arguments, dataset=dataset)
    assert_trained_like_serial(model)
