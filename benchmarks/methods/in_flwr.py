"""FedProto in Flower's simulation, with the samples and a module cached in each Ray actor.

A party's weights are one array in its node's state. ``benchmarks.methods`` starts this file in a network
namespace.
"""

import time
from functools import cache
from itertools import islice
from statistics import fmean
from typing import Any, Final

from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy.strategy_utils import sample_nodes
from flwr.simulation import run_simulation
from torch import Tensor
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.methods.job import (
    Batch,
    Cnn,
    Job,
    PlainContext,
    fedproto_local,
    fedproto_server,
    party_samples,
    shuffled_batches,
)

_WORKERS: Final = 2


@cache
def _samples(parties: int, steps: int) -> list[Batch]:
    """Return the samples of all parties, since an actor may get any of them."""
    return [party_samples(party, steps) for party in range(parties)]


@cache
def _flat_model(hidden: int) -> tuple[Cnn, Tensor]:
    """Return the actor's module, and the vector of which its parameters are views."""
    model = Cnn(hidden)
    weights = parameters_to_vector(model.parameters()).detach()
    vector_to_parameters(weights, model.parameters())
    return model, weights


def _fit(message: Any, node: Any) -> Any:
    """Train the node's party, keep its weights in the node's state, and reply with its message."""
    task = message.content["config"]
    job = Job(parties=task["parties"], turns=task["turns"], steps=task["steps"], hidden=task["hidden"])
    model, weights = _flat_model(job.hidden)
    if task["round"] == 0:
        model.load_state_dict(Cnn(job.hidden).state_dict())
    else:
        weights.copy_(node.state["model"].to_torch_state_dict()["weights"])

    samples = _samples(job.parties, job.steps)[node.node_config["partition-id"]]
    context = PlainContext(received=message.content["arrays"].to_torch_state_dict())
    loss = fedproto_local(model, islice(shuffled_batches(*samples), job.steps_in(task["round"])), context)
    node.state["model"] = ArrayRecord({"weights": weights})
    content = {"arrays": ArrayRecord(context.send), "metrics": MetricRecord({"loss": loss})}
    return Message(RecordDict(content), reply_to=message)


def _round(grid: Any, nodes: list[int], task: dict[str, int], context: PlainContext) -> float:
    """Train all nodes, call the server function, and return the mean loss."""
    content = RecordDict({"arrays": ArrayRecord(context.send), "config": ConfigRecord(task)})
    replies = list(grid.send_and_receive([Message(content, node, MessageType.TRAIN) for node in nodes]))
    if len(replies) < len(nodes) or any(reply.has_error() for reply in replies):
        raise RuntimeError("Flower's clients failed, so the rounds' times mean nothing")
    messages = [reply.content["arrays"].to_torch_state_dict() for reply in replies]
    fedproto_server(None, dict(enumerate(messages)), context)
    return fmean(reply.content["metrics"]["loss"] for reply in replies)


def measure(fields: dict[str, Any]) -> dict[str, list[float]]:
    """Run the :class:`Job` with these fields, and return the timed rounds' seconds and mean losses."""
    job = Job(**fields)
    measured: dict[str, list[float]] = {"rounds": [], "losses": []}

    def serve(grid: Any, _context: Any) -> None:
        grid.pull_interval = 0.02  # By default, replies wait up to 0.1 s for the server.
        nodes, _ = sample_nodes(grid, job.parties, job.parties)
        context = PlainContext()
        task = {"parties": job.parties, "turns": job.turns, "steps": job.steps, "hidden": job.hidden}
        for round_ in range(job.turns + 1):
            start = time.perf_counter()
            loss = _round(grid, nodes, task | {"round": round_}, context)
            if job.is_timed(round_):
                measured["rounds"].append(time.perf_counter() - start)
                measured["losses"].append(loss)

    server = ServerApp()
    client = ClientApp()
    server.main()(serve)
    client.train()(_fit)
    ray = {"num_cpus": _WORKERS, "include_dashboard": False}
    backend = {"client_resources": {"num_cpus": 1, "num_gpus": 0}, "init_args": ray}
    run_simulation(server, client, job.parties, backend_config=backend)
    if len(measured["rounds"]) < job.turns:
        raise RuntimeError("Flower's server ended before its last round")
    return measured
