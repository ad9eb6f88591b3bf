"""A run whose party "b" reads a sample that signals the job or kills its worker, as argv[1] says."""

import os
import signal
import subprocess
import sys

from laws.torch_data import TRAINING, Net, Points
from laws.training_laws import config

import hpc_fl
from hpc_fl.engine.session.stopped import UnfinishedRun

RANK_PID = os.getpid()


def stop():
    """Send SIGTERM to the rank and to this worker from another process, as a batch system does."""
    if os.getpid() != RANK_PID:
        subprocess.run(["sh", "-c", f"kill -TERM {os.getpid()} {RANK_PID}"], check=True)


def die():
    if os.getpid() != RANK_PID:
        os.kill(os.getpid(), signal.SIGKILL)


for event in sys.argv[1].split(","):
    parties = {"a": Points(9), "b": Points(9, 20, bad={6: {"stop": stop, "die": die}[event]})}
    data = hpc_fl.from_torch(parties, Points(4), workers=1)
    settings = config(rounds=50, training=TRAINING)
    try:
        result = hpc_fl.train(settings, model=Net, dataset=data, run_dir=event)
    except UnfinishedRun as stopped:
        result = stopped.result
    print(f"{event}: ended after {result.outcome.rounds_done} rounds", flush=True)
