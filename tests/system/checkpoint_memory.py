"""Run on two ranks: writes how many MB each checkpoint operation adds to a rank's peak resident memory."""

import json
import re
import sys
from pathlib import Path

from mpi4py import MPI

import hpc_fl
from hpc_fl.checkpoint import CheckpointStore
from hpc_fl.cli.export import export
from hpc_fl.engine.saving.checkpointer import Checkpointer

added = {}


def peak():
    return int(re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[1]) * 1024 / 1e6


def measured(name, function):
    def call(*args, **kwargs):
        Path("/proc/self/clear_refs").write_text("5")  # resets this process's peak
        before = peak()
        result = function(*args, **kwargs)
        added[name] = max(added.get(name, 0), round(peak() - before, 1))
        return result

    return call


def main(folder):
    for name in ("write", "restore", "finish", "write_model", "release"):
        setattr(Checkpointer, name, measured(name, getattr(Checkpointer, name)))
    CheckpointStore.read = measured("read", read := CheckpointStore.read)
    settings = {
        "parties": 2,
        "partition": "shuffle",
        "device": "cpu",
        "data": {"name": "synthetic", "samples": 8, "shape": [5], "classes": 3, "test_samples": 4},
        "model": {"name": "mlp", "hidden": [4096] * 3},
        "training": {"steps": 1, "batch_size": 4},
        "parallel": {"party_ranks": 2, "microbatches": 1, "balance": "parameters"},
        "checkpoint": {"keep": 1, "best": False},
        "telemetry": {"progress": False, "tensorboard": False, "report": False},
    }
    gossip = folder / "run" / "gossip"  # gives each party a model to export
    hpc_fl.train(
        hpc_fl.make_config(settings | {"rounds": 1, "exchange": {"topology": "ring"}}), run_dir=gossip
    )
    del added["write"]  # gossip computes the consensus model for a checkpoint, as it does for an evaluation
    for rounds in (1, 2):
        config = hpc_fl.make_config(settings | {"rounds": rounds, "strategy": "fedavgm"})
        hpc_fl.train(config, run_dir=folder / "run" / "allreduce", resume=True)
    CheckpointStore.read = read
    if MPI.COMM_WORLD.rank == 0:
        for options in ({}, {"kind": "pt"}, {"small": True}, {"party": "1"}):
            measured(f"export {options}", export)(gossip, output=gossip / "out", **options)
    (folder / f"{MPI.COMM_WORLD.rank}.json").write_text(json.dumps(added))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
