"""FedMD: parties with different architectures learn from the mean of their logits on public samples.

Li and Wang, "FedMD: Heterogenous Federated Learning via Model Distillation", 2019, Algorithm 1.
Simplified: nobody pretrains on the public labels, and the first round is the training on private samples.

    python docs/examples/methods/fedmd.py
"""

from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy, l1_loss

import hpc_fl
from hpc_fl.data import digits
from hpc_fl.models import mlp

HIDDEN_LAYERS = ((32,), (64,), (64, 32))  # The parties take these in turn.
# The parties are scored on their own samples, so the shared test images are free to be the public set.
PUBLIC = torch.as_tensor(digits().test.rows(np.arange(256))[0])
PUBLIC_BATCH = 64
SETTINGS = {
    "name": "fedmd",
    "rounds": 15,
    "data": "digits",
    "training": {"personal": ["*"], "epochs": 2, "optimizer": {"lr": 0.3}},
    "evaluate": {"holdout": 0.25},
}


def network() -> nn.Module:
    """Return every architecture. Each party has its own copy of the list, and uses one entry."""
    return nn.ModuleList(mlp((1, 8, 8), 10, hidden=hidden) for hidden in HIDDEN_LAYERS)


def local(models: Any, batches: hpc_fl.Batches, context: hpc_fl.LocalContext) -> Any:
    model = models[context.party % len(models)]
    optimizer = context.optimizer(model.parameters())
    public = PUBLIC.to(context.device)
    if "consensus" in context.received:  # The paper's digest step.
        targets = context.received["consensus"].split(PUBLIC_BATCH)
        for x, logits in zip(public.split(PUBLIC_BATCH), targets, strict=True):
            optimizer.zero_grad()
            l1_loss(model(x), logits).backward()
            optimizer.step()
    for x, y in batches:  # Its revisit step.
        loss = cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    context.send["logits"] = model(public)
    return loss


def server(_models: nn.Module, messages: dict[int, Any], context: hpc_fl.ServerContext) -> None:
    context.send["consensus"] = torch.stack([message["logits"] for message in messages.values()]).mean(0)


def evaluate(models: Any, batches: hpc_fl.EvaluationBatches, context: hpc_fl.EvaluationContext) -> Any:
    assert context.party is not None  # There is no global model to score.
    x, y = map(torch.cat, zip(*batches, strict=True))
    logits = models[context.party % len(models)](x)
    return {"loss": cross_entropy(logits, y), "accuracy": (logits.argmax(1) == y).float().mean()}


if __name__ == "__main__":
    config = hpc_fl.make_config(SETTINGS)
    result = hpc_fl.train(config, model=network, local=local, server=server, evaluate=evaluate)
    if result.rank == 0:
        print(f"accuracy of the parties' own models: {result.accuracy:.3f}")
