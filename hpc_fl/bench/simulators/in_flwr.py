"""The recipe in Flower's simulation, with the samples cached in each Ray actor and no DataLoader."""

import os
from typing import Any

import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp, strategy
from flwr.simulation import run_simulation
from torch import nn

from hpc_fl.bench.simulators.recipe import BATCH, COHORT, PARTIES, RATE, Run, correct, make_model, shuffled


def _loaded(arrays: Any) -> nn.Module:
    model = make_model()
    model.load_state_dict(arrays.to_torch_state_dict())
    return model


def _fit(data: str, message: Any, context: Any) -> Any:
    model, (x, y) = _loaded(message.content["arrays"]), shuffled(data, context.node_config["partition-id"])
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    for images, labels in zip(torch.split(x, BATCH), torch.split(y, BATCH), strict=True):
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(model(images), labels))
        optimizer.step()
    content = {"arrays": ArrayRecord(model.state_dict()), "metrics": MetricRecord({"num-examples": len(x)})}
    return Message(RecordDict(content), reply_to=message)


def main(run: Run) -> None:
    """Run the server and the actors."""

    def evaluate(_round: int, arrays: Any) -> None:
        run.trained()
        run.evaluated(float(correct(_loaded(arrays), run.data)))

    def serve(grid: Any, _context: Any) -> None:
        grid.pull_interval = 0.02  # By default, replies wait up to 0.1 s for the server.
        rule = strategy.FedAvg(COHORT / PARTIES, 0, min_train_nodes=COHORT, min_available_nodes=PARTIES)
        rule.start(grid, ArrayRecord(make_model().state_dict()), run.rounds, evaluate_fn=evaluate)

    server, client, data = ServerApp(), ClientApp(), run.data
    server.main()(serve)
    client.train()(lambda message, context: _fit(data, message, context))
    ray = {"num_cpus": int(os.environ["WORKERS"]), "include_dashboard": False}
    backend = {"client_resources": {"num_cpus": 1, "num_gpus": 0}, "init_args": ray}
    run_simulation(server, client, PARTIES, backend_config=backend)
    run.save()


if __name__ == "__main__":
    main(Run.from_arguments())
