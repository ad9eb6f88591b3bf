"""pFedMe: a party's personalised model is the proximal point of its copy of the global model.

Dinh, Tran and Nguyen, "Personalized Federated Learning with Moreau Envelopes", NeurIPS 2020, Algorithm 1.
Simplified: a fixed number of gradient steps solves each proximal problem, and only the cohort trains.

    python docs/examples/methods/pfedme.py
"""

from copy import deepcopy
from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import hpc_fl

PULL = 1.5  # lambda
INNER_STEPS = 3  # K
OUTER_RATE = 0.6  # eta
SERVER_RATE = 2.0  # beta
SETTINGS = {
    "name": "pfedme",
    "rounds": 15,
    "data": "digits",
    "strategy": {"name": "fedavg", "weighting": "equal"},
    "training": {"epochs": 1, "optimizer": {"lr": 0.3}},
    "evaluate": {"holdout": 0.25},
}


def network() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


def local(model: nn.Module, batches: hpc_fl.Batches, context: hpc_fl.LocalContext) -> Any:
    personal = deepcopy(model)
    optimizer = context.optimizer(personal.parameters())
    pairs = list(zip(personal.parameters(), model.parameters(), strict=True))
    for x, y in batches:
        for _ in range(INNER_STEPS):
            distance = sum((theta - w.detach()).square().sum() for theta, w in pairs)
            loss = cross_entropy(personal(x), y) + PULL / 2 * distance
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        with torch.no_grad():
            for theta, w in pairs:
                w.sub_(OUTER_RATE * PULL * (w - theta))
    context.state["personal"] = personal.state_dict()
    return loss


@torch.no_grad()
def server(model: nn.Module, _messages: dict[int, Any], context: hpc_fl.ServerContext) -> None:
    for name, mean in model.named_parameters():
        mean.copy_(context.previous[name].lerp(mean, SERVER_RATE))


def evaluate(model: nn.Module, batches: hpc_fl.EvaluationBatches, context: hpc_fl.EvaluationContext) -> Any:
    if "personal" in context.state:
        model.load_state_dict(context.state["personal"])  # The run undoes this.
    x, y = map(torch.cat, zip(*batches, strict=True))
    logits = model(x)
    return {"loss": cross_entropy(logits, y), "accuracy": (logits.argmax(1) == y).float().mean()}


if __name__ == "__main__":
    config = hpc_fl.make_config(SETTINGS)
    result = hpc_fl.train(config, model=network, local=local, server=server, evaluate=evaluate)
    if result.rank == 0 and (scores := result.outcome.scores):
        print(f"accuracy of the personalised models: {scores.own_accuracy:.3f}")
