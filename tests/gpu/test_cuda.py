"""Training on a GPU matches the CPU and is reproducible."""

from pathlib import Path
from typing import Any

import pytest
import torch
from laws.training_laws import config, params_of

from hpc_fl.comm.threads.transport import solo
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.session import Session


@pytest.mark.parametrize("executor", ["loop", "vmap"])
def test_gpu_run_matches_the_cpu_run(tmp_path: Path, executor: str) -> None:
    training: dict[str, Any] = {"epochs": 2, "batch_size": 8, "executor": executor}
    found = {}
    for device in ("cpu", "cuda"):
        session = Session(config(device=device, training=training), solo(), run_dir=tmp_path / device)
        session.run()
        assert params_of(session).device.type == device
        found[device] = params_of(session).cpu()
        assert [r["left_out"] for r in read_jsonl(tmp_path / device / "metrics.jsonl")] == [[]] * 4
    torch.testing.assert_close(found["cuda"], found["cpu"], rtol=1e-3, atol=1e-4)


def test_same_seed_gives_the_same_result_on_the_gpu(tmp_path: Path) -> None:
    results = []
    for name in ("first", "again"):
        session = Session(config(device="cuda"), solo(), run_dir=tmp_path / name)
        session.run()
        results.append(params_of(session).cpu())
    assert torch.equal(*results)
