"""Thirty small programs that follow the manual: `mpirun -n 2 python ordinary_programs.py`.

Each returns its test loss. Rank 0 writes them into `losses.json`, in the working folder.
"""

import json
from pathlib import Path

import numpy as np
import torch
from mpi4py import MPI
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import hpc_fl
import hpc_fl.horovod as hvd
from hpc_fl.optimizers import DiLoCo, FedAvg

RANK = MPI.COMM_WORLD.rank
TRAINING_SAMPLES = 240
rng = np.random.default_rng(0)
X = rng.normal(size=(320, 16)).astype(np.float32)
SCORES = X @ rng.normal(size=(16, 3)).astype(np.float32)
Y = SCORES.argmax(1)
PROGRAMS = []


def program(function):
    PROGRAMS.append(function)
    return function


def arrays(x=X, y=Y):
    x_train, x_test = np.split(x, [TRAINING_SAMPLES])
    y_train, y_test = np.split(y, [TRAINING_SAMPLES])
    return hpc_fl.from_arrays("mine", x_train, y_train, x_test, y_test)


def mlp(*layers):
    return nn.Sequential(nn.Linear(16, 96), *layers, nn.Tanh(), nn.Linear(96, 3))


def train(*settings, model=mlp, dataset=None, **functions):
    """Train 4 parties for 4 rounds with these settings, and return the test loss."""
    defaults = {
        "rounds": 4,
        "parties": 4,
        "partition": "shuffle",
        "training": {"epochs": 1, "batch_size": 16, "executor": "loop", "optimizer": {"lr": 0.1}},
        "telemetry": {"report": False, "tensorboard": False},
    }
    config = hpc_fl.make_config(defaults, settings)
    return hpc_fl.train(config, model=model, dataset=dataset or arrays(), **functions).loss


@program
def fedavg():
    return train()


@program
def label_skew_and_a_cohort():
    return train("parties=8", "partition=dirichlet", "cohort={name: uniform, size: 3}")


@program
def adamw_with_clipping():
    return train("training.optimizer={name: AdamW, lr: 0.01}", "training.clip_norm=0.5")


@program
def fedprox():
    return train("strategy=fedprox")


@program
def scaffold():
    return train("strategy=scaffold")


@program
def fedadam():
    return train("strategy=fedadam")


@program
def four_bits():
    return train("exchange.codec=fourbit")


@program
def one_bit():
    return train("exchange.codec=onebit")


@program
def top_k():
    return train("exchange.codec=topk")


@program
def gossip_on_a_ring():
    return train("exchange.topology=ring")


@program
def median():
    return train("exchange.aggregator=median")


@program
def personal_head():
    return train('training.personal=["2.*"]')


@program
def batch_norm():
    return train(model=lambda: mlp(nn.BatchNorm1d(96)))


@program
def dropout():
    return train(model=lambda: mlp(nn.Dropout(0.2)))


@program
def frozen_layer():
    def model():
        module = mlp()
        module[0].requires_grad_(False)
        return module

    return train(model=model)


@program
def float64():
    return train(model=lambda: mlp().double(), dataset=arrays(X.astype(np.float64)))


@program
def convolution():
    def model():
        return nn.Sequential(nn.Conv2d(1, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(16, 3))

    return train(model=model, dataset=arrays(X.reshape(-1, 1, 4, 4)))


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(4, 8, batch_first=True)
        self.head = nn.Linear(8, 3)

    def forward(self, x):
        return self.head(self.lstm(x)[0][:, -1])


@program
def lstm():
    return train(model=Recurrent, dataset=arrays(X.reshape(-1, 4, 4)))


@program
def regression():
    return train("training.loss=mse", "training.optimizer.lr=0.02", dataset=arrays(y=SCORES))


@program
def independent_labels():
    return train("training.loss=bce", dataset=arrays(y=(SCORES > 0).astype(np.float32)))


@program
def own_loss():
    return train(loss=nn.CrossEntropyLoss(label_smoothing=0.1))


@program
def named_parties():
    samples = torch.from_numpy(X), torch.from_numpy(Y)
    parts = zip(*(tensor.split(80) for tensor in samples), strict=True)
    north, south, west, test = (TensorDataset(*part) for part in parts)
    dataset = hpc_fl.from_torch({"north": north, "south": south, "west": west}, test)
    return train("parties=3", "partition=natural", dataset=dataset)


@program
def table():
    header = ",".join([*(f"x{column}" for column in range(16)), "y"])
    if RANK == 0:
        np.savetxt("table.csv", np.column_stack([X, Y]), "%g", ",", header=header, comments="")
    MPI.COMM_WORLD.barrier()
    data = {"name": "files", "train": "table.csv", "holdout": 0.25}
    settings = {"rounds": 4, "parties": 4, "data": data, "model": "logistic", "telemetry": {"report": False}}
    return hpc_fl.train(hpc_fl.make_config(settings, ["training.executor=loop"])).loss


def local(model, batches, context):
    optimizer = context.optimizer(model.parameters())
    for x, y in batches:
        optimizer.zero_grad()
        loss = cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
    return {"loss": loss}


@program
def own_loop_and_evaluation():
    def evaluate(model, batches, _context):
        x, y = map(torch.cat, zip(*batches, strict=True))
        return {"loss": cross_entropy(model(x), y)}

    return train("training.batches=loader", local=local, evaluate=evaluate)


@program
def resumed_run():
    train("rounds=2", "strategy=fedavgm", run_dir="resumed")
    return train("strategy=fedavgm", run_dir="resumed", resume=True)


@program
def split_model():
    return train("parallel.stages=2")


def script_loss(model, optimizer, after_step=lambda: None, finish=lambda: None):
    """Train on this rank's samples, and return the test loss."""
    x = torch.from_numpy(X)
    y = torch.from_numpy(Y)
    for rows in torch.arange(RANK, TRAINING_SAMPLES, MPI.COMM_WORLD.size).split(10):
        optimizer.zero_grad()
        cross_entropy(model(x[rows]), y[rows]).backward()
        optimizer.step()
        after_step()
    finish()
    return cross_entropy(model(x[TRAINING_SAMPLES:]), y[TRAINING_SAMPLES:]).item()


def model_and_optimizer():
    torch.manual_seed(0)
    model = mlp()
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


@program
def diloco_in_a_script():
    model, optimizer = model_and_optimizer()
    outer = DiLoCo(model, every=3)
    return script_loss(model, optimizer, outer.step, outer.finish)


@program
def fedavg_in_a_script():
    model, optimizer = model_and_optimizer()
    federation = FedAvg(model, weight=1 + RANK)
    return script_loss(model, optimizer, federation.round, federation.finish)


def horovod_loss(**options):
    hvd.init()
    model, optimizer = model_and_optimizer()
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters(), **options)
    return script_loss(model, optimizer)


@program
def horovod():
    return horovod_loss()


@program
def horovod_with_fp16():
    return horovod_loss(compression=hvd.Compression.fp16)


if __name__ == "__main__":
    losses = {function.__name__: function() for function in PROGRAMS}
    if RANK == 0:
        Path("losses.json").write_text(json.dumps(losses))
