"""Run the DDP tutorial, the examples, compiled modules and the integrations' cases in one torchrun job.

Rank 0 writes what each run printed, and the results of the other checks, to `results.json`. A case of
`frameworks/` that fails ends the job with its traceback.
"""

import contextlib
import copy
import io
import json
import os
import re
import runpy
import shlex
import sys
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from frameworks import accelerate_cases, lightning_cases, trainer_cases
from frameworks.common import run_cases
from torch import nn

import hpc_fl

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "docs" / "examples" / "ddp"
RELEASED = ROOT / "tests" / "released"


def run(script, *arguments):
    """Run a script as the main program, and return what it printed."""
    sys.argv = [str(script), *arguments]
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        runpy.run_path(str(script), run_name="__main__")
    dist.barrier()
    return printed.getvalue()


def tutorial():
    page = (ROOT / "docs" / "scripts" / "ddp.md").read_text()
    commands = re.findall(r"^torchrun --nproc-per-node 2 (\S+train\.py.*)$", page, re.MULTILINE)
    return [run(ROOT / script, *arguments) for script, *arguments in map(shlex.split, commands)]


def with_and_without_residuals(script, checkpoint):
    """Run an example whole, resumed, and resumed without its residuals."""
    printed = [run(script, f"{script.stem}/whole")]
    checkpoint = f"{script.stem}/whole/{checkpoint}"
    printed.append(run(script, f"{script.stem}/resumed", checkpoint))
    with patch.object(hpc_fl.ddp.CompressionState, "load_state_dict"):
        run(script, f"{script.stem}/forgetful", checkpoint)
    return printed


def released():
    """Run the last release's examples, unless today's is the same file, and the writers of old checkpoints.

    The framework examples take an output folder.
    """
    printed = {}
    for script in sorted([*RELEASED.glob("*/examples/ddp/*.py"), *RELEASED.glob("*/writers/*.py")]):
        today = EXAMPLES / script.name
        if today.exists() and today.read_text() == script.read_text():
            continue
        name = f"{script.relative_to(RELEASED).parts[0]}/{script.stem}"
        printed[name] = run(script, *([name] if script.stem.startswith("with_") else []))
    return printed


def resumed_from_released(name, checkpoint):
    """Resume today's example from a checkpoint of the class that 0d6498c9 had users copy."""
    return run(EXAMPLES / f"{name}.py", f"{name}/from_released", f"0d6498c9/{name}/{checkpoint}")


def train(wrap):
    """Return the weights after three steps of a module that `wrap` returns in DDP, and the state's names."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(9, 33), nn.Tanh(), nn.Linear(33, 3))
    model = wrap(net)
    state = hpc_fl.ddp.compress(model, "onebit")
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    torch.manual_seed(1 + dist.get_rank())
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.randn(5, 9)).square().mean().backward()
        optimizer.step()
    copy.deepcopy(getattr(model, "_orig_mod", model))  # as for an exponential moving average
    return nn.utils.parameters_to_vector(net.parameters()).tolist(), list(state.state_dict()["shapes"])


def compiled():
    ddp = nn.parallel.DistributedDataParallel
    wrappers = (
        ddp,
        lambda net: torch.compile(ddp(net), backend="eager"),
        lambda net: ddp(torch.compile(net, backend="eager")),
    )
    return [train(wrap) for wrap in wrappers]


if __name__ == "__main__":
    dist.init_process_group("gloo")
    with patch.object(dist, "init_process_group"), patch.object(dist, "destroy_process_group"):
        results = {
            "tutorial": tutorial(),
            "compiled": compiled(),
            "released": released(),
            "transformers": with_and_without_residuals(EXAMPLES / "with_transformers.py", "checkpoint-10"),
            "lightning": with_and_without_residuals(EXAMPLES / "with_lightning.py", "epoch=0.ckpt"),
            "accelerate": with_and_without_residuals(EXAMPLES / "with_accelerate.py", "epoch-0"),
        }
        resumed_from_released("with_transformers", "checkpoint-10")
        resumed_from_released("with_lightning", "epoch=0.ckpt")
        os.environ.pop("HPC_FL_TEST_WARNINGS", None)  # Unlike the examples, the cases provoke warnings.
        results["cases"] = run_cases(trainer_cases, lightning_cases, accelerate_cases)
    if dist.get_rank() == 0:
        Path("results.json").write_text(json.dumps(results))
    dist.destroy_process_group()
