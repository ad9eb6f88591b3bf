"""Federated averaging of the digits."""

from task import load_data, make_model, test, train
from torch import nn

import hpc_fl

PARTIES, ROUNDS = 5, 5
train_set, test_set = load_data()


def fit(model: nn.Module, loader: hpc_fl.Batches, _context: hpc_fl.LocalContext) -> dict[str, float]:
    """Train one party."""
    return {"loss": train(model, loader, epochs=2), "num-examples": len(loader.dataset)}


def evaluate(model: nn.Module, loader: hpc_fl.EvaluationBatches, _context: object) -> dict[str, float]:
    """Score the global model."""
    loss, accuracy = test(model, loader)
    return {"loss": loss, "accuracy": accuracy, "num-examples": len(loader.dataset)}


if __name__ == "__main__":
    settings = {"parties": PARTIES, "rounds": ROUNDS, "partition": "shuffle"}
    config = hpc_fl.make_config(settings | {"training": {"epochs": 1, "batch_size": 32, "batches": "loader"}})
    data = hpc_fl.from_torch(train_set, test_set)
    hpc_fl.train(config, model=make_model, dataset=data, local=fit, evaluate=evaluate)
