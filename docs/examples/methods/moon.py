"""MOON: a party's representations are pulled towards the global model's, and away from its previous model's.

Li, He and Song, "Model-Contrastive Federated Learning", CVPR 2021, Algorithm 1.
Simplified: the encoder is one layer, and SGD has no momentum. The server is FedAvg, so it needs no function.

    python docs/examples/methods/moon.py
"""

from copy import deepcopy
from typing import Any

import torch
from torch import nn
from torch.nn.functional import cosine_similarity, cross_entropy

import hpc_fl

CONTRAST = 1.0  # mu
TEMPERATURE = 0.5  # tau
SETTINGS = {
    "name": "moon",
    "rounds": 25,
    "data": "digits",
    "training": {"epochs": 2, "optimizer": {"lr": 0.3}},
}


def network() -> nn.Module:
    encoder = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU())
    projection = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 32))
    return nn.Sequential(nn.Sequential(encoder, projection), nn.Linear(32, 10))


def local(model: Any, batches: hpc_fl.Batches, context: hpc_fl.LocalContext) -> Any:
    body, head = model
    global_body = deepcopy(body).requires_grad_(False)
    # In a party's first round both bodies are equal, so the contrastive loss has no gradient.
    previous_body = deepcopy(global_body)
    if "body" in context.state:
        previous_body.load_state_dict(context.state["body"])

    optimizer = context.optimizer(model.parameters())
    for x, y in batches:
        features = body(x)
        positive = cosine_similarity(features, global_body(x))
        negative = cosine_similarity(features, previous_body(x))
        similarities = torch.stack([positive, negative], dim=1) / TEMPERATURE  # (batch, 2)
        contrastive_loss = cross_entropy(similarities, torch.zeros_like(y))
        loss = cross_entropy(head(features), y) + CONTRAST * contrastive_loss
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    context.state["body"] = body.state_dict()
    return loss


if __name__ == "__main__":
    result = hpc_fl.train(hpc_fl.make_config(SETTINGS), model=network, local=local)
    if result.rank == 0:
        print(f"accuracy of the global model: {result.accuracy:.3f}")
