"""Trains one regression through any of the package's interfaces, on ranks that are threads."""

import copy
import tempfile
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import hpc_fl
from hpc_fl import horovod as hvd
from hpc_fl import optimizers
from hpc_fl.collectives.factory import reduction
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import QSGD, Identity, OneBit, TopK
from hpc_fl.gossip.topology import ring
from laws import ddp_ranks, horovod_ranks


class Spellings(NamedTuple):
    """One codec as a configuration, a script and Horovod name it."""

    config: object
    script: object
    horovod: object


CODECS = {
    "dense": Spellings("identity", None, hvd.Compression.none),
    "onebit": Spellings("onebit", OneBit(), hvd.Compression.onebit()),
    "topk": Spellings({"name": "topk", "ratio": 0.05}, TopK(ratio=0.05), hvd.Compression.topk(0.05)),
    "4 bits": Spellings(
        {"name": "qsgd", "width": 4, "rounding": "nearest"},
        QSGD(4, rounding="adaptive"),
        hvd.Compression.compensated(),
    ),
}


@dataclass(frozen=True, eq=False)
class Task:
    """A least-squares problem and its training.

    Attributes:
        momentum: The server's momentum where there is a server step, and otherwise SGD's.
        steps: The local steps of a round.
        warmup: The steps over which a script raises its learning rate.
    """

    model: nn.Module
    x: Tensor
    y: Tensor
    lr: float
    rounds: int
    optimizer: str = "SGD"
    momentum: float = 0.0
    steps: int = 1
    batch: int = 160
    ranks: int = 4
    warmup: int = 1

    def options(self, *, has_server=False):
        """Return the local optimiser's options. Where there is a server step, the server has the momentum."""
        options = {"lr": self.lr}
        if self.momentum and not has_server:
            options["momentum"] = self.momentum
        return options

    def local_optimizer(self, parameters, *, has_server=False):
        return getattr(torch.optim, self.optimizer)(parameters, **self.options(has_server=has_server))

    def loop(self, model, rank, step, *, inner=None, synchronize=lambda: None, end_round=lambda: None):
        """Train as a script does that replaces NaN gradients by zeros."""
        draws = torch.Generator().manual_seed(rank)
        for number in range(1, self.rounds * self.steps + 1):
            # A rank owns the rows whose number leaves its rank as the remainder.
            places = torch.randint(len(self.x) // self.ranks, (self.batch,), generator=draws)
            rows = self.ranks * places + rank
            if inner is not None:
                inner.param_groups[0]["lr"] = self.lr * min(number / self.warmup, 1)
                inner.zero_grad()
            nn.functional.mse_loss(model(self.x[rows]), self.y[rows]).backward()
            synchronize()
            for parameter in model.parameters():
                parameter.grad.nan_to_num_(0.0)
            step()
            if number % self.steps == 0:
                end_round()

    @torch.no_grad()
    def error(self, models):
        """Return the mean model's squared error as a share of the variance, averaged over the outputs."""
        predicted = torch.stack([model(self.x) for model in models]).mean(0)
        return float(((predicted - self.y).square().mean(0) / self.y.var(0)).mean())


def _train(task, codec, topology=None):
    has_server = topology is None and task.momentum > 0
    config = hpc_fl.make_config({
        "parties": task.ranks, "rounds": task.rounds, "partition": "shuffle", "max_failed_rounds": None,
        "strategy": {"name": "fedavgm", "momentum": task.momentum} if has_server else "fedavg",
        "exchange": {"codec": CODECS[codec].config, "topology": topology},
        "training": {
            "steps": task.steps, "batch_size": task.batch, "executor": "loop",
            "optimizer": {"name": task.optimizer, **task.options(has_server=has_server)},
            "keep_optimizer": task.optimizer != "SGD" or (task.momentum > 0 and not has_server),
        },
        "evaluate": {"every": task.rounds}, "checkpoint": {"every": None},
        "telemetry": {"progress": False, "report": False, "tensorboard": False},
    })  # fmt: skip
    x = task.x.numpy()
    y = task.y.numpy()
    arguments = {
        "model": lambda: copy.deepcopy(task.model),
        "dataset": hpc_fl.from_arrays("task", x, y, x[:8], y[:8]),
    }
    with tempfile.TemporaryDirectory() as folder:
        run = partial(hpc_fl.train, config, run_dir=Path(folder, "run"), **arguments)
        # Only a compressed allreduce depends on the number of ranks.
        ranks = 1 if topology or codec == "dense" else task.ranks
        return [run_ranks(ranks, lambda transport: run(transport=transport))[0].model]


def _on_ranks(script):
    """Turn one rank's script into a function that returns the trained models of all ranks."""

    def run(task, codec, **options):
        models = [copy.deepcopy(task.model) for _ in range(task.ranks)]

        def on_rank(transport):
            script(task, models[transport.rank], transport, CODECS[codec].script, **options)

        run_ranks(task.ranks, on_rank)
        return models

    return run


@_on_ranks
def _fedavg(task, model, ranks, codec, topology=None):
    inner = task.local_optimizer(model.parameters(), has_server=topology is None)
    strategy = "fedavgm" if task.momentum and topology is None else None
    outer = optimizers.FedAvg(model, ranks, codec=codec, strategy=strategy, topology=topology)
    task.loop(model, ranks.rank, inner.step, inner=inner, end_round=outer.round)
    outer.finish()
    outer.close()


@_on_ranks
def _diloco(task, model, ranks, codec, kind):
    inner = task.local_optimizer(model.parameters(), has_server=True)
    outer_options = {} if task.momentum else {"lr": 1, "momentum": 0}
    outer = kind(model, ranks, codec=codec, every=task.steps, **outer_options)

    def step():
        inner.step()
        outer.step()

    task.loop(model, ranks.rank, step, inner=inner)
    outer.finish()
    outer.close()


@_on_ranks
def _wrapper(task, model, ranks, codec, kind):
    flat = hpc_fl.FlatModel(model)
    inner = task.local_optimizer(flat.parameters)
    options = {
        optimizers.SynchronousOptimizer: {"codec": codec},
        optimizers.DecentralisedOptimizer: {
            "codec": codec,
            "topology": ring(task.ranks),
            "every": task.steps,
        },
        optimizers.AsynchronousOptimizer: {"topology": ring(task.ranks)},
    }[kind]
    optimizer = kind(flat, inner, ranks, **options)
    is_asynchronous = kind is optimizers.AsynchronousOptimizer

    def end_round():
        if is_asynchronous:  # Without the wait, a thread could take all its steps before another has begun.
            optimizer._wait()
            ranks.barrier()

    task.loop(model, ranks.rank, optimizer.step, inner=inner, end_round=end_round)
    if is_asynchronous:
        optimizer.finish()
    else:
        optimizer.close()


@_on_ranks
def _moments(task, model, ranks, codec, kind, phase, lr=0.03):
    reductions = reduction(ranks), reduction(ranks, codec or Identity())
    optimizer = kind(hpc_fl.FlatModel(model), *reductions, lr=lr, **{phase: task.rounds // 4})
    task.loop(model, ranks.rank, optimizer.step)


def _ddp(task, codec):
    def script(group):
        model = DistributedDataParallel(copy.deepcopy(task.model), process_group=group)
        inner = task.local_optimizer(model.parameters())
        if codec == "4 bits":
            ddp_ranks.compress(model, optimizer=inner)
        else:
            ddp_ranks.compress(model, codec=CODECS[codec].script)
        task.loop(model, group.rank(), inner.step, inner=inner)
        return model.module

    return ddp_ranks.on_ranks(task.ranks, script)


def _horovod(task, codec, topology=None):
    def script():
        model = copy.deepcopy(task.model)
        inner = task.local_optimizer(model.parameters())
        optimizer = hvd.DistributedOptimizer(inner, compression=CODECS[codec].horovod, topology=topology)

        def step():
            with optimizer.skip_synchronize():
                optimizer.step()

        task.loop(model, hvd.rank(), step, inner=optimizer, synchronize=optimizer.synchronize)
        return model

    return horovod_ranks.on_ranks(task.ranks, script)


GLOBAL = {
    "train": _train,
    "FedAvg": _fedavg,
    "DiLoCo": partial(_diloco, kind=optimizers.DiLoCo),
    "ElasticDiLoCo": partial(_diloco, kind=optimizers.ElasticDiLoCo),
    "SynchronousOptimizer": partial(_wrapper, kind=optimizers.SynchronousOptimizer),
    "OneBitAdam": partial(_moments, kind=optimizers.OneBitAdam, phase="warmup"),
    "OneBitLamb": partial(_moments, kind=optimizers.OneBitLamb, phase="warmup", lr=0.06),
    "ZeroOneAdam": partial(_moments, kind=optimizers.ZeroOneAdam, phase="freeze"),
    "compress": _ddp,
    "DistributedOptimizer": _horovod,
}
GOSSIP = {
    "train, ring": partial(_train, topology="ring"),
    "FedAvg, ring": partial(_fedavg, topology="ring"),
    "DecentralisedOptimizer, ring": partial(_wrapper, kind=optimizers.DecentralisedOptimizer),
    "AsynchronousOptimizer, ring": partial(_wrapper, kind=optimizers.AsynchronousOptimizer),
    "DistributedOptimizer, ring": partial(_horovod, topology="ring"),
}
INTERFACES = GLOBAL | GOSSIP
"""Functions of a task and a codec's name that return the trained models."""


def linear(inputs, outputs=1):
    """Return a linear model of zeros."""
    model = nn.Linear(inputs, outputs, bias=False)
    nn.init.zeros_(model.weight)
    return model


def unequal_features(**training):
    """Return a regression on 256 features whose scales range from 1/30 to 1. Its least error is 0.01."""
    draws = torch.Generator().manual_seed(0)
    scales = 30 ** -torch.rand(256, generator=draws)
    x = torch.randn(4096, 256, generator=draws) * scales
    truth = torch.randn(256, 1, generator=draws)
    y = x @ truth
    return Task(linear(256), x, y / y.std() + 0.1 * torch.randn(4096, 1, generator=draws), **training)
