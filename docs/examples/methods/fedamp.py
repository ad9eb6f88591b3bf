"""FedAMP: the server gives each party a mixture of all models, in which similar models weigh more.

Huang et al., "Personalized Cross-Silo Federated Learning on Non-IID Data", AAAI 2021, Algorithm 1, with the
attention function 1 - exp(-d / sigma) of the squared distance d.
Simplified: alpha is constant, and a few epochs of SGD solve the proximal problem.

    python docs/examples/methods/fedamp.py
"""

from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

import hpc_fl

STEP = 2.0  # alpha. With alpha / sigma <= 1 / (parties - 1), no share of a mixture is negative.
SCALE = 20.0  # sigma
PULL = 0.1  # lambda
SETTINGS = {
    "name": "fedamp",
    "rounds": 15,
    "data": "digits",
    "training": {"personal": ["*"], "epochs": 2, "optimizer": {"lr": 0.3}},
    "evaluate": {"holdout": 0.25},
}


def network() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


def local(model: nn.Module, batches: hpc_fl.Batches, context: hpc_fl.LocalContext) -> Any:
    # All models are equal at first, and so is every mixture of them.
    mixture = context.received.get("mixture", parameters_to_vector(model.parameters()).detach())
    optimizer = context.optimizer(model.parameters())
    for x, y in batches:
        distance = (parameters_to_vector(model.parameters()) - mixture).square().sum()
        loss = cross_entropy(model(x), y) + PULL / (2 * STEP) * distance
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    context.send["model"] = parameters_to_vector(model.parameters())
    return loss


def server(_model: nn.Module, messages: dict[int, Any], context: hpc_fl.ServerContext) -> None:
    # The state also has the last models of the parties outside this round's cohort.
    for party, message in messages.items():
        context.state[party] = message["model"]
    models = torch.stack(list(context.state.values()))  # (parties, parameters)
    shares = STEP / SCALE * torch.exp(-torch.cdist(models, models).square() / SCALE)
    shares.fill_diagonal_(0)
    shares += torch.diag(1 - shares.sum(1))
    for party, mixture in zip(context.state, shares @ models, strict=True):
        context.send_to[party]["mixture"] = mixture


if __name__ == "__main__":
    result = hpc_fl.train(hpc_fl.make_config(SETTINGS), model=network, local=local, server=server)
    if result.rank == 0:
        print(f"accuracy of the parties' own models: {result.accuracy:.3f}")
