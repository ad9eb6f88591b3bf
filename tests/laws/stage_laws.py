"""Properties of runs with pipeline parallelism, on one or several ranks per party.

Every rank calls each with its transport.
"""

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from hpc_fl.checkpoint import CheckpointStore, Snapshot
from hpc_fl.comm.threads.transport import solo
from hpc_fl.comm.transport import Transport
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError
from laws.training_laws import config, params_of, run

SMALL: dict[str, Any] = {
    "model": {"name": "mlp", "hidden": [9, 8, 7]},
    "training": {"epochs": 1, "batch_size": 16, "optimizer": {"lr": 0.1}},
    "parties": 4,
    "partition": "shuffle",
}
EXCHANGES: dict[str, dict[str, Any]] = {
    "allreduce": {},
    "server": {"strategy": "fedadam"},
    "gossip": {"exchange": {"topology": "ring"}},
    "clipped": {"training": {**SMALL["training"], "clip_norm": 0.5}},
}
"""The exact exchanges, which give the same model however it is divided."""
LOSSY: dict[str, dict[str, Any]] = {
    "topk": {"exchange": {"codec": {"name": "topk", "ratio": 0.2}, "collective": "allgather"}},
    "onebit": {"exchange": {"codec": "onebit", "collective": "allgather"}},
    "lowrank": {"exchange": {"codec": {"name": "lowrank", "rank": 2}}},
    "gossip": {"exchange": {"codec": {"name": "topk", "ratio": 0.5}, "topology": "complete"}},
}


def ranks_a_party(transport: Transport) -> int:
    """Return the ranks per party: two if the ranks can be paired, otherwise all."""
    return 2 if transport.size % 2 == 0 else transport.size


def law_a_model_in_stages_is_the_same_model(transport: Transport, folder: Path) -> None:
    divided = {"party_ranks": ranks_a_party(transport), "stages": 4 if transport.size < 3 else None}
    divided["trace"] = True
    for name, changes in EXCHANGES.items():
        settings = SMALL | changes
        staged = run(transport, folder / name, **settings, parallel=divided)
        alone = run(solo(), folder / f"{name}-{transport.rank}", **settings)
        found, expected = (session.context.model.module.state_dict() for session in (staged, alone))
        torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5)


def law_a_checkpoint_does_not_depend_on_the_stages(transport: Transport, folder: Path) -> None:
    """An unsplit run reads the same model and residuals from the checkpoint, and a split run resumes."""
    divided = {"party_ranks": ranks_a_party(transport)}
    for name, changes in LOSSY.items():
        settings = SMALL | changes
        run(transport, folder / name, **settings, rounds=2, parallel=divided)
        if transport.rank == 0:
            shutil.copytree(folder / name, folder / f"{name}-whole")
            whole = Session(config(**settings), solo(), run_dir=folder / f"{name}-whole", resume=True)
            read = whole.federation.snapshot()
            written = _written(folder / name)
            # Under gossip, the global model is a mean that is computed again.
            tolerance = 1e-6 if name == "gossip" else 0.0
            torch.testing.assert_close(
                read.tensors["params"], written.tensors["params"], rtol=tolerance, atol=tolerance
            )
            # Residuals belong to ranks, so the single rank holds the sum of the earlier ranks' residuals.
            torch.testing.assert_close(_kept(read), _kept(written), rtol=1e-5, atol=1e-7)
        transport.barrier()
        longer = run(transport, folder / name, **settings, parallel=divided, resume=True)
        assert params_of(longer).isfinite().all()


def _kept(snapshot: Snapshot) -> dict[str, torch.Tensor]:
    """Return the sums of all parties' error-feedback residuals and public copies, by name."""
    states = [state for state in snapshot.parties.values() if state]
    names = {name for state in states for name in state if name.endswith(("residual", "public"))}
    assert names
    return {name: torch.stack([state[name] for state in states if name in state]).sum(0) for name in names}


def _written(folder: Path) -> Snapshot:
    snapshot = CheckpointStore(folder / "checkpoints").read(solo(), range(SMALL["parties"]))
    assert snapshot is not None
    return snapshot


def law_ranks_that_make_no_whole_party_are_refused(transport: Transport, folder: Path) -> None:
    with pytest.raises(
        ConfigError, match=r"parallel.party_ranks: \d ranks cannot be divided into parties of 5"
    ):
        run(transport, folder / "run", **SMALL, parallel={"party_ranks": 5})


LAWS = [
    law_a_model_in_stages_is_the_same_model,
    law_a_checkpoint_does_not_depend_on_the_stages,
    law_ranks_that_make_no_whole_party_are_refused,
]
