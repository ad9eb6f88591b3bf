"""FedProto: parties share no weights, only the mean feature (prototype) of each class.

Tan et al., "FedProto: Federated Prototype Learning across Heterogeneous Clients", AAAI 2022.
Simplified: all parties have one architecture, and the regulariser pulls each sample's features, rather than
their class mean, towards the global prototype.

    python docs/examples/methods/fedproto.py
"""

from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

import hpc_fl

PULL = 1.0  # lambda
SETTINGS = {
    "name": "fedproto",
    "rounds": 15,
    "data": "digits",
    "training": {"personal": ["*"], "epochs": 2, "optimizer": {"lr": 0.3}},
    "evaluate": {"holdout": 0.25},
}


def network() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


def local(model: Any, batches: hpc_fl.Batches, context: hpc_fl.LocalContext) -> Any:
    body, head = model[:-1], model[-1]
    optimizer = context.optimizer(model.parameters())
    for x, y in batches:
        features = body(x)
        # A sample whose class has no prototype yet is its own target.
        targets = [context.received.get(int(label), features[i].detach()) for i, label in enumerate(y)]
        loss = cross_entropy(head(features), y) + PULL * mse_loss(features, torch.stack(targets))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

    x, y = map(torch.cat, zip(*batches, strict=True))
    for label in y.unique().tolist():
        features = body(x[y == label]).detach()
        context.send[label] = {"sum": features.sum(0), "count": len(features)}
    return loss


def server(_model: nn.Module, messages: dict[int, Any], context: hpc_fl.ServerContext) -> None:
    for label in set().union(*messages.values()):
        reports = [message[label] for message in messages.values() if label in message]
        count = sum(report["count"] for report in reports)
        context.send[label] = sum(report["sum"] for report in reports) / count


def evaluate(model: Any, batches: hpc_fl.EvaluationBatches, context: hpc_fl.EvaluationContext) -> Any:
    """Predict the class of the nearest prototype."""
    x, y = map(torch.cat, zip(*batches, strict=True))
    features = model[:-1](x)
    logits = torch.full((len(y), 10), -1e4, device=context.device)  # A class without a prototype is far away.
    for label, prototype in context.received.items():
        logits[:, label] = -(features - prototype).norm(dim=1)
    return {"loss": cross_entropy(logits, y), "accuracy": (logits.argmax(1) == y).float().mean()}


if __name__ == "__main__":
    config = hpc_fl.make_config(SETTINGS)
    result = hpc_fl.train(config, model=network, local=local, server=server, evaluate=evaluate)
    if result.rank == 0:
        print(f"accuracy of the parties' own models: {result.accuracy:.3f}")
