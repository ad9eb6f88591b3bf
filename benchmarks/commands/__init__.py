"""``benchmarks.commands``: the time of each step of a study, against the least work that the step needs."""

import json
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import chdir
from pathlib import Path
from statistics import median
from typing import Final

from benchmarks import BenchmarkOptions
from benchmarks.commands.tasks import TASKS, settings_of
from hpc_fl.bench.processes import TIME_LIMIT, read_answer, run_command
from hpc_fl.bench.record import Record
from hpc_fl.comm.launch.python import module_command
from hpc_fl.core.telemetry.track import track

_FOLDER: Final = Path(__file__).resolve().parent


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of each task: two for each command, from Python and from the command line."""
    opts = BenchmarkOptions("commands", options)
    tasks = opts.names("tasks", TASKS)
    times = opts.number("times")
    for task in track({task: task for task in tasks}):
        TASKS[task].model()  # This downloads the weights, which is not timed.
        studies = [_study(task) for _ in range(times)]
        records = []
        for case in studies[0]:
            ours, least = (median(study[case][side] for study in studies) for side in (0, 1))
            records.append(Record.of(f"{task}, {case}", ours, "the least work", least, None))
        yield records


def _study(task: str) -> dict[str, tuple[float, float]]:
    """Take a task through all commands in an empty folder. Return our seconds and the baseline's by case."""
    rounds = f"rounds={TASKS[task].rounds + 1}"
    command_lines = {
        "train": ["train", "task.yaml", "--run-dir", "command"],
        "resume": ["train", "task.yaml", rounds, "--run-dir", "command", "--resume"],
        "export": ["export", "command", "-o", "command.safetensors"],
        "plan": ["plan", "task.yaml"],
        "compare": ["compare", "command", "python", "-o", "curves.png"],
    }
    seconds = {}
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        Path("task.yaml").write_text(json.dumps(settings_of(task)))
        for command, words in command_lines.items():
            in_python, _ = _time([sys.executable, str(_FOLDER / "in_python.py"), task, command])
            _, whole = _time([*module_command(), *words])
            least, least_whole = _time([sys.executable, str(_FOLDER / "least_work.py"), task, command])
            seconds[f"{command} from Python"] = read_answer(in_python), read_answer(least)
            seconds[f"{command} from the command line"] = whole, least_whole
    return seconds


def _time(program: Sequence[str]) -> tuple[str, float]:
    """Return what a program prints, and its seconds from the start of its process to the end."""
    search_path = os.pathsep.join(filter(None, [str(_FOLDER.parents[1]), os.environ.get("PYTHONPATH")]))
    start = time.perf_counter()
    printed = run_command(program, TIME_LIMIT, OMP_NUM_THREADS="1", PYTHONPATH=search_path)
    return printed, time.perf_counter() - start
