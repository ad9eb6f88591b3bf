"""The parent process of an elastic run's worker."""

import json
import subprocess
import sys

from hpc_fl.comm.launch import agent

WITHOUT_MEMFD = f"""
import os, runpy
vars(os).pop("memfd_create", None)
runpy.run_path({agent.__file__!r}, run_name="__main__")
"""


def test_a_killed_workers_note_is_reported_by_a_python_without_memfd_create():
    command = ["sh", "-c", 'echo "while it trained" > "$NOTE"; kill -TERM $$']
    job = {"command": command, "folder": ".", "variables": {}, "name": "worker0", "label": ""}
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT_MEMFD], input=json.dumps(job | {"activity_variable": "NOTE"}) + "\n",
        capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip
    assert done.returncode == 143
    assert done.stderr == "worker0 was killed by signal 15 (SIGTERM) while it trained\n"
