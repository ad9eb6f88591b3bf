"""A hand-written federated loop, which is the least work of ``train``, a resume and ``plan``.

Gossip between two parties averages their models, as FedAvg does, so one loop serves for both.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import torch
from safetensors.torch import load_model, save_model
from torch import Tensor, nn
from torch.utils.data import default_collate

from benchmarks.commands.tasks import BATCH, LR, STEPS, TASKS, Sample, import_libraries, model, samples_of

__all__ = ["import_libraries", "plan", "resume", "train"]

_FILE: Final = "loop.safetensors"


def train(task: str) -> None:
    """Score the initial model, train and score it in each round, and save it."""
    module = model(task)
    parties, test = samples_of(task)
    _score(module, test)
    for _ in range(TASKS[task].rounds):
        _train_round(module, list(parties.values()))
        _score(module, test)
    _save(module)


def resume(task: str) -> None:
    """Load the saved model, train and score it for one round, and save it."""
    module = model(task)
    load_model(module, _FILE)
    parties, test = samples_of(task)
    _train_round(module, list(parties.values()))
    _score(module, test)
    _save(module)


def plan(task: str) -> None:
    """Build the model, and take the gradient of one batch, whose memory a plan has to know."""
    parties, _ = samples_of(task)
    _loss(model(task).train(), next(iter(parties.values()))[:BATCH]).backward()  # type: ignore[no-untyped-call]


def _loss(module: nn.Module, samples: Sequence[Sample]) -> Tensor:
    loss: Tensor = module(**default_collate(list(samples)))["loss"]
    return loss


def _train_round(module: nn.Module, parties: Sequence[Sequence[Sample]]) -> None:
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    start = [parameter.detach().clone() for parameter in trained]
    mean = [torch.zeros_like(parameter) for parameter in trained]
    module.train()
    for samples in parties:
        _load(trained, start)
        optimizer = torch.optim.AdamW(trained, lr=LR, fused=True)
        for _ in range(STEPS):
            batch = [samples[index] for index in torch.randint(len(samples), (BATCH,)).tolist()]
            _loss(module, batch).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            optimizer.zero_grad()
        for total, parameter in zip(mean, trained, strict=True):
            total.add_(parameter.detach(), alpha=1 / len(parties))
    _load(trained, mean)


def _load(parameters: Sequence[Tensor], values: Sequence[Tensor]) -> None:
    for parameter, value in zip(parameters, values, strict=True):
        parameter.detach().copy_(value)


@torch.no_grad()
def _score(module: nn.Module, test: Sequence[Sample]) -> None:
    module.eval()
    for first in range(0, len(test), BATCH):
        _loss(module, test[first : first + BATCH])


def _save(module: nn.Module) -> None:
    save_model(module, f"{_FILE}.new")
    with Path(f"{_FILE}.new").open("rb") as file:
        os.fsync(file.fileno())
    Path(f"{_FILE}.new").replace(_FILE)
