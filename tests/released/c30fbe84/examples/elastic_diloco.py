"""DiLoCo that outlives its islands: kill any worker, and a spare takes its place.

hpc-fl run -n 3 --elastic --spares 1 python elastic_diloco.py
"""

import os
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from hpc_fl.data import digits
from hpc_fl.optimizers import ElasticDiLoCo, RunStopped

STEPS, SAVED = 300, Path("stopped.pt")

data = digits()
x, y = map(torch.from_numpy, data.train.rows(np.arange(len(data.train))))
torch.manual_seed(0)  # All islands begin with the same parameters,
model = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
torch.seed()  # and draw batches of their own.

state = None
if SAVED.exists():
    weights, state = torch.load(SAVED)
    model.load_state_dict(weights)

outer = ElasticDiLoCo(model, every=10, state=state)  # A spare waits here, and gets the state of the others.
try:
    while outer.steps < STEPS:
        batch = torch.randint(len(x), (32,))
        cross_entropy(model(x[batch]), y[batch]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
        outer.step()
    outer.finish()
except RunStopped:  # The launcher or most islands are lost. Any survivor's state can resume the job.
    draft = SAVED.with_suffix(f".{os.uname().nodename}.{os.getpid()}")
    torch.save((model.state_dict(), outer.state_dict()), draft)
    draft.replace(SAVED)
    raise

if outer.rank == 0:
    x, y = map(torch.from_numpy, data.test.rows(np.arange(len(data.test))))
    accuracy = (model(x).argmax(1) == y).float().mean()
    print(f"accuracy {accuracy:.3f} after {outer.steps} steps, at the end on {len(outer.islands)} islands")
