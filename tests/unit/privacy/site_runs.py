"""Runs of a lead and several sites as threads, each with its own table and folder, and what they send."""

import csv
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import hpc_fl
from hpc_fl.comm.gate import Gate, MessageKind
from hpc_fl.comm.threads.hub import Hub
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport

SECURE = {
    "rounds": 1,
    "data": {"name": "files", "local": True, "target": "y", "prepare": "auto"},
    "model": "logistic",
    "exchange": {"secure": {}},
    "telemetry": {"progress": False, "tensorboard": False, "report": False},
}


def write_tables(home: Path, sites: str = "abcd", rows: Sequence[int] = (60, 70, 80, 90)) -> None:
    """Write a table ``SITE.csv`` for each one-letter site."""
    for seed, (site, n) in enumerate(zip(sites, rows, strict=False)):
        x = np.random.default_rng(seed).normal(size=(n, 4)).round(3)
        with (home / f"{site}.csv").open("w", newline="") as file:
            writer = csv.writer(file)
            writer.writerow(["u", "v", "w", "y"])
            writer.writerows([u, v, w, int(u + noise > 0)] for u, v, w, noise in x.tolist())


def train_sites(
    home: Path, sites: Sequence[str], settings: Mapping[str, Any], *, resume: bool = False, run: str = "run"
) -> list[Any]:
    """Train with a lead and ``sites``, and return each rank's result or error. A site "ab" has two tables."""
    tree = {**SECURE, **settings, "training": {"executor": "loop", **settings.get("training", {})}}

    def rank(transport: Transport) -> Any:
        site = [None, *sites][transport.rank]
        data = {**tree["data"], "train": site and str(home / f"[{site}].csv")}
        config = hpc_fl.make_config({**tree, "data": data})
        folder = home / run / (site or "lead")
        try:
            return hpc_fl.train(config, transport=transport, run_dir=folder, resume=resume)
        except SystemExit as error:  # An error that all ranks raise ends the job in order.
            return error.__cause__ or error

    return run_ranks(len(sites) + 1, rank, 120)


def flat(result: Any) -> torch.Tensor:
    """Return the values of a result's model, or raise the error that took its place."""
    if isinstance(result, BaseException):
        raise result
    return torch.cat([tensor.flatten().float() for tensor in result.model.state_dict().values()])


@contextmanager
def recorded_messages() -> Iterator[tuple[set[tuple[str, str | None]], list[tuple[int, str, Any]]]]:
    """Yield the kinds and protections that any gate admits, and each rank's arguments of all collectives."""
    kinds = set[tuple[str, str | None]]()
    collectives = []
    admit = Gate.admit
    put = Hub.put

    def admitting(self: Gate, kind: MessageKind, protection: Any, nbytes: int) -> None:
        admit(self, kind, protection, nbytes)
        if nbytes:
            kinds.add((kind.name, protection))

    def putting(self: Hub, key: Any, rank: int, message: Any) -> None:
        if isinstance(message, tuple):
            collectives.append((rank, *message))
        put(self, key, rank, message)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Gate, "admit", admitting)
        patch.setattr(Hub, "put", putting)
        yield kinds, collectives
