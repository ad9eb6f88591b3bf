"""q-FedAvg: parties with a higher loss weigh more, which makes the model fairer among them.

Li, Sanjabi, Beirami and Smith, "Fair Resource Allocation in Federated Learning", ICLR 2020, Algorithm 2.
The Lipschitz constant L is the inverse of the learning rate, as in the paper.
Simplified: every party trains in every round, where the paper samples them by their sizes.

    python docs/examples/methods/qfedavg.py
"""

from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

import hpc_fl

Q = 0.5  # 0 is FedAvg with equal weights.
SETTINGS = {
    "name": "qfedavg",
    "rounds": 30,
    "data": "digits",
    "training": {"epochs": 1, "optimizer": {"lr": 0.5}},
    "evaluate": {"parties": False},
}


def network() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


def local(model: nn.Module, batches: hpc_fl.Batches, context: hpc_fl.LocalContext) -> float:
    before = parameters_to_vector(model.parameters()).detach()
    x, y = map(torch.cat, zip(*batches, strict=True))
    loss = cross_entropy(model(x), y).item() + 1e-10  # A loss of 0 has no negative power.

    optimizer = context.optimizer(model.parameters())
    for x, y in batches:
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()

    lipschitz = 1 / context.learning_rate
    gradient = lipschitz * (before - parameters_to_vector(model.parameters()).detach())
    context.weight = context.send["weight"] = lipschitz * loss**Q
    context.send["curvature"] = Q * loss ** (Q - 1) * gradient.square().sum().item() + lipschitz * loss**Q
    return loss


@torch.no_grad()
def server(model: nn.Module, messages: dict[int, Any], context: hpc_fl.ServerContext) -> dict[str, float]:
    # The mean has divided the weighted updates by the sum of the weights. The paper divides by that of h_k.
    weight = sum(message["weight"] for message in messages.values())
    curvature = sum(message["curvature"] for message in messages.values())
    for name, mean in model.named_parameters():
        mean.copy_(context.previous[name].lerp(mean, weight / curvature))
    return {"step_share": weight / curvature}


if __name__ == "__main__":
    result = hpc_fl.train(hpc_fl.make_config(SETTINGS), model=network, local=local, server=server)
    if result.rank == 0:
        print(f"accuracy of the global model: {result.accuracy:.3f}")
