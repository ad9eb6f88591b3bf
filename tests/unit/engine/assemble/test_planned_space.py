"""``hpc-fl plan`` predicts the files of a real run folder, and the host memory of a real rank."""

import re
import subprocess
import sys

import pytest
import torch
from laws.training_laws import config, run
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import solo
from hpc_fl.engine.advice.disk import disk_space
from hpc_fl.engine.advice.memory import MemoryPlan

WIDTH = 300


def layers():
    return nn.Sequential(*(nn.Linear(*shape) for shape in [(5, WIDTH), *[(WIDTH, WIDTH)] * 3, (WIDTH, 3)]))


def backbone():
    model = layers()
    model[:3].requires_grad_(False)
    return model


def small_frozen_part():
    model = layers()
    model[0].requires_grad_(False)
    return model


def tied(frozen=False):
    model = layers()
    model[2].weight = model[1].weight.requires_grad_(not frozen)
    return model


def halves():
    return backbone().to(torch.bfloat16)


def adapters():
    import peft

    return peft.get_peft_model(layers(), peft.LoraConfig(r=64, target_modules=["1", "2"]))


def stored(folder, pattern):
    return sum(file.stat().st_size for file in folder.glob(pattern) if file.suffix == ".safetensors")


def of(function, **args):
    return {"model": {"name": f"{__name__}:{function.__name__}", "args": args}}


CASES = {
    "trained": of(layers),
    "frozen backbone": of(backbone),
    "frozen weights left out": of(backbone) | {"checkpoint": {"frozen": False}},
    "small frozen part": of(small_frozen_part),
    "tied": of(tied),
    "tied and frozen": of(tied, frozen=True),
    "bfloat16": of(halves),
    "adapters": of(adapters),
    "gossip": of(backbone) | {"exchange": {"topology": "ring"}},
    "own codec": of(layers) | {"exchange": {"codec": "hpc_fl.compression:OneBit", "collective": "allgather"}},
    "ditto": of(backbone) | {"strategy": "ditto"},
    "ensemble": of(backbone) | {"strategy": "ensemble"},
    "personal": of(layers) | {"training": {"steps": 1, "executor": "loop", "personal": ["3.*"]}},
}


class Interrupt(hpc_fl.Callback):
    def before_round(self, round_):
        raise InterruptedError


@pytest.mark.every_case
@pytest.mark.parametrize("case", CASES)
def test_each_part_of_the_planned_disk_space_is_that_of_the_run_folder(case, tmp_path):
    if case == "adapters":
        pytest.importorskip("peft")
    keys = {"rounds": 1, "parties": 3, "training": {"steps": 1, "executor": "loop"}} | CASES[case]
    run(solo(), tmp_path, **keys)
    assert not stored(tmp_path, "checkpoints/best/*/*")
    # A resume writes the best round before it trains.
    with pytest.raises(InterruptedError):
        hpc_fl.train(config(**keys | {"rounds": 2}), run_dir=tmp_path, resume=True, callbacks=[Interrupt()])
    space = disk_space(MemoryPlan(config(**keys)).buffers)
    planned = {
        "checkpoints/round-*/*": space.checkpoints * space.checkpoint,
        "checkpoints/best/*/*": space.best_round,
        "checkpoints/frozen-*": space.frozen,
    }
    real = {pattern: stored(tmp_path, pattern) for pattern in planned}
    assert planned == pytest.approx(real, rel=0.02)
    assert space.final_model == pytest.approx(stored(tmp_path, "**/*") - sum(real.values()), rel=0.02)


def test_the_printed_total_covers_the_folder_of_a_longer_run(tmp_path):
    keys = of(backbone) | {"rounds": 7, "checkpoint": {"every": 2, "keep": 2, "seconds": None}}
    run(solo(), tmp_path, **keys)
    told = MemoryPlan(config(**keys)).describe_checkpoints()
    total = 1e6 * float(re.search(r"disk space: up to ([\d.]+) MB", told)[1])
    assert stored(tmp_path, "**/*") < total < 1.4 * stored(tmp_path, "**/*")


# The peak that a run prints would include that of the process which has started it.
WITH_STATUS = """
import atexit, pathlib, runpy
atexit.register(lambda: print(pathlib.Path("/proc/self/status").read_text()))
runpy.run_module("hpc_fl", run_name="__main__")
"""


@pytest.mark.slow
def test_the_planned_host_memory_is_the_peak_of_a_real_rank(tmp_path):
    def output(name):
        keys = ["data={name: synthetic, samples: 200}", "model=mlp", "rounds=1", "device=cpu"]
        command = [sys.executable, "-c", WITH_STATUS, name, *keys]
        return subprocess.check_output(command, cwd=tmp_path, text=True, timeout=180)

    planned = 1e6 * float(re.search(r"host memory: about ([\d.]+) MB", output("plan"))[1])
    peak = 1024 * int(re.search(r"VmHWM:\s+(\d+)", output("train"))[1])
    assert planned == pytest.approx(peak, rel=0.15)
