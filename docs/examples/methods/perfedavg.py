"""Per-FedAvg: the global model is trained to be good after one gradient step on a party's samples.

Fallah, Mokhtari and Ozdaglar, "Personalized Federated Learning with Theoretical Guarantees: A Model-Agnostic
Meta-Learning Approach", NeurIPS 2020. This is the paper's first-order variant, which omits the Hessian.

    python docs/examples/methods/perfedavg.py
"""

from itertools import batched
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.functional import cross_entropy

import hpc_fl

ADAPTATION_RATE = 0.1  # alpha. The optimiser's rate is beta.
SETTINGS = {
    "name": "perfedavg",
    "rounds": 15,
    "data": "digits",
    "strategy": {"name": "fedavg", "weighting": "equal"},
    "training": {"steps": 10, "optimizer": {"lr": 0.5}},  # Each update takes two of these batches.
    "evaluate": {"holdout": 0.25},
}


def network() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


def adapted(model: nn.Module, x: Tensor, y: Tensor) -> dict[str, Tensor]:
    """Return the weights after one gradient step. Backpropagation treats that gradient as a constant."""
    weights = dict(model.named_parameters())
    with torch.enable_grad():
        gradients = torch.autograd.grad(cross_entropy(model(x), y), list(weights.values()))
    steps = zip(weights, gradients, strict=True)
    return {name: weights[name] - ADAPTATION_RATE * gradient for name, gradient in steps}


def local(model: nn.Module, batches: hpc_fl.Batches, context: hpc_fl.LocalContext) -> Any:
    optimizer = context.optimizer(model.parameters())
    for support, (x, y) in batched(batches, 2, strict=True):
        loss = cross_entropy(functional_call(model, adapted(model, *support), x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return loss


def evaluate(model: nn.Module, batches: hpc_fl.EvaluationBatches, context: hpc_fl.EvaluationContext) -> Any:
    x, y = map(torch.cat, zip(*batches, strict=True))
    if context.party is None:  # The shared test set has no training samples to adapt on.
        logits = model(x)
    else:
        support: Any = next(iter(context.training_batches))
        logits = functional_call(model, adapted(model, *support), x)
    return {"loss": cross_entropy(logits, y), "accuracy": (logits.argmax(1) == y).float().mean()}


if __name__ == "__main__":
    result = hpc_fl.train(hpc_fl.make_config(SETTINGS), model=network, local=local, evaluate=evaluate)
    if result.rank == 0 and (scores := result.outcome.scores) and scores.party_accuracy:
        print(f"mean accuracy of the parties' adapted models: {scores.party_accuracy['mean']:.3f}")
