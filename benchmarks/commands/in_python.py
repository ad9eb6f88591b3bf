"""Times one command inside a script that has imported torch and its model's libraries, but not the engine.

    python in_python.py TASK train|resume|export|plan|compare

``plan`` and ``compare`` have no function of their own, so the script calls the command line's.
"""

import sys
import time
from pathlib import Path

import hpc_fl
from benchmarks.commands.tasks import TASKS, import_libraries


def _run(task: str, command: str) -> None:
    folder = Path("python")
    if command == "train":
        hpc_fl.train(hpc_fl.load_config(Path("task.yaml")), run_dir=folder)
    elif command == "resume":
        config = hpc_fl.load_config(Path("task.yaml"), [f"rounds={TASKS[task].rounds + 1}"])
        hpc_fl.train(config, run_dir=folder, resume=True)
    elif command == "export":
        from hpc_fl.checkpoint import export_model

        export_model(folder, output=Path("python.safetensors"))
    else:
        from hpc_fl.cli import app

        arguments = ["task.yaml"] if command == "plan" else ["command", "python", "-o", "curves.png"]
        app([command, *arguments], standalone_mode=False)


def main(task: str, command: str) -> None:
    """Print the command's seconds."""
    import_libraries(task)
    start = time.perf_counter()
    _run(task, command)
    print(f"answer: {time.perf_counter() - start}")


if __name__ == "__main__":
    main(*sys.argv[1:])
