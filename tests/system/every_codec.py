"""Run under mpirun: trains a transformer of 10 million parameters by each collective, one after another.
Prints a line of JSON for each run from rank 0. Arguments: a folder for the runs, and keys of CODECS.
"""

import json
import sys
from pathlib import Path
from typing import Any

from hpc_fl.comm import runtime
from hpc_fl.comm.control import allgather_bytes
from hpc_fl.config import make_config
from hpc_fl.engine.session import Session

CODECS: dict[str, Any] = {
    "identity": "identity",
    "bf16": "bf16",
    "topk": {"name": "topk", "ratio": 0.05},
    "randomk": {"name": "randomk", "ratio": 0.2},
    "onebit": "onebit",
    "signsgd": {"name": "signsgd", "scale": 0.0005},
    "lowrank": "lowrank",
}
"""One for each collective."""
QUIET = {"progress": False, "tensorboard": False, "report": False}
TRANSFORMER = {
    "rounds": 3,
    "parties": 3,
    "data": {"name": "synthetic", "task": "tokens", "shape": [16], "classes": 50, "samples": 96,
             "test_samples": 8},
    "partition": "shuffle",
    "model": {"name": "transformer", "width": 456, "depth": 4, "heads": 4},
    "training": {"steps": 2, "batch_size": 8, "executor": "loop", "optimizer": {"lr": 0.02}},
    "evaluate": {"every": 3, "parties": False},
}  # fmt: skip


def main() -> None:
    transport = runtime.start()
    with runtime.guard(transport):
        for name in sys.argv[2:]:
            tree = {"name": "transformer", "exchange": {"codec": CODECS[name]}, "telemetry": QUIET}
            config = make_config(TRANSFORMER | tree | {"checkpoint": {"every": None, "best": False}})
            session = Session(config, transport, run_dir=Path(sys.argv[1]) / name)
            result = session.run()
            params = session.federation.params
            bits = {hash(one) for one in allgather_bytes(transport, params.numpy().tobytes())}
            found = {"codec": name, "n": params.numel(), "agree": len(bits) == 1, "loss": result.loss}
            if transport.rank == 0:
                sys.stdout.write(f"{json.dumps(found)}\n")
                sys.stdout.flush()


if __name__ == "__main__":
    main()
