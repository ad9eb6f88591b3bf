"""The least work that each command needs, without hpc_fl. It prints its seconds after its imports.

    python least_work.py TASK train|resume|export|plan|compare

``export`` copies the trained model, and ``compare`` plots two runs' losses. Neither needs torch.
"""

import json
import os
import shutil
import sys
import time
from importlib import import_module
from pathlib import Path


def _export() -> None:
    shutil.copyfile("loop.safetensors", "copy.safetensors")
    with Path("copy.safetensors").open("rb") as file:
        os.fsync(file.fileno())


def _compare() -> None:
    figure = import_module("matplotlib.figure").Figure()
    axes = figure.subplots()
    for run in ("command", "python"):
        lines = Path(run, "metrics.jsonl").read_text().splitlines()
        axes.plot([json.loads(line)["loss"] for line in lines], label=run)
    axes.legend()
    figure.savefig("least.png")


def main(task: str, command: str) -> None:
    """Print the seconds of the command's least work."""
    if command in ("export", "compare"):
        start = time.perf_counter()
        _export() if command == "export" else _compare()
    else:
        loop = import_module("benchmarks.commands.loop")
        loop.import_libraries(task)
        start = time.perf_counter()
        getattr(loop, command)(task)
    print(f"answer: {time.perf_counter() - start}")


if __name__ == "__main__":
    main(*sys.argv[1:])
