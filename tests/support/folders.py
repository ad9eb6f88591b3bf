"""The contents of a folder, to show that a command has left it as it was."""

import shutil


def contents(folder):
    """Return the bytes of each file below `folder`, by its relative path."""
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def as_killed_before_first_checkpoint(run):
    """Remove a run's checkpoints, with the model and the events that show that it had any."""
    shutil.rmtree(run / "checkpoints")
    (run / "model.safetensors").unlink(missing_ok=True)
    for events in run.glob("events.jsonl"):
        lines = events.read_text().splitlines(keepends=True)
        events.write_text("".join(line for line in lines if "CheckpointWritten" not in line))
