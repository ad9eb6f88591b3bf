"""IFCA: a party trains the model that fits it best, and each model becomes the mean over its parties.

Ghosh et al., "An Efficient Framework for Clustered Federated Learning", NeurIPS 2020, Algorithm 1 with model
averaging. The clusters differ by a rotation, as in the paper: parties with odd ids see digits upside down.
Simplified: there are no restarts, though a bad initialisation can put all parties into one cluster.

    python docs/examples/methods/ifca.py
"""

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import hpc_fl
from hpc_fl.models import mlp

CLUSTERS = 2
SETTINGS = {
    "name": "ifca",
    "rounds": 10,
    "data": "digits",
    "partition": "shuffle",
    "strategy": {"name": "fedavg", "weighting": "equal"},
    "training": {"epochs": 2, "optimizer": {"lr": 0.3}},
    "evaluate": {"holdout": 0.25},
}


def network() -> nn.Module:
    return nn.ModuleList(mlp((1, 8, 8), 10) for _ in range(CLUSTERS))


def seen_by(party: int | None, images: Tensor) -> Tensor:
    return images.rot90(2, dims=(2, 3)) if party is not None and party % 2 else images


def local(models: Any, batches: hpc_fl.Batches, context: hpc_fl.LocalContext) -> Any:
    x, y = map(torch.cat, zip(*batches, strict=True))
    with torch.no_grad():
        losses = torch.stack([cross_entropy(model(seen_by(context.party, x)), y) for model in models])
    cluster = int(losses.argmin())
    context.state["cluster"] = context.send["cluster"] = cluster

    optimizer = context.optimizer(models[cluster].parameters())
    for x, y in batches:
        loss = cross_entropy(models[cluster](seen_by(context.party, x)), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return loss


@torch.no_grad()
def server(models: Any, messages: dict[int, Any], context: hpc_fl.ServerContext) -> dict[str, int]:
    choices = [message["cluster"] for message in messages.values()]
    for cluster in set(choices):
        # The mean is over all parties, and those of other clusters have added zero updates to it.
        factor = len(choices) / choices.count(cluster)
        for name, mean in models[cluster].named_parameters(prefix=str(cluster)):
            mean.copy_(context.previous[name].lerp(mean, factor))
    return {f"cluster_{cluster}": choices.count(cluster) for cluster in range(CLUSTERS)}


def evaluate(models: Any, batches: hpc_fl.EvaluationBatches, context: hpc_fl.EvaluationContext) -> Any:
    x, y = map(torch.cat, zip(*batches, strict=True))
    logits = models[context.state.get("cluster", 0)](seen_by(context.party, x))
    return {"loss": cross_entropy(logits, y), "accuracy": (logits.argmax(1) == y).float().mean()}


if __name__ == "__main__":
    config = hpc_fl.make_config(SETTINGS)
    result = hpc_fl.train(config, model=network, local=local, server=server, evaluate=evaluate)
    if result.rank == 0 and (scores := result.outcome.scores):
        print(f"accuracy of the parties' cluster models: {scores.own_accuracy:.3f}")
