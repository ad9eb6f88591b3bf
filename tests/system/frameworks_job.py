"""Run the integrations' cases that need 4, 1 and 3 ranks, and write their names to `results.json`.

The ranks are forks of this process, because importing the frameworks costs more than all the cases.
"""

import json
import os
from datetime import timedelta
from pathlib import Path

import torch.distributed as dist
import torch.multiprocessing as mp
from frameworks import hsdp_cases, resized_cases, single_cases
from frameworks.common import run_cases

RESULTS = Path("results.json")


def run(rank, size, cases):
    ranks = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size, "GROUP_RANK": 0}
    # The frameworks take this for torchrun's job. They find its process group, and never use the address.
    launcher = {"TORCHELASTIC_RUN_ID": "test", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 1}
    os.environ.update({name: str(value) for name, value in (ranks | launcher).items()})
    store = dist.FileStore(f"store_{size}", size)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=size, timeout=timedelta(seconds=120))
    passed = run_cases(cases)
    if rank == 0:
        RESULTS.write_text(json.dumps(json.loads(RESULTS.read_text()) + passed))


if __name__ == "__main__":
    RESULTS.write_text("[]")
    for size, cases in ((4, hsdp_cases), (1, single_cases), (3, resized_cases)):
        mp.start_processes(run, (size, cases), size, start_method="fork")
