"""A small task of five named parties, for the tests of methods that users write themselves."""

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


def train(folder, *settings, ranks=1, model=mlp, own_tests=False, **arguments):
    config = hpc_fl.load_config(None, [*_SETTINGS, *settings])
    arguments |= {"model": model, "dataset": dataset(own_tests=own_tests), "run_dir": folder}
    return run_ranks(ranks, lambda transport: hpc_fl.train(config, transport=transport, **arguments), 120)[0]


def records_of(folder):
    return read_jsonl(folder / "metrics.jsonl")
