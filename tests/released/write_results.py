"""Write what the last release's examples print, and the losses of ordinary_programs.py, into its folder.

The programs run on two ranks with the installed hpc_fl, or with the one that PYTHONPATH names:

    python tests/released/write_results.py

Two examples download a small pretrained model. To compare a change with the release, run this command with
each of them on one machine, and read the difference of `results.json`.
"""

import json
import re
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from support import instruction_example, jobs  # noqa: E402 - it needs the path above

(EXAMPLES,) = HERE.glob("*/examples")
UNDER_MPIRUN = (
    "flower/with_hpc_fl.py", "force_field.py", "horovod/digits.py", "horovod/simple.py", "molecules.py",
    "own_code.yaml", "own_model.py", "per_step.py", "per_step_gossip.py", "pretrained.py", "search.py",
    "text_classifier.py", "text_classifier.py,--lora",
)  # fmt: skip
UNDER_TORCHRUN = ("ddp/train.py", "islands.py,ddp", "islands.py,fsdp", "llama_parties.py,--ranks-per-party=2")
TIME_LIMIT = 1800
SCORE = re.compile(r"\b(accuracy|loss|error|y =) +-?\d")


def scores_of(folder, outcome):
    """Return the lines with a score that a finished job has printed, and its runs' last losses."""
    code, output = outcome
    assert code == 0, output
    lines = {line.rpartition(": ")[2] if str(HERE) in line else line for line in output.splitlines()}
    losses = []
    for file in sorted(folder.rglob("metrics.jsonl")):
        losses.append(json.loads(file.read_text().splitlines()[-1])["loss"])
    # A run's own lines have times, and its files have its losses.
    return {"losses": losses} if losses else {"printed": sorted(filter(SCORE.search, lines))}


def run_example(call, *arguments, folder):
    call = ",".join([str(EXAMPLES / call), *arguments])
    return jobs.mpirun(2, HERE / "run_examples.py", call, folder=folder, seconds=TIME_LIMIT)


def examples(new_folder):
    """Yield each example's call with its scores. `new_folder()` returns an empty folder."""
    for call in UNDER_MPIRUN:
        folder = new_folder()
        yield call, scores_of(folder, run_example(call, folder=folder))
    folder = new_folder()
    arguments = instruction_example.prepare(folder)
    yield "language.py", scores_of(folder, run_example("language.py", *arguments, folder=folder))
    folder = new_folder()
    jobs.run([sys.executable, EXAMPLES / "image_folder.py", "images", "--draw=30"], folder)
    yield "image_folder.py", scores_of(folder, run_example("image_folder.py", "images", folder=folder))
    for call in UNDER_TORCHRUN:
        script, *arguments = call.split(",")
        folder = new_folder()
        yield call, scores_of(folder, jobs.torchrun(4, EXAMPLES / script, *arguments, folder=folder))


def main():
    with tempfile.TemporaryDirectory() as folder:
        code, output = jobs.mpirun(2, HERE / "ordinary_programs.py", folder=folder)
        assert code == 0, output
        results = {"programs": json.loads(Path(folder, "losses.json").read_text())}
        results["examples"] = dict(examples(lambda: Path(tempfile.mkdtemp(dir=folder))))
    EXAMPLES.with_name("results.json").write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
