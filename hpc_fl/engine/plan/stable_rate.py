"""Lowers SGD's default rate for a regression on a table (``limit_lr``).

On a batch X of b rows, a linear model's squared error has the curvature 2 |X|^2 / b, with the spectral norm.
A step enlarges the error if the rate times that curvature exceeds 2. A rare value in a standardised column
does that at the default rate, and so does a site far from the pooled mean.
"""

from collections.abc import Iterator
from dataclasses import replace
from statistics import fmean
from typing import Final

import torch

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.training import Optimizer
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.training.executor import LocalWork

_BLIND_RATE: Final = 0.01
"""The limit where the rows that decide on stability must not be read."""


def with_stable_rate(work: LocalWork, config: Config, store: PartyStore, transport: Transport) -> LocalWork:
    """Return ``work`` with a lower rate if a step could enlarge the error. Every rank must call this."""
    training = config.training
    has_bounded_steps = training.dp is not None or training.clip_norm is not None
    # A configuration that began as a run's config.yaml keeps limit_lr beside any rate that the user sets.
    is_default = (training.optimizer.name, training.optimizer.lr) == ("SGD", Optimizer().lr)
    if not (config.limit_lr and is_default) or has_bounded_steps or work.gradient_only:
        return work
    options = work.optimizer.options
    rate = options["lr"]
    is_private = config.exchange.noise is not None
    # SCAFFOLD's steps also follow the gradients of the other sites.
    if is_private or (config.data.local and transport.size > 1 and config.strategy.name == "scaffold"):
        rate = min(rate, _BLIND_RATE)
    if not is_private:
        by_party = [_curvature(store, party, training.step_size) for party in store.party_ids]
        curvature = max(by_party, default=0.0)
        if not config.data.local:  # A site keeps its curvature, and so its rate, to itself.
            curvature = max(allgather_json(transport, curvature))
        if rate * curvature > 2:
            # Half the limit, because other batches may be steeper. Two digits hide a processor's rounding.
            rate = float(f"{(1 - options.get('momentum', 0)) / curvature:.2g}")
    return replace(work, optimizer=replace(work.optimizer, options={**options, "lr": rate}))


def rate_notices(work: LocalWork, config: Config) -> Iterator[str]:
    """Yield the rate of this rank's parties, if :func:`with_stable_rate` has lowered it."""
    asked = config.training.optimizer.lr
    if config.limit_lr and (rate := work.optimizer.options["lr"]) < asked:
        yield f"limit_lr: SGD's rate is {rate:g}, because this regression could diverge at {asked:g}"


def _curvature(store: PartyStore, party: int, batch_size: int | None) -> float:
    """Return the largest curvature among the batches of one shuffled epoch."""
    inputs = [next(batch.tensors()).cpu() for _, batch in store.scan([party], 4096)]
    if not inputs:
        return 0.0
    rows = torch.cat(inputs).float().nan_to_num(0, 0, 0)
    rows = torch.nn.functional.pad(rows.reshape(len(rows), -1), (0, 1), value=1.0)  # The bias's input is 1.
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    curvatures = [
        2 * float(torch.linalg.matrix_norm(batch, 2)) ** 2 / len(batch)
        for batch in torch.split(rows, batch_size or len(rows))
    ]
    # A short last batch is steep by its size alone. It comes once an epoch, so it counts through the mean.
    return max([*curvatures[:-1], fmean(curvatures)])
