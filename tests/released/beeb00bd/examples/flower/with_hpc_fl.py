"""Federated averaging of the digits."""

from task import load_data, make_model, train
from torch import nn

import hpc_fl

PARTIES, ROUNDS = 5, 5
train_set, test_set = load_data()


def fit(model: nn.Module, loader: hpc_fl.Batches, _context: hpc_fl.LocalContext) -> dict[str, float]:
    """Train one party."""
    return {"loss": train(model, loader, epochs=2), "num-examples": len(loader.dataset)}


if __name__ == "__main__":
    settings = {"parties": PARTIES, "rounds": ROUNDS, "partition": "shuffle"}
    config = hpc_fl.make_config(settings | {"training": {"epochs": 1, "batch_size": 32}})
    hpc_fl.train(config, model=make_model, dataset=hpc_fl.from_torch(train_set, test_set), local=fit)
