"""A small task of five named parties, for the tests of methods that users write themselves."""

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry import read_jsonl

SIZES = (9, 14, 5, 11, 8)
PARTIES = len(SIZES)
_GENERATOR = torch.Generator().manual_seed(0)
X = [torch.randn(size, 6, generator=_GENERATOR) for size in SIZES]
TEST_X = [torch.randn(7, 6, generator=_GENERATOR) for _ in SIZES]
# Each party's label follows another feature.
Y = [(x[:, party] > 0).long() for party, x in enumerate(X)]
TEST_Y = [(x[:, party] > 0).long() for party, x in enumerate(TEST_X)]
RATE = 0.3
COHORTS = [[0, 1, 4], [1, 2, 3], [0, 2], [0, 3, 4]]
FIXED = f"cohort={{name: fixed, rounds: {COHORTS}}}"
_SETTINGS = (
    "rounds=2",
    "device=cpu",
    f"training={{epochs: 1, batch_size: 16, optimizer: {{name: SGD, lr: {RATE}}}}}",
    "telemetry={progress: false, tensorboard: false, report: false}",
)


def mlp(*more):
    """Return the same weights in every thread."""
    model = nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 2), *more)
    generator = torch.Generator().manual_seed(1)
    for parameter in (*model[0].parameters(), *model[2].parameters()):
        nn.init.uniform_(parameter, -0.5, 0.5, generator)
    return model


def fit(model, x, y):
    """Take one step of SGD, and return its loss."""
    model.zero_grad()
    loss = nn.functional.cross_entropy(model(x), y)
    loss.backward()
    torch.optim.SGD(model.parameters(), RATE).step()
    return loss.item()


def dataset(*, own_tests=False):
    def by_party(inputs, targets):
        return {f"p{party}": TensorDataset(inputs[party], targets[party]) for party in range(PARTIES)}

    test = by_party(TEST_X, TEST_Y) if own_tests else TensorDataset(torch.cat(TEST_X), torch.cat(TEST_Y))
    return hpc_fl.from_torch(by_party(X, Y), test)


def configuration(*settings):
    return hpc_fl.load_config(None, [*_SETTINGS, *settings])


def train(folder, *settings, ranks=1, model=mlp, own_tests=False, **arguments):
    config = configuration(*settings)
    arguments |= {"model": model, "dataset": dataset(own_tests=own_tests), "run_dir": folder}
    return run_ranks(ranks, lambda transport: hpc_fl.train(config, transport=transport, **arguments), 120)[0]


def records_of(folder):
    return read_jsonl(folder / "metrics.jsonl")


def local(model, batches, context):
    """Use every part of the interface, so that leaving out any one changes the result."""
    with torch.no_grad():
        model[0].bias += context.received.get("shift", 0) + context.received.get("own", 0)
    loss = fit(model, *next(iter(batches)))
    context.state = {"visits": context.state.get("visits", np.zeros(1)) + 1}
    context.send["bias"] = model[0].bias
    context.weight = context.party + context.state["visits"].item()
    return loss


@torch.no_grad()
def server(model, messages, context):
    context.state |= {party: message["bias"] for party, message in messages.items()}
    model[2].weight.lerp_(context.previous["2.weight"], -0.5)
    if context.round % 2 == 0:
        context.send["shift"] = sum(context.state.values()) / 50
    context.send_to[f"p{min(messages)}"]["own"] = torch.full((5,), context.round / 10, device=context.device)
    return {"known": len(context.state)}


def plain_loop():
    shared = mlp()
    visits = [0] * PARTIES
    biases = {}
    shift = 0
    own = {}
    for round_, cohort in enumerate(COHORTS):
        states = []
        for party in cohort:
            model = mlp()
            model.load_state_dict(shared.state_dict())
            model[0].bias.data += shift + own.get(party, 0)
            fit(model, X[party], Y[party])
            visits[party] += 1
            biases[party] = model[0].bias.detach()
            states.append(model.state_dict())
        weights = torch.tensor([party + visits[party] for party in cohort])
        mean = {name: sum(w * s[name] for w, s in zip(weights, states, strict=True)) for name in states[0]}
        mean = {name: total / weights.sum() for name, total in mean.items()}
        mean["2.weight"] += (mean["2.weight"] - shared[2].weight.detach()) / 2
        shared.load_state_dict(mean)
        if round_ % 2 == 0:
            shift = sum(biases.values()) / 50
        own[min(cohort)] = round_ / 10
    return shared.state_dict()
