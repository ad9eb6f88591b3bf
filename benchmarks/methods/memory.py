"""The memory job of ``benchmarks.methods``: the server keeps large messages, and sends them back.

    mpirun -n 2 python memory.py [MEGABYTES]

Rank 0 prints the growth of each rank's peak memory, as a multiple of the bytes of one round's messages.
"""

import sys
import tempfile
from collections.abc import Mapping
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import torch
from torch import nn

from hpc_fl.bench.processes import resident, synthetic_run
from hpc_fl.config import make_config
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.session import train

_PARTIES: Final = 20
_ROUNDS: Final = 4


class _MemoryAtStart(Callback):
    """Notes the resident memory before the first round."""

    resident_bytes = 0

    def before_round(self, round_: int) -> None:
        if round_ == 0:
            self.resident_bytes = resident()["VmRSS"]


def _local(elements: int, _model: nn.Module, _batches: Any, context: Any) -> None:
    if context.round and context.received["values"][-1] != context.party + context.round - 1:
        raise RuntimeError(f"party {context.party} has not got back its message of the last round")
    context.send["values"] = torch.full((elements,), float(context.party + context.round))


def _server(_model: nn.Module, messages: Mapping[int, Any], context: Any) -> None:
    for party, message in messages.items():
        context.state[party] = message["values"]
        context.send_to[party]["values"] = message["values"]


def measure(megabytes: int) -> list[int]:
    """Return the bytes by which each rank's peak exceeds its memory before the first round.

    Every rank must call this, in a fresh process. In each round, the parties send ``megabytes`` in all.
    """
    world = import_module("mpi4py.MPI").COMM_WORLD
    settings = synthetic_run(_PARTIES, 10 * _PARTIES, 8, model="logistic", rounds=_ROUNDS)
    settings["training"]["personal"] = ["*"]
    settings |= {"comm": {"threads": 1}, "evaluate": {"every": _ROUNDS}, "checkpoint": {"every": 2}}
    local = partial(_local, megabytes * 10**6 // (_PARTIES * torch.float32.itemsize))
    at_start = _MemoryAtStart()
    with tempfile.TemporaryDirectory() as folder:
        run_dir = Path(world.bcast(folder), "run")
        train(make_config(settings), local=local, server=_server, run_dir=run_dir, callbacks=[at_start])
        return list(world.allgather(resident()["VmHWM"] - at_start.resident_bytes))


def main(megabytes: str = "120") -> None:
    """Measure one run, and print the result on rank 0."""
    growths = measure(int(megabytes))
    if import_module("mpi4py.MPI").COMM_WORLD.rank == 0:
        for rank, growth in enumerate(growths):
            print(
                f"rank {rank}: {growth / 1e6:.0f} MB, {growth / 1e6 / int(megabytes):.2f} times the messages"
            )


if __name__ == "__main__":
    main(*sys.argv[1:])
