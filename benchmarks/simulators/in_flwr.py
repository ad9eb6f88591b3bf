"""The jobs in Flower's simulation, with the samples cached in each Ray actor and no DataLoader."""

import os
from typing import Any

import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp, strategy
from flwr.serverapp.strategy.strategy_utils import sample_nodes
from flwr.simulation import run_simulation
from torch import nn

from benchmarks.simulators.recipe import PARTIES, Run, correct


def _loaded(run: Run, arrays: Any) -> nn.Module:
    model = run.model()
    model.load_state_dict(arrays.to_torch_state_dict())
    return model


def _fit(message: Any, _context: Any) -> Any:
    """Train the party that the message names for one epoch, and reply with its model."""
    task = message.content["config"]
    run = Run(task["data"], name=task["name"])
    model = _loaded(run, message.content["arrays"])
    x, y = run.party(task["party"])
    optimizer = torch.optim.SGD(model.parameters(), run.job.rate)
    batch = run.job.batch
    for images, labels in zip(torch.split(x, batch), torch.split(y, batch), strict=True):
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(model(images), labels))
        optimizer.step()
    content = {"arrays": ArrayRecord(model.state_dict()), "metrics": MetricRecord({"num-examples": len(x)})}
    return Message(RecordDict(content), reply_to=message)


def _serve(run: Run, grid: Any) -> None:
    """Run Flower's FedAvg with the cohorts that hpc_fl would draw, and save the rounds' times."""
    cohorts = run.cohorts()
    rule = strategy.FedAvg(fraction_evaluate=0)
    nodes, _ = sample_nodes(grid, PARTIES, run.job.cohort)

    def instruct(round_: int, arrays: Any, *_: Any) -> list[Any]:
        # An idle actor takes the next message, so the largest parties go first.
        cohort = sorted(cohorts[round_ - 1], key=lambda party: -run.job.sizes[party])
        tasks = [ConfigRecord({"data": run.data, "name": run.name, "party": party}) for party in cohort]
        return [
            Message(RecordDict({"arrays": arrays, "config": task}), node, MessageType.TRAIN)
            for node, task in zip(nodes, tasks, strict=True)
        ]

    def evaluate(round_: int, arrays: Any) -> None:
        if round_:  # Flower also evaluates the initial model.
            run.trained()
            if run.is_mnist:
                run.evaluated(float(correct(_loaded(run, arrays), run.data)))

    rule.configure_train = instruct
    result = rule.start(grid, ArrayRecord(run.model().state_dict()), run.rounds, evaluate_fn=evaluate)
    if len(result.train_metrics_clientapp) < run.rounds:
        raise RuntimeError(f"{run.name}: Flower's clients failed, so the rounds' times mean nothing")
    run.save()


def main(*runs: Run) -> None:
    """Run the server and the actors, which start once for all runs."""

    def serve(grid: Any, _context: Any) -> None:
        grid.pull_interval = 0.02  # By default, replies wait up to 0.1 s for the server.
        for run in runs:
            _serve(run, grid)

    server = ServerApp()
    client = ClientApp()
    server.main()(serve)
    client.train()(_fit)
    ray = {"num_cpus": int(os.environ["WORKERS"]), "include_dashboard": False}
    backend = {"client_resources": {"num_cpus": 1, "num_gpus": 0}, "init_args": ray}
    run_simulation(server, client, PARTIES, backend_config=backend)


if __name__ == "__main__":
    main(*Run.from_arguments())
